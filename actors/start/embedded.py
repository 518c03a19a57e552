"""Implements `Cluster.from_file`, `serve=` and `resume=` with the parts of `up`, inside the user's
program.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from hashlib import sha256
from os import PathLike
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar, cast

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.api.wording import arguments_with
from cluster_reconciler.actors.control.client.selection import current_directory, id_taken
from cluster_reconciler.actors.control.errors import ControlError, RunKept
from cluster_reconciler.actors.control.run_dir.archiving import archive
from cluster_reconciler.actors.control.run_dir.controlled import why_not_at
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, folders_with_id, runs_dir
from cluster_reconciler.actors.control.run_dir.projects import full_name
from cluster_reconciler.actors.logs.journal import Journal
from cluster_reconciler.actors.logs.scalars_follower import ScalarsFollower
from cluster_reconciler.actors.resume.progress import ProgramShape
from cluster_reconciler.actors.runtime.arguments import FileOptions, checked_store
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import RunLocked, StartFailed
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.actors.runtime.log_writer import LogWriter
from cluster_reconciler.actors.runtime.shape_edits import DEFAULT_RUN, in_run
from cluster_reconciler.actors.runtime.takeover.from_store import finishes_jobs, unattended_of
from cluster_reconciler.actors.service.chosen_provider import remembered_provider
from cluster_reconciler.actors.service.id_conflicts import OWN_ID, guarded
from cluster_reconciler.actors.service.own_files import OwnRunFiles, PrivateFiles, output_event
from cluster_reconciler.actors.service.run_identity import folder_of
from cluster_reconciler.actors.service.start_cluster import begin_guarded, start_cluster, store_of
from cluster_reconciler.actors.service.stored_run import StoredRun
from cluster_reconciler.actors.shapes.checks.controller import ONLY_BY_UP
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load_for_program, run_id_of
from cluster_reconciler.actors.start import program_run
from cluster_reconciler.actors.start.last_run import StartRequest
from cluster_reconciler.actors.start.loop import follow_table
from cluster_reconciler.actors.start.table import StartStep, Way
from cluster_reconciler.actors.store.file import RunStore, StoreRefused, StoreTooNew
from cluster_reconciler.executors.capabilities import Capabilities, by_kind
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ClusterShape, RunId
from cluster_reconciler.messages.start_mode import Mode

if TYPE_CHECKING:
    from cluster_reconciler.actors.service.run_service import RunService

C = TypeVar("C", bound=RunningCluster)
Started = TypeVar("Started")


@dataclass(frozen=True)
class _OfFile:
    """What `from_file` passes as `serve`, since it starts through the class's own `start`."""

    begin: Callable[[PreparedStart, RunStore | None, Mode], OwnRunFiles]


def from_file(
    start: Callable[..., C],
    path: str | PathLike[str],
    options: FileOptions,
    *,
    serve: object,
    provider: str | None,
) -> C:
    """Start a cluster from a shape file, for `Cluster.from_file`.  `start` is `Cluster.start`."""
    if unknown := sorted(options.keys() - FileOptions.__optional_keys__):
        known = ", ".join(("serve", "provider", *sorted(FileOptions.__optional_keys__)))
        raise TypeError(f"from_file has no argument {unknown[0]}; beside the file it takes {known}")
    if not isinstance(serve, bool):
        raise ValueError("serve: expected True or False; the run has the name in its file")
    start = partial(start, **options)
    store = options.get("store")
    has_store = store is not None
    rerun = program_run.words_of(options.get("rerun", ()))
    mode = program_run.mode_of(options.get("resume", False), rerun)
    if serve and has_store:
        raise ValueError("store with serve: a served file has a store already; leave store out")
    file = os.fsdecode(path)
    store_path = "" if store is None else str(checked_store(store).path)
    loaded = load_for_program(file, provider or remembered_provider(file), store_path)
    if loaded.controller:
        raise StartFailed(f"{loaded.file}: {ONLY_BY_UP}; use `up`, or remove `controller`")
    if why := why_not_at("", full_name(loaded.file), loaded.name):
        raise RunLocked(why)
    for warning in loaded.warnings:
        logger.warning("{}", warning)
    if serve or (mode.resumes and not has_store):
        cluster = cast("C", _serve(partial(_served_file, start, loaded), mode, rerun))
    else:
        cluster = _unserved_file(start, loaded, mode, rerun, has_store=has_store)
    # The program cannot supply an id that was derived from a shape file.
    cluster.internals.keeps_run_id = True
    return cluster


def _served_file(
    start: Callable[..., RunningCluster], loaded: LoadedShape, service: "RunService"
) -> RunningCluster:
    from cluster_reconciler.actors.start.reconciler import open_run  # noqa: PLC0415 - slow

    def start_in(file: LoadedShape, folder: RunFolder | None) -> RunningCluster:
        def begin(launch: PreparedStart, store: RunStore | None, _: Mode) -> OwnRunFiles:
            cluster = begin_guarded(launch, store)
            files = OwnRunFiles(cluster, file, RunFolder(service.stored.folder.path))
            files.mode = service.settings.mode
            return files

        stored = partial(
            start, store=store_of(file, folder), serve=_OfFile(begin), resume=False, rerun=()
        )
        return start_cluster(file, stored, folder=folder)

    desired = open_run(service, loaded, start_in)
    assert not isinstance(desired, RunStatus), "no row shows results to a served file"
    return desired.cluster


def _unserved_file(
    start: Callable[..., C],
    loaded: LoadedShape,
    mode: Mode,
    rerun: tuple[str, ...],
    *,
    has_store: bool,
) -> C:
    request = _request(Way.UNSERVED_FILE, mode, loaded)
    try:
        with suppress(ProviderError):  # Without a state directory no run is stored.
            follow_table(
                request, partial(folder_of, loaded), {StartStep.GO_ON_AS_PROGRAM: lambda _: True}
            )
    except RunKept as kept:
        raise RunLocked(str(kept)) from None
    # Without a store nobody could take the nodes over.
    alone = loaded if has_store else replace(loaded, unattended=None, finishes_jobs=False)

    def begin(launch: PreparedStart, store: RunStore | None, mode: Mode) -> OwnRunFiles:
        return _Program(launch, loaded, store, mode, rerun).unserved()

    start = partial(start, serve=_OfFile(begin))

    def start_notifying(service: "RunService") -> C:
        cluster = start_cluster(alone, start)
        service.start_unstored(cluster, loaded)
        return cluster

    return _serve(start_notifying) if loaded.notify else start_cluster(alone, start)


def _request(
    way: Way, mode: Mode, loaded: LoadedShape, program: str = "", rerun: tuple[str, ...] = ()
) -> StartRequest:
    return StartRequest(
        way=way,
        mode=mode,
        rerun=rerun,
        loaded=loaded,
        inform=program_run.inform,
        wording=arguments_with(mode, rerun),
        program=program,
    )


def started(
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
    words = program_run.words_of(rerun)
    mode = program_run.mode_of(resume, words)
    store = None if store is None else checked_store(store)
    if isinstance(serve, _OfFile):
        return serve.begin(launch, store, mode)
    name = serve if isinstance(serve, str) else ""
    if not (isinstance(serve, bool) or (name and name.isprintable())):
        raise ValueError(f"serve: expected True, False or a name for the run, found {serve!r}")
    if mode.resumes and not (store or name):
        raise ValueError(
            f"{'rerun' if words else 'resume'}: nothing tells this run from others; "
            'name it with serve="NAME", or pass store=Path("FILE")'
        )
    shape = launch.shape
    takes_id = bool(name) and shape.run_id == DEFAULT_RUN
    shape = in_run(shape, run_id_of(name, create=True)) if takes_id else shape
    if store and isinstance(serve, bool) and shape.run_id == DEFAULT_RUN:
        shape = in_run(shape, _id_for(store.path, resumes=mode.resumes))
        takes_id = shape.run_id != DEFAULT_RUN
    program = _Program(launch, _described(shape, name, store), store, mode, words)
    files = _serve(partial(program.served, name)) if serve else program.unserved()
    files.cluster.internals.keeps_run_id = takes_id
    return files


def _id_for(store: Path, *, resumes: bool) -> RunId:
    """Return the id of a run that has only its store to tell it from others.

    Two programs with the default id would take each other's machines and results.  A store that was
    begun without `resume` keeps that id, as in earlier releases.  Once its run has drained,
    `resume` gives it the id of its path, and does the same for a store that was moved or copied.
    """
    own = RunId(int(sha256(os.fsencode(os.path.realpath(store))).hexdigest()[:12], 16))
    with suppress(StoreRefused, StoreTooNew, OSError):  # The start reports these.
        if store.is_file() and (stored := RunStore(store).read()):
            is_own = stored.shape.run_id == own or (resumes and _renumber(RunStore(store), own))
            return own if is_own else DEFAULT_RUN
    return own if resumes else DEFAULT_RUN


def _renumber(store: RunStore, run_id: RunId) -> bool:
    """Give the store this run id if no node is left in it, and return whether that was done."""
    with store.lock():
        stored = store.read()
        if not (stored and stored.draining) or stored.attempts or stored.resting:
            return False
        store.write(replace(stored, shape=replace(stored.shape, run_id=run_id)))
    return True


def _described(shape: ClusterShape, name: str, store: RunStore | None) -> LoadedShape:
    """Return a program's shape with the name and the project by which its records are found."""
    project = str(current_directory() or "")
    if store is not None:
        project = os.path.realpath(store.path.parent)
        name = name or store.path.name
    return ProgramShape(
        (), name=name, file="", shape=shape, run_id_line=None, is_short=False, project=project
    )


class _Program:
    """Gives a program's cluster its folder and its earlier results, and starts it."""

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
            loaded = replace(loaded, engines=by_kind(launch.providers, lambda can: can.images))
        self._loaded = loaded
        self._store = store
        self._mode = mode
        self._rerun = rerun
        self._is_recorded = bool(loaded.name or loaded.file)
        times = filter(None, map(unattended_of, launch.providers))
        self._unattended = max(times, default=timedelta(0))
        self._finishes = any(map(finishes_jobs, launch.providers))

    def unserved(self) -> OwnRunFiles:
        """Start the cluster with a folder that no subcommand sees."""
        path = self._store.path if self._store else None
        private = PrivateFiles(path)

        def start() -> OwnRunFiles:
            private.create()
            shape = self._prepared(private.folder, private.renew)
            return self._start(private.folder, shape, private)

        return guarded(start, self._loaded.shape.run_id, self._providers, path)

    def served(self, name: str, service: "RunService") -> OwnRunFiles:
        """Start the cluster as a run that the subcommands can reach."""
        run_id = self._loaded.shape.run_id
        path = self._store.path if self._store else None
        program = os.path.realpath(path) if path else str(current_directory())
        try:
            run = _locked(run_id, name, program, takes_over=bool(path) or self._mode.resumes)
        except (OSError, ProviderError) as error:
            advice = "set XDG_STATE_HOME to another folder"
            raise StartFailed(f"the run cannot be served: {error}; {advice}") from None
        folder = run.folder
        folder.state_file = path or folder.store

        def set_aside() -> None:
            nonlocal run
            if run.record:
                archive(folder)
                folder.release()
                run = StoredRun(folder)

        if self._store is None and self._mode.resumes:
            self._store = RunStore(folder.store)
        try:
            shape = self._prepared(folder, set_aside, program)
        except BaseException:
            run.abandon()
            raise
        # An earlier start with `resume` has its store in the folder, and may have left nodes.
        if self._store is None and folder.store.exists():
            self._store = RunStore(folder.store)
        run.of_program(name, run_id, self._unattended, program, finishes_jobs=self._finishes)
        service.hold(run).listen(service.report)
        files = guarded(partial(self._start, folder, shape), run_id, self._providers, path, folder)
        service.start_unfiled(files.cluster)
        return files

    def _prepared(
        self, folder: RunFolder, set_aside: Callable[[], None], program: str = ""
    ) -> ClusterShape:
        if not self._is_recorded:  # Nothing tells an earlier run from any other.
            set_aside()
            return self._loaded.shape
        request = _request(Way.PROGRAM, self._mode, self._loaded, program, self._rerun)
        tear_down = partial(self._tear_down, folder)
        return program_run.Preparation(request, folder, set_aside, tear_down).run()

    def _cluster(
        self, folder: RunFolder, shape: ClusterShape, *, only_drains: bool = False
    ) -> RunningCluster:
        records = program_run.records_in(folder, self._loaded) if self._is_recorded else None
        return self._launch.begin(self._store, shape, records=records, only_drains=only_drains)

    def _start(
        self, folder: RunFolder, shape: ClusterShape, private: PrivateFiles | None = None
    ) -> OwnRunFiles:
        cluster = self._cluster(folder, shape)
        files = OwnRunFiles(cluster, self._loaded, folder, private)
        files.mode = self._mode
        if private:
            LogWriter(cluster, folder.path)
            cluster.internals.offer_tables(folder.path, partial(_step_table, files))
        try:
            if self._store:
                leaves_nodes = bool(self._unattended) or self._finishes
                program_run.note_start(folder, self._loaded, leaves_nodes=leaves_nodes)
            if self._mode.resumes:
                cluster.rerun_failed()  # Those of a stored run that was taken over.
        except BaseException:
            cluster.internals.end(close_providers=False)  # The run stays stored, as after a kill.
            raise
        return files

    def _tear_down(self, folder: RunFolder) -> None:
        """Fetch the outputs and last lines of the earlier start, and remove its machines."""
        journal = Journal(folder.path, is_job=lambda _: True)
        for provider in self._providers:
            if send_unread_to := Capabilities.of(provider).send_unread_to:
                send_unread_to(lambda *line: journal.add_output(output_event(*line)))
        empty = replace(self._loaded.shape, groups=()).canonical()
        cluster = self._cluster(folder, empty, only_drains=True)
        recorder = cluster.internals.recorder
        try:
            cluster.internals.subscriptions.tap_output(journal.add_output)
            cluster.drain()
        finally:
            cluster.internals.end(close_providers=False)
            journal.flush()
            ScalarsFollower(folder.path, recorder, journal.flush).settle()
            with suppress(OSError):  # The archive has the logs too.
                if warning := recorder.keep_logs():
                    logger.warning("{}", warning)


def _step_table(files: OwnRunFiles, folders: Mapping[str, str | None]) -> bytes:
    from cluster_reconciler.actors.service.step_table import step_table  # noqa: PLC0415  # slow

    return step_table(files, folders)


def _locked(run_id: RunId, name: str, program: str, *, takes_over: bool) -> StoredRun:
    """Lock and return the on-disk state of a run that is started through the Python API.

    Raises RunLocked if another run has the same `run_id`.  The two runs might share providers, and
    no saved settings exist to rule that out.
    """
    folder = RunFolder(runs_dir() / f"{run_id}-{sha256(name.encode()).hexdigest()[:8]}")
    for other in folders_with_id(run_id):
        record = other.record()
        may_have_nodes = record and (record.leaves_nodes or takes_over)
        if other.path != folder.path or (record and may_have_nodes and record.program != program):
            raise RunLocked(id_taken(other, OWN_ID))
    return StoredRun(folder)


def _serve(
    start: Callable[["RunService"], Started], mode: Mode = Mode.PLAIN, rerun: tuple[str, ...] = ()
) -> Started:
    from cluster_reconciler.actors.service import report, run_service, supervisor  # noqa: PLC0415 - slow

    class Listener(report.RunListener):
        def warn(self, text: str) -> None:
            program_run.inform(text)

    settings = run_service.RunSettings(in_program=True, mode=mode, rerun=rerun)
    try:
        return supervisor.Supervisor(settings, Listener()).serve(start)
    except ControlError as error:
        raise (RunLocked if isinstance(error, RunKept) else StartFailed)(str(error)) from None
