"""Takes the steps of the table for a run whose providers and state file belong to a program."""

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.wording import ARGUMENTS
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, RunOwner
from cluster_reconciler.actors.control.run_dir.projects import full_name, inode_of
from cluster_reconciler.actors.resume.advice import plain_start_warnings
from cluster_reconciler.actors.resume.mending import follow_move, mend_store, set_aside_ended_store
from cluster_reconciler.actors.resume.progress import Progress, progress_of, project_folder
from cluster_reconciler.actors.resume.refusals import checked_history
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.resume.stored_jobs import with_earlier_work
from cluster_reconciler.actors.runtime.errors import RunLocked, StartFailed
from cluster_reconciler.actors.runtime.takeover.from_store import refuse_other_run
from cluster_reconciler.actors.service.changes.desired_shape import (
    counts_of,
    successor,
    with_counts,
    with_scales,
)
from cluster_reconciler.actors.service.run_identity import settled
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.start.endings import FINISHED_FIRST
from cluster_reconciler.actors.start.last_run import LastRun, StartRequest
from cluster_reconciler.actors.start.loop import Actions, follow_table
from cluster_reconciler.actors.start.program_notes import ProgramNotes, write_notes
from cluster_reconciler.actors.start.table import StartStep
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused, StoreTooNew
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.log import logger
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.start_mode import Mode


def words_of(rerun: object) -> tuple[str, ...]:
    """Return the words in the argument `rerun`.  Raises ValueError."""
    if isinstance(rerun, str):
        return (rerun,)
    if isinstance(rerun, list | tuple | set | frozenset) and all(isinstance(w, str) for w in rerun):
        return (*rerun,)
    raise ValueError(f'rerun: expected a text such as "eval", or a list of them, found {rerun!r}')


def mode_of(resume: object, rerun: Sequence[str] = ()) -> Mode:
    """Return the mode that the arguments `resume` and `rerun` stand for.  Raises ValueError."""
    if isinstance(resume, bool):
        return Mode.RESUME if resume or rerun else Mode.PLAIN
    if resume == "stale":
        return Mode.STALE
    raise ValueError(f'resume: expected True, False or "stale", found {resume!r}')


def inform(text: str) -> None:
    """Log a warning, since a program has no terminal."""
    logger.warning("{}", printable(text))


def records_in(folder: RunFolder, loaded: LoadedShape) -> RunStore:
    """Return the name and the place under which the run's jobs are recorded."""
    return RunStore(
        folder.store,
        run=loaded.name,
        file=loaded.file,
        project=project_folder(loaded),
        default_provider=loaded.default_provider,
    )


def note_start(folder: RunFolder, loaded: LoadedShape, *, leaves_nodes: bool) -> None:
    """Save what the next start must know about this one."""
    file = full_name(loaded.file) if loaded.file else ""
    inode = inode_of(Path(file).parent) if file else 0
    write_notes(folder, ProgramNotes(counts_of(loaded.shape), leaves_nodes, file, inode))


class Preparation:
    """Brings a program's folder and state file into the state from which its cluster starts."""

    def __init__(
        self,
        request: StartRequest,
        folder: RunFolder,
        set_aside: Callable[[], None],
        tear_down: Callable[[], None],
    ) -> None:
        """`set_aside` archives the last run's folder, and `tear_down` removes its machines."""
        self._request = request
        self._folder = folder
        self._set_aside = set_aside
        self._tear_down = tear_down
        self._loaded = request.loaded
        """The program's shape, with the counts that were scaled in the last run."""
        self._held = ExitStack()
        """The lock on the state file, which the cluster takes for itself afterwards."""

    def run(self) -> ClusterShape:
        """Return the shape to start with.  Raises ControlError or ClusterError."""
        actions: Actions[ClusterShape] = {
            StartStep.SET_ASIDE: lambda _: self._set_aside(),
            StartStep.LOCK: self._lock,
            StartStep.FOLLOW_MOVE: _follow_move,
            StartStep.MEND: self._mend,
            StartStep.FINISH: self._finish,
            StartStep.WARN: _warn_of_repeats,
            StartStep.WARN_OF_BUDGET: lambda last: inform(str(last.why_same_budget)),
            StartStep.BEGIN: self._begin,
            StartStep.TAKE_OVER: self._take_over,
        }
        with self._held:
            return follow_table(self._request, lambda: self._folder, actions)

    def _lock(self, last: LastRun) -> None:
        path = last.folder.state_file
        # Otherwise nothing is written here, and the cluster reports a path that it cannot use.
        if self._request.mode.resumes or os.path.isfile(path):
            try:
                self._held.enter_context(RunStore(path).lock())
            except BlockingIOError:
                raise RunLocked(f"another cluster uses {path}; close it first") from None

    def _mend(self, last: LastRun) -> None:
        _refuse_foreign(last.folder.state_file, last.loaded.shape)
        set_aside_ended_store(last.folder, last.loaded, inform)
        mend_store(last.folder, last.loaded, inform)
        stored = stored_in(last.folder)
        if stored and not stored.draining:
            shape = _with_kept_counts(last.loaded.shape, last.notes, stored)
            self._loaded = replace(last.loaded, shape=shape)

    def _finish(self, last: LastRun) -> None:
        inform(FINISHED_FIRST)
        self._held.close()
        self._tear_down()
        self._lock(last)

    def _begin(self, _: LastRun) -> ClusterShape:
        self._set_aside()
        mode = self._request.mode
        if not mode.resumes:
            return self._loaded.shape
        history = checked_history(self._loaded, mode, ARGUMENTS)
        return self._with_earlier_work(progress_of(self._loaded, mode, inform, history))

    def _take_over(self, last: LastRun) -> ClusterShape:
        if not self._request.mode.resumes:
            return self._loaded.shape
        if last.stored:
            shape = successor(last.stored.shape, self._loaded.shape)
            self._loaded = replace(self._loaded, shape=shape)
        return self._with_earlier_work(None)

    def _with_earlier_work(self, progress: Progress | None) -> ClusterShape:
        request = self._request
        return with_earlier_work(
            self._folder,
            self._loaded,
            request.mode,
            progress,
            inform,
            request.wording,
            rerun=request.rerun,
        )


def _follow_move(last: LastRun) -> None:
    origin = RunOwner(owner=last.file_of_program, inode=last.notes.inode)
    follow_move(last.folder, origin, settled(last.loaded), inform)


def _warn_of_repeats(last: LastRun) -> None:
    for text in plain_start_warnings(last.loaded, ARGUMENTS):
        inform(text)


def _with_kept_counts(shape: ClusterShape, notes: ProgramNotes, stored: Stored) -> ClusterShape:
    scaled = with_scales(shape, with_counts(shape, notes.counts), stored.shape)
    own = counts_of(shape)
    for group, count in counts_of(scaled).items():
        if count != own[group]:
            inform(f"{group} stays scaled to {count}, the shape says {own[group]}")
    return scaled.canonical()


def _refuse_foreign(path: Path, shape: ClusterShape) -> None:
    """Raise StartFailed unless the state file is one that this run may rewrite."""
    if not path.is_file():
        raise StartFailed(f"the store {path} is no regular file; name a file")
    try:
        stored = RunStore(path).read()
    except StoreTooNew as error:
        raise StartFailed(str(error)) from None
    except StoreRefused:
        return
    refuse_other_run(stored, path, shape.run_id)
