"""Carries out the steps of `table.py` for a run whose providers and state file a program owns."""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.wording import ARGUMENTS
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, RunOwner
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path, inode_of
from cluster_reconciler.actors.runs.manager.changes.desired_shape import (
    describe_api_changes,
    node_counts_by_group,
    takeover_shape,
    with_group_counts,
    with_scaled_counts,
)
from cluster_reconciler.actors.runs.manager.run_identity import normalize_for_storage
from cluster_reconciler.actors.runs.resume.advice import fresh_run_warnings
from cluster_reconciler.actors.runs.resume.progress import (
    ResumeProgress,
    assess_progress,
    project_folder,
)
from cluster_reconciler.actors.runs.resume.refusals import read_resumable_history
from cluster_reconciler.actors.runs.resume.repair import (
    apply_project_move,
    rename_damaged_state_file,
    repair_state_file,
)
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.resume.stored_jobs import save_reused_results_to_state
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runs.start.endings import FINISH_FIRST_MESSAGE
from cluster_reconciler.actors.runs.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.runs.start.loop import Actions, follow_start_rules
from cluster_reconciler.actors.runs.start.program_notes import (
    ProgramStartSettings,
    write_program_settings,
)
from cluster_reconciler.actors.runs.start.table import StartStep
from cluster_reconciler.actors.runtime.errors import RunLocked, StartFailed
from cluster_reconciler.actors.runtime.takeover.from_store import refuse_other_run
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused, StoreTooNew
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.decider import JobResult, expand_shape
from cluster_reconciler.decider.lives.results import results_of
from cluster_reconciler.decider.state import has_unfetched_outputs
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.start_mode import Mode


def parse_rerun(rerun: object) -> tuple[str, ...]:
    """Convert the `rerun` argument, a string or several, to a tuple.  Raises ValueError."""
    if isinstance(rerun, str):
        return (rerun,)
    if isinstance(rerun, list | tuple | set | frozenset) and all(isinstance(w, str) for w in rerun):
        return (*rerun,)
    raise ValueError(
        'rerun: expected a job, group or setting as a string (such as "eval" or "lr=0.1"), '
        f"or a list of such strings, found {rerun!r}"
    )


def parse_mode(resume: object, rerun: Sequence[str] = ()) -> Mode:
    """Return the mode that the arguments `resume` and `rerun` stand for.  Raises ValueError."""
    if isinstance(resume, bool):
        return Mode.RESUME if resume or rerun else Mode.PLAIN
    if resume == "stale":
        return Mode.STALE
    raise ValueError(f'resume: expected True, False or "stale", found {resume!r}')


def log_warning(text: str) -> None:
    """Log a message for the user as a warning.  The Python API logs instead of printing."""
    logger.warning("{}", printable(text))


def run_store_for_records(folder: RunFolder, loaded: LoadedShape) -> RunStore:
    """Build the `RunStore` that says under which run name and project job records are saved."""
    return RunStore(
        folder.store,
        run=loaded.name,
        file=loaded.file,
        project=project_folder(loaded),
        default_provider=loaded.default_provider,
    )


def first_shape_digest(loaded: LoadedShape, providers: Iterable[Provider]) -> str:
    """Return a hash of a program's own shape and its providers' names, or "" for a shape file."""
    kinds = sorted(provider.kind for provider in providers)
    return "" if loaded.file else " ".join([digest_of(replace(loaded.shape, generation=0)), *kinds])


def save_program_settings(
    folder: RunFolder,
    loaded: LoadedShape,
    first_shape: str,
    *,
    leaves_nodes: bool,
    is_store_implicit: bool,
) -> None:
    """Save the settings with which a Python program starts a run, for its next start to compare.

    They are the node counts, the shape file's location, and whether nodes outlive the program.
    """
    file = canonical_path(loaded.file) if loaded.file else ""
    inode = inode_of(Path(file).parent) if file else 0
    counts = node_counts_by_group(loaded.shape)
    write_program_settings(
        folder,
        ProgramStartSettings(counts, leaves_nodes, file, inode, is_store_implicit, first_shape),
    )


def are_all_jobs_collected(folder: RunFolder) -> bool:
    """Return whether the stored run has jobs, and its state file has all the results to come."""
    stored = read_stored_state(folder)
    if stored is None or not stored.shape.job_groups():
        return False
    now, desired = datetime.now(UTC), expand_shape(stored.shape)
    nodes = stored.nodes_with_lives(now)
    results = results_of(nodes.values(), desired, now)
    jobs = {name for name, spec in desired.nodes.items() if spec.boot.is_job}
    unfinished = jobs - {name for name in results if not has_unfetched_outputs(nodes[name])}
    # A failure may keep other jobs from ever beginning.
    if any(result.outcome is not JobResult.SUCCEEDED for result in results.values()):
        unfinished &= {entry.node for entry in (*stored.attempts, *stored.resting)}
    return not unfinished


class ProgramRunPreparation:
    """Finishes or takes over a Python program's previous run, before its new cluster starts."""

    def __init__(
        self,
        request: StartRequest,
        folder: RunFolder,
        set_aside: Callable[[], None],
        tear_down: Callable[[], None],
        first_shape: str,
    ) -> None:
        """`set_aside` archives the last run's folder, and `tear_down` removes its machines."""
        self._request = request
        self._folder = folder
        self._set_aside = set_aside
        self._tear_down = tear_down
        self._first_shape = first_shape
        self._loaded = request.loaded
        """The program's shape, with the changes that the last run made to it."""
        self._held = ExitStack()
        """The lock on the state file, which the cluster takes for itself afterwards."""

    def run(self) -> ClusterShape:
        """Shut down or continue any previous run, and return the shape for the new cluster.

        Raises ControlError or ClusterError.
        """
        actions: Actions[ClusterShape] = {
            StartStep.SET_ASIDE: lambda _: self._set_aside(),
            StartStep.LOCK: self._lock_state_file,
            StartStep.FOLLOW_MOVE: _update_paths_after_move,
            StartStep.REPAIR: self._repair_store,
            StartStep.FINISH: self._shut_down_previous_run,
            StartStep.WARN: _warn_of_repeated_jobs,
            StartStep.WARN_OF_BUDGET: lambda last: log_warning(str(last.repeated_budget_warning)),
            StartStep.BEGIN: self._begin_new_run,
            StartStep.TAKE_OVER: self._take_over,
        }
        with self._held:
            return follow_start_rules(self._request, lambda: self._folder, actions)

    def _lock_state_file(self, last: LastRun) -> None:
        path = last.folder.state_file
        # A fresh start without a state file needs no lock, because this class then writes nothing.
        if self._request.mode.resumes or os.path.isfile(path):
            try:
                self._held.enter_context(RunStore(path).lock())
            except BlockingIOError:
                raise RunLocked(
                    f"another cluster uses {path} as its state file; close that cluster first"
                ) from None

    def _repair_store(self, last: LastRun) -> None:
        """Repair a damaged state file, and keep the changes that its run made to the shape."""
        _refuse_foreign_state_file(last.folder.state_file, last.loaded.shape)
        rename_damaged_state_file(last.folder, last.loaded, log_warning)
        repair_state_file(last.folder, last.loaded, log_warning)
        stored = read_stored_state(last.folder)
        if stored and not stored.draining:
            notes = last.saved_program_settings
            shape = _with_earlier_scaling(last.loaded.shape, notes, stored)
            if self._first_shape and self._first_shape == notes.first_shape:
                shape = _with_earlier_updates(shape, stored.shape)
            self._loaded = replace(last.loaded, shape=shape)

    def _shut_down_previous_run(self, last: LastRun) -> None:
        log_warning(FINISH_FIRST_MESSAGE)
        self._held.close()
        self._tear_down()
        self._lock_state_file(last)

    def _begin_new_run(self, _: LastRun) -> ClusterShape:
        """Archive the previous run, restore its results if resuming, and return the shape."""
        self._set_aside()
        mode = self._request.mode
        if not mode.resumes:
            return self._loaded.shape
        history = read_resumable_history(self._loaded, mode, ARGUMENTS)
        return self._shape_with_restored_results(
            assess_progress(self._loaded, mode, log_warning, history)
        )

    def _take_over(self, last: LastRun) -> ClusterShape:
        """Return the shape that continues the previous run, restoring its results if resuming."""
        if not self._request.mode.resumes:
            return self._loaded.shape
        if last.stored_state:
            shape = takeover_shape(last.stored_state.shape, self._loaded.shape)
            self._loaded = replace(self._loaded, shape=shape)
        return self._shape_with_restored_results(None)

    def _shape_with_restored_results(self, progress: ResumeProgress | None) -> ClusterShape:
        """Return the shape to start with, after restoring the results of earlier runs."""
        request = self._request
        return save_reused_results_to_state(
            self._folder,
            self._loaded,
            request.mode,
            progress,
            log_warning,
            request.wording,
            rerun=request.rerun,
        )


def _update_paths_after_move(last: LastRun) -> None:
    """Update the stored run's paths after the user has moved the project's folder."""
    origin = RunOwner(owner=last.program_shape_file, inode=last.saved_program_settings.inode)
    apply_project_move(last.folder, origin, normalize_for_storage(last.loaded), log_warning)


def _warn_of_repeated_jobs(last: LastRun) -> None:
    """Log a warning if the new run will repeat work that resuming would have kept."""
    for text in fresh_run_warnings(last.loaded, ARGUMENTS):
        log_warning(text)


def _with_earlier_scaling(
    shape: ClusterShape, notes: ProgramStartSettings, stored: Stored
) -> ClusterShape:
    """Return `shape` with any node counts that were changed by `scale` in the previous run."""
    scaled = with_scaled_counts(shape, with_group_counts(shape, notes.counts), stored.shape)
    own = node_counts_by_group(shape)
    for group, count in node_counts_by_group(scaled).items():
        if count != own[group]:
            log_warning(f"{group} stays scaled to {count}, although the shape says {own[group]}")
    return scaled.canonical()


def _with_earlier_updates(shape: ClusterShape, last: ClusterShape) -> ClusterShape:
    """Return a program's unedited first `shape` with the changes of its previous run."""
    if not (changes := describe_api_changes(shape, last)):
        return shape
    log_warning(f"{'; '.join(changes)}; that stays, because its first shape is the same as before")
    return replace(shape, groups=last.groups, budget=last.budget, limits=last.limits).canonical()


def _refuse_foreign_state_file(path: Path, shape: ClusterShape) -> None:
    """Raise StartFailed if `path` is a special file, or is from another run or a newer release."""
    if not path.is_file():
        raise StartFailed(f"the state file {path} is not a regular file; choose another path")
    try:
        stored = RunStore(path).read()
    except StoreTooNew as error:
        raise StartFailed(str(error)) from None
    except StoreRefused:
        return
    refuse_other_run(stored, path, shape.run_id)
