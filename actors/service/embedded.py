"""`Cluster.from_file` and `serve=`: the service of `up`, inside a host program."""

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta
from functools import partial
from hashlib import sha256
from os import PathLike
from typing import TypeVar, cast

from msgspec.structs import replace

from cluster_reconciler.actors.control.archive import archive
from cluster_reconciler.actors.control.errors import ControlError
from cluster_reconciler.actors.control.folder import RunFolder, runs_dir
from cluster_reconciler.actors.control.selection import hint
from cluster_reconciler.actors.runtime.arguments import FileOptions
from cluster_reconciler.actors.runtime.cluster import Cluster
from cluster_reconciler.actors.runtime.errors import ClusterError, RunLocked, StartFailed, why_left
from cluster_reconciler.actors.runtime.resuming import unattended_of
from cluster_reconciler.actors.service.desired_shape import DesiredShape
from cluster_reconciler.actors.service.run_identity import folder_of
from cluster_reconciler.actors.service.run_service import RunService, ServiceSettings
from cluster_reconciler.actors.service.start_cluster import start_cluster
from cluster_reconciler.actors.service.stored_run import RunKept, StoredRun
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, load_shape
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.provider import Provider, ProviderError

C = TypeVar("C", bound=Cluster)


def from_file(
    start: Callable[..., C], path: str | PathLike[str], options: FileOptions, *, serve: object
) -> C:
    """See `Cluster.from_file`.  `start` is `Cluster.start`."""
    if unknown := sorted(options.keys() - FileOptions.__optional_keys__):
        known = ", ".join(("serve", *sorted(FileOptions.__optional_keys__)))
        raise TypeError(f"from_file has no argument {unknown[0]}; beside the file it takes {known}")
    if not isinstance(serve, bool):
        raise ValueError("serve: expected True or False; the run has the name in its file")
    has_store, start = options.get("store") is not None, partial(start, **options)
    if serve and has_store:
        raise ValueError("store with serve: a served file has a store already; leave store out")
    loaded = load_shape(path)
    for warning in loaded.warnings:
        logger.warning("{}", warning)
    if not serve:
        _refuse_stored_run(loaded)
        # Without a store nobody could take the nodes over.
        return start_cluster(loaded if has_store else replace(loaded, unattended=None), start)

    def start_in(file: LoadedShape, folder: RunFolder | None) -> C:
        return start_cluster(file, partial(start, store=folder.store if folder else None))

    return cast("C", _serve(lambda service: service.start(loaded, start_in)))


def _refuse_stored_run(loaded: LoadedShape) -> None:
    """A start without that run's store would make its nodes a second time."""
    with suppress(ProviderError):  # Without a state directory no run is stored.
        if (folder := folder_of(loaded)).store.exists():
            run = folder.info()
            takes_over = "" if run.pid else ", or take it over with serve=True"
            end = hint(folder, "down", anywhere=True)
            raise RunLocked(f"run {run.name} of {run.file} is up; end it with {end}{takes_over}")


def served(
    start: Callable[[], C], name: object, run_id: int, providers: Sequence[Provider],
    *, resumes: bool,
) -> C:  # fmt: skip
    """See `serve` of `Cluster.start`.  `resumes`: it goes on with an earlier process's attempts."""
    if name is not True and not (isinstance(name, str) and name and name.isprintable()):
        raise ValueError(f"serve: expected True, False or a name for the run, found {name!r}")
    text = name if isinstance(name, str) else ""
    unattended = max(filter(None, map(unattended_of, providers)), default=timedelta(0))

    def locked_start(service: RunService) -> DesiredShape:
        try:
            run = _locked(f"{run_id}-{sha256(text.encode()).hexdigest()[:8]}", resumes=resumes)
        except (OSError, ProviderError) as error:
            advice = "set XDG_STATE_HOME to another folder"
            raise StartFailed(f"the run cannot be served: {error}; {advice}") from None
        run.of_program(text, run_id, unattended)
        return service.start_unfiled(run, start)

    return cast("C", _serve(locked_start))


def _locked(key: str, *, resumes: bool) -> StoredRun:
    run = StoredRun(folder := RunFolder(runs_dir() / key))
    if run.record is None or (resumes and not folder.is_ending()):
        return run
    archive(folder)  # Attempt numbers may repeat, so the new output must not go on in the old.
    folder.release()
    return StoredRun(folder)


def _serve(start: Callable[[RunService], DesiredShape]) -> Cluster:
    """Start a cluster with a service that ends when the cluster is closed."""
    started: Future[Cluster] = Future()

    def close() -> None:
        try:
            started.result().close()
        except ClusterError as error:
            logger.error("{}", error)

    def down() -> None:
        thread = threading.Thread(target=close, name="down", daemon=True)
        started.add_done_callback(lambda _: thread.start())

    service = RunService(ServiceSettings(must_serve=True), partial(logger.warning, "{}"), down)
    try:
        desired = start(service)
    except BaseException as error:
        service.end(None, None)
        if isinstance(error, ControlError):
            raise (RunLocked if isinstance(error, RunKept) else StartFailed)(str(error)) from None
        raise
    cluster = desired.cluster
    cluster.after_close = partial(_end, service, cluster)
    try:
        service.begin(desired)
    except BaseException:
        cluster.close(drain=False)  # The run stays stored, as after a kill.
        raise
    started.set_result(cluster)
    return cluster


def _end(service: RunService, cluster: Cluster) -> None:
    left = cluster.possibly_left() if cluster.is_draining else None
    service.end(left, why_left(left) if left else None)
