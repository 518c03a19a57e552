"""Implements `store=`, `serve=` and `resume=` with the parts of `up`, inside the user's program."""

import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import Journal
from cluster_reconciler.actors.results.logs.scalars_follower import ScalarsFollower
from cluster_reconciler.actors.runs.control.api.wording import python_args_by_resume_mode
from cluster_reconciler.actors.runs.control.client.selection import (
    current_directory,
    id_taken_message,
)
from cluster_reconciler.actors.runs.control.errors import ControlError, RunKept
from cluster_reconciler.actors.runs.control.run_dir.archiving import archive_run_folder
from cluster_reconciler.actors.runs.control.run_dir.folder import (
    RunFolder,
    folders_with_id,
    runs_dir,
)
from cluster_reconciler.actors.runs.manager.id_conflicts import OWN_ID, refusing_taken_id
from cluster_reconciler.actors.runs.manager.own_files import (
    OwnRunFiles,
    PrivateLogFolder,
    output_event,
)
from cluster_reconciler.actors.runs.manager.start_cluster import start_prepared_cluster
from cluster_reconciler.actors.runs.manager.stored_run import StoredRun
from cluster_reconciler.actors.runs.resume.progress import ProgramShape
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.shape_files.shape_file import (
    LoadedShape,
    run_id_from_name,
)
from cluster_reconciler.actors.runs.start import program_run
from cluster_reconciler.actors.runs.start.finishing import DefaultFinishing
from cluster_reconciler.actors.runs.start.last_run import StartRequest
from cluster_reconciler.actors.runs.start.program_notes import read_program_settings
from cluster_reconciler.actors.runs.start.table import StartMethod
from cluster_reconciler.actors.runtime.arguments import checked_store
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import DrainIncomplete, RunLocked, StartFailed
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.actors.runtime.log_writer import LogWriter
from cluster_reconciler.actors.runtime.shape_edits import (
    DEFAULT_RUN,
    with_kept_services,
    with_run_id,
)
from cluster_reconciler.actors.runtime.takeover.from_store import (
    finishes_jobs_unattended,
    unattended_time_of,
)
from cluster_reconciler.actors.store.file import RunStore, StoreRefused, StoreTooNew
from cluster_reconciler.executors.capabilities import Capabilities, capabilities_by_kind
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.messages import ClusterShape, RunId, RunNodeGroupSpec
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.runs.manager import report, run_service, supervisor
lazy from cluster_reconciler.actors.runs.manager.run_service import RunService
lazy from cluster_reconciler.actors.runs.manager.step_table import build_results_file


class ListedFileRun(Struct, frozen=True):
    """The run of a shape file that `ps` lists.  Its start is planned, and its folder is locked."""

    is_listed: ClassVar[bool] = True
    loaded: LoadedShape
    folder: RunFolder
    mode: Mode


class PrivateFileRun(Struct, frozen=True):
    """The run of a shape file that no subcommand sees.  Its start is still to be planned."""

    is_listed: ClassVar[bool] = False
    loaded: LoadedShape


type FileRun = ListedFileRun | PrivateFileRun
"""What `Cluster.from_file` passes to `Cluster.start` as `serve`."""


def build_start_request(
    way: StartMethod,
    mode: Mode,
    loaded: LoadedShape,
    program: str = "",
    rerun: tuple[str, ...] = (),
) -> StartRequest:
    """Return a program's request to start, whose messages name arguments instead of flags."""
    return StartRequest(
        way=way,
        mode=mode,
        rerun=rerun,
        loaded=loaded,
        inform=program_run.log_warning,
        wording=python_args_by_resume_mode(mode, rerun),
        program=program,
    )


def start_embedded(
    launch: PreparedStart,
    store: RunStore | Path | None,
    serve: object,
    resume: object,
    rerun: object = (),
) -> OwnRunFiles:
    """Start a cluster, and implement `store`, `serve`, `resume` and `rerun` of `Cluster.start`.

    If `serve` is True, commands such as `status` can reach the cluster by its run id.  If it is a
    string, they can reach it by that name.
    """
    words = program_run.parse_rerun(rerun)
    mode = program_run.parse_mode(resume, words)
    store = None if store is None else checked_store(store)
    if isinstance(serve, ListedFileRun):
        cluster = start_prepared_cluster(launch, store)
        files = OwnRunFiles(cluster, serve.loaded, RunFolder(serve.folder.path))
        files.mode = serve.mode
        return files
    if isinstance(serve, PrivateFileRun):
        return _ProgramStart(launch, serve.loaded, store, mode, words).start_privately()
    name = serve if isinstance(serve, str) else ""
    if not (isinstance(serve, bool) or (name and name.isprintable())):
        raise ValueError(f"serve: expected True, False or a name for the run, found {serve!r}")
    if mode.resumes and not (store or name):
        raise ValueError(
            f"{'rerun' if words else 'resume'}: the earlier run cannot be found without a name or "
            'a state file; name it with serve="NAME", or pass store=Path("FILE")'
        )
    shape = launch.shape
    takes_id = bool(name) and shape.run_id == DEFAULT_RUN
    shape = with_run_id(shape, run_id_from_name(name, create=True)) if takes_id else shape
    label = name
    if not name and shape.run_id == DEFAULT_RUN:
        finishing = DefaultFinishing(launch.providers)
        if store:
            keeps_work = mode.resumes or finishing.applies_to(shape)
            shape = with_run_id(shape, _run_id_for_store(store.path, keeps_work=keeps_work))
        elif finishing.jobs.finishes and shape.job_groups():
            shape = with_run_id(shape, _run_id_for_program())
        takes_id = shape.run_id != DEFAULT_RUN
        # The user knows the run by the id in its shape.
        label = str(DEFAULT_RUN) if takes_id and not mode.resumes else ""
    shape = with_stored_services(shape, launch.default_jobs, store, is_served=bool(serve))
    program = _ProgramStart(launch, _as_loaded_shape(shape, name, store), store, mode, words)
    files = program.start_with_cli_access(name, label) if serve else program.start_privately()
    files.cluster.internals.keeps_run_id = takes_id
    return files


def with_stored_services(
    shape: ClusterShape,
    default_jobs: frozenset[str],
    store: RunStore | None,
    *,
    is_served: bool = False,
) -> ClusterShape:
    """Return the shape with those `default_jobs` as services that its stored run has as such."""
    if not default_jobs:
        return shape
    # Ignore an unusable state file here.  Starting the cluster reports it.
    with suppress(StoreRefused, StoreTooNew, OSError, ProviderError):
        folders = folders_with_id(shape.run_id) if is_served and not store else ()
        for path in [store.path] if store else [folder.store for folder in folders]:
            if path.is_file() and (stored := RunStore(path).read()) and not stored.draining:
                return with_kept_services(shape, default_jobs, stored.shape.groups)
    return shape


def _run_id_for_store(store: Path, *, keeps_work: bool) -> RunId:
    """Choose the run id for an unnamed run whose state file is at `store`.

    `keeps_work` says that the run resumes, or lets its jobs finish by default.  The id is then a
    hash of that path, because two programs with the default id would take each other's machines and
    results.  A stored run keeps its id until it has drained, even if its file was moved, and only
    then is its state file switched to the hashed id.
    """
    own = _hashed_run_id(os.path.realpath(store))
    # Ignore an unusable state file here.  Starting the cluster reports it.
    with suppress(StoreRefused, StoreTooNew, OSError):
        if store.is_file() and (stored := RunStore(store).read()):
            if keeps_work and stored.shape.run_id != own:
                # A cluster that still runs has locked the file.
                with suppress(OSError):
                    if _change_stored_run_id(RunStore(store), own):
                        return own
            return stored.shape.run_id
    return own if keeps_work else DEFAULT_RUN


def _run_id_for_program() -> RunId:
    """Choose the run id for an unnamed run with jobs whose state file is in the run's folder.

    A cluster with a state file removes all other machines of its id, so no two programs share it.
    """
    directory = current_directory() or ""
    script = os.path.normpath(os.path.join(directory, *sys.argv[:1]))
    return _hashed_run_id(f"{directory}\0{script}")


def _hashed_run_id(text: str) -> RunId:
    return RunId(int(sha256(os.fsencode(text)).hexdigest()[:12], 16))


def _change_stored_run_id(store: RunStore, run_id: RunId) -> bool:
    """Give the store this run id if no node is left in it, and return whether that was done."""
    with store.lock():
        stored = store.read()
        if not (stored and stored.draining) or stored.attempts or stored.resting:
            return False
        store.write(replace(stored, shape=replace(stored.shape, run_id=run_id)))
    return True


def _as_loaded_shape(shape: ClusterShape, name: str, store: RunStore | None) -> LoadedShape:
    """Wrap a shape built in Python as a `LoadedShape`, with a run name and a project folder.

    The name and the folder are needed to find the run's job records.
    """
    project = str(current_directory() or "")
    if store is not None:
        project = os.path.realpath(store.path.parent)
        name = name or store.path.name
    return ProgramShape(
        (), name=name, file="", shape=shape, run_id_line=None, is_short=False, project=project
    )


class _ProgramStart:
    """Starts a cluster inside a Python program, with a run folder and any earlier results."""

    def __init__(
        self,
        launch: PreparedStart,
        loaded: LoadedShape,
        store: RunStore | None,
        mode: Mode,
        rerun: tuple[str, ...],
    ) -> None:
        self._launch = launch
        self._providers = launch.providers
        if isinstance(loaded, ProgramShape):
            loaded = replace(
                loaded, engines=capabilities_by_kind(launch.providers, lambda can: can.images)
            )
        self._loaded = loaded
        self._store = store
        self._mode = mode
        self._rerun = rerun
        self._is_store_implicit = False
        """Whether the run has a state file only so that its jobs can be collected."""
        self._is_recorded = bool(loaded.name or loaded.file)
        times = filter(None, map(unattended_time_of, launch.providers))
        self._unattended = max(times, default=timedelta(0))
        self._first_shape = program_run.first_shape_digest(loaded, launch.providers)
        self._finishing = DefaultFinishing(launch.providers, loaded if loaded.file else None)

    def start_privately(self) -> OwnRunFiles:
        """Start the cluster in a private folder, hidden from subcommands such as `status`."""
        path = self._store.path if self._store else None
        private = PrivateLogFolder(path)
        with refusing_taken_id(self._loaded.shape.run_id, self._providers, path):
            private.create_folder()
            shape = self._plan_shape(private.folder, private.archive_and_recreate)
            return self._start_in_folder(private.folder, shape, private)

    def start_with_cli_access(self, name: str, label: str) -> OwnRunFiles:
        """Start the cluster as a run that the subcommands can reach as `label`, or by its id."""
        with supervised_run() as service:
            run, shape = self._plan_listed_run(name, label)
            service.adopt_run(run)
            service.listen()
            with refusing_taken_id(self._loaded.shape.run_id, self._providers, None, run.folder):
                files = self._start_in_folder(run.folder, shape, run=run)
            service.attach_without_file(files.cluster)
        return files

    def _plan_listed_run(self, name: str, label: str) -> tuple[StoredRun, ClusterShape]:
        """Lock and record the run that `ps` lists, and return it with the shape to start."""
        run_id = self._loaded.shape.run_id
        path = self._store.path if self._store else None
        program = os.path.realpath(path) if path else str(current_directory())
        try:
            run = _lock_run(run_id, name, program, takes_over=bool(path) or self._mode.resumes)
        except (OSError, ProviderError) as error:
            advice = "set XDG_STATE_HOME to another folder"
            raise StartFailed(
                f"cannot set up the run's folder in the state directory: {error}; {advice}"
            ) from None
        folder = run.folder
        folder.state_file = path or folder.store

        def archive_last_run() -> None:
            nonlocal run
            if run.record:
                archive_run_folder(folder)
                folder.release()
                run = StoredRun(folder)

        # Without a state file, nobody could collect a job that outlives the program.  But a cluster
        # with a state file removes all other machines of its run id, and programs share the default
        # id.  So with that id, use none.
        needs_store = run_id != DEFAULT_RUN and self._finishing.jobs.finishes
        was_implicit = read_program_settings(folder).is_store_implicit
        if self._store is None and not self._mode.resumes:
            self._is_store_implicit = was_implicit if folder.store.exists() else needs_store
        if self._store is None and (self._is_store_implicit or self._mode.resumes):
            self._store = RunStore(folder.store)
        try:
            if self._is_store_implicit and program_run.are_all_jobs_collected(folder):
                # The new cluster takes over what cannot be removed now.
                with suppress(DrainIncomplete):
                    self._tear_down_previous_run(folder)
                    archive_last_run()
            shape = self._plan_shape(folder, archive_last_run, program)
        except BaseException:
            run.undo_failed_start()
            raise
        # An earlier run might have left a state file that lists running nodes.  Use that file
        # unless the program has supplied its own.
        if self._store is None and (needs_store or folder.store.exists()):
            self._store = RunStore(folder.store)
        finishes = self._finishing.applies_to(self._loaded.shape) or any(
            map(finishes_jobs_unattended, self._providers)
        )
        jobs = self._finishing.jobs if finishes else UnattendedJobs.TIMED
        run.record_embedded_run(label, run_id, self._unattended, program, jobs)
        return run, shape

    def _plan_shape(
        self, folder: RunFolder, set_aside: Callable[[], None], program: str = ""
    ) -> ClusterShape:
        """Finish or take over the previous run, and return the shape with which to start."""

        def running_groups() -> tuple[RunNodeGroupSpec, ...]:
            stored = read_stored_state(folder) if self._store else None
            return stored.shape.groups if stored and not stored.draining else ()

        self._launch.refuse_hazards(running_groups)
        # A run with neither a name nor a shape file has no records of earlier runs.  It starts
        # afresh, unless this program has left jobs that were to finish without it.
        if not self._is_recorded:
            last = folder.record()
            if not (last and last.program == program and last.finishes_jobs) or folder.is_ending():
                set_aside()
            return self._loaded.shape
        request = build_start_request(
            StartMethod.PROGRAM, self._mode, self._loaded, program, self._rerun
        )
        tear_down = partial(self._tear_down_previous_run, folder)
        return program_run.ProgramRunPreparation(
            request, folder, set_aside, tear_down, self._first_shape
        ).run()

    def _launch_cluster(
        self, folder: RunFolder, shape: ClusterShape, *, only_drains: bool = False
    ) -> RunningCluster:
        """Start and return a cluster for `shape`, which saves job records if the run keeps any."""
        records = (
            program_run.run_store_for_records(folder, self._loaded) if self._is_recorded else None
        )
        if self._store:
            self._finishing.tell_providers(self._loaded.shape)
        return self._launch.begin(self._store, shape, records=records, only_drains=only_drains)

    def _start_in_folder(
        self,
        folder: RunFolder,
        shape: ClusterShape,
        private: PrivateLogFolder | None = None,
        run: StoredRun | None = None,
    ) -> OwnRunFiles:
        """Launch the cluster with `folder` for its files, and retry failed jobs when resuming."""
        cluster = self._launch_cluster(folder, shape)
        files = OwnRunFiles(cluster, self._loaded, folder, private)
        files.mode = self._mode
        if private:
            LogWriter(cluster, folder.path)
            cluster.internals.set_results_source(folder.path, partial(_build_results_file, files))
        try:
            if self._store:
                self._finishing.follow(cluster, run)
                leaves_nodes = bool(self._unattended) or self._finishing.jobs.finishes
                program_run.save_program_settings(
                    folder,
                    self._loaded,
                    self._first_shape,
                    leaves_nodes=leaves_nodes,
                    is_store_implicit=self._is_store_implicit,
                )
            if self._mode.resumes:
                # Retry the failed jobs of a stored run that was taken over.
                cluster.rerun_failed()
        except BaseException:
            # Stop the reconciler but keep the state file, so that the run can be taken over later.
            cluster.internals.end(close_providers=False)
            raise
        return files

    def _tear_down_previous_run(self, folder: RunFolder) -> None:
        """Fetch the previous run's outputs and remaining logs, and remove its machines."""
        journal = Journal(folder.path, is_job=lambda _: True)
        for provider in self._providers:
            if send_unread_to := Capabilities.of(provider).send_unread_to:
                send_unread_to(lambda *line: journal.add_output(output_event(*line)))
        empty = replace(self._loaded.shape, groups=()).canonical()
        cluster = self._launch_cluster(folder, empty, only_drains=True)
        recorder = cluster.internals.recorder
        try:
            cluster.internals.subscriptions.add_output_listener(journal.add_output)
            cluster.drain()
        finally:
            cluster.internals.end(close_providers=False)
            journal.flush()
            ScalarsFollower(folder.path, recorder, journal.flush).record_final_metrics()
            # A failure to save the logs is harmless, because the run's archive has them too.
            with suppress(OSError):
                if warning := recorder.save_logs():
                    logger.warning("{}", warning)


def _build_results_file(files: OwnRunFiles, folders: Mapping[str, str | None]) -> bytes:
    return build_results_file(files, folders)


def _lock_run(run_id: RunId, name: str, program: str, *, takes_over: bool) -> StoredRun:
    """Lock and return the on-disk state of a run that is started through the Python API.

    Raises RunLocked if another run has the same `run_id`.  The two runs might share providers, and
    no saved settings exist to rule that out.
    """
    folder = RunFolder(runs_dir() / f"{run_id}-{sha256(name.encode()).hexdigest()[:8]}")
    for other in folders_with_id(run_id):
        record = other.record()
        may_have_nodes = record and (record.nodes_outlive_reconciler or takes_over)
        is_foreign = (
            record and record.program != program and not _is_moved_store(record.program, program)
        )
        if other.path != folder.path or (may_have_nodes and is_foreign):
            raise RunLocked(id_taken_message(other, OWN_ID))
    return StoredRun(folder)


def _is_moved_store(old: str, new: str) -> bool:
    """Return whether a state file is at `new`, and no longer at `old`."""
    is_namesake = os.path.basename(old) == os.path.basename(new)
    return is_namesake and os.path.isfile(new) and not os.path.exists(old)


@contextmanager
def supervised_run(mode: Mode = Mode.PLAIN, rerun: tuple[str, ...] = ()) -> Iterator[RunService]:
    """Hand the run that the block starts to a `Supervisor`, which watches the run and ends it.

    The block must attach its cluster to the `RunService`, which connects the cluster to the run's
    folder, control socket and notifications.

    A ControlError becomes RunLocked or StartFailed, which are the Python API's exceptions.
    """

    class Listener(report.RunListener):
        """Sends the run's warnings to the Python program's log."""

        def warn(self, text: str) -> None:
            program_run.log_warning(text)

    settings = run_service.RunSettings(in_program=True, mode=mode, rerun=rerun)
    try:
        with supervisor.Supervisor(settings, Listener()).embedded_run() as service:
            yield service
    except ControlError as error:
        raise (RunLocked if isinstance(error, RunKept) else StartFailed)(str(error)) from None
