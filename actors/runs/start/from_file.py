"""Implements `Cluster.from_file` with the parts of `up`, inside the user's program."""

import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from os import PathLike
from typing import Unpack

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.errors import RunKept
from cluster_reconciler.actors.runs.control.run_dir.controlled import controller_conflict_error
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.projects import canonical_path
from cluster_reconciler.actors.runs.manager.chosen_provider import provider_option_of_active_run
from cluster_reconciler.actors.runs.manager.run_identity import run_folder_of_file
from cluster_reconciler.actors.runs.manager.start_cluster import (
    open_cluster_parts,
    state_store_for_run,
)
from cluster_reconciler.actors.runs.shape_files.checks.controller import ONLY_BY_UP
from cluster_reconciler.actors.runs.shape_files.faults import Hazard
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, load_for_python_api
from cluster_reconciler.actors.runs.start.embedded import (
    FileRun,
    ListedFileRun,
    PrivateFileRun,
    build_start_request,
    supervised_run,
    with_stored_services,
)
from cluster_reconciler.actors.runs.start.loop import follow_start_rules
from cluster_reconciler.actors.runs.start.program_run import parse_mode, parse_rerun
from cluster_reconciler.actors.runs.start.table import StartMethod, StartStep
from cluster_reconciler.actors.runtime.arguments import FileOptions, checked_store
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import RunLocked, StartFailed
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages.start_mode import Mode
lazy from cluster_reconciler.actors.runs.start.reconciler import plan_start


def start_from_file[C: RunningCluster](
    start: Callable[..., C],
    path: str | PathLike[str],
    options: FileOptions,
    *,
    serve: object,
    provider: str | None,
) -> C:
    """Start a cluster from a shape file.  `start` is `Cluster.start`, or a subclass's override."""
    if unknown := sorted(options.keys() - FileOptions.__optional_keys__):
        known = ", ".join(("serve", "provider", *sorted(FileOptions.__optional_keys__)))
        raise TypeError(f"from_file has no argument {unknown[0]}; its options are {known}")
    if not isinstance(serve, bool):
        raise ValueError(
            "serve: expected True or False; the run takes its name from the shape file"
        )
    rerun = parse_rerun(options.get("rerun", ()))
    mode = parse_mode(options.get("resume", False), rerun)
    given_store = options.get("store")
    if serve and given_store is not None:
        raise ValueError(
            "`store` cannot be combined with `serve` when using a shape file; omit `store`"
        )
    store = None if given_store is None else checked_store(given_store)
    loaded = _load_shape_file(os.fsdecode(path), provider, store)
    start = partial(start, **options, allow=loaded.allow)
    if serve or (mode.resumes and store is None):
        cluster = _start_with_cli_access(start, loaded, mode, rerun)
    else:
        cluster = _start_privately(start, loaded, mode, has_store=store is not None)
    # The program does not know the run id, which was derived from the shape file.  So fill in this
    # id when the program later applies a new shape.
    cluster.internals.keeps_run_id = True
    return cluster


def _load_shape_file(file: str, provider: str | None, store: RunStore | None) -> LoadedShape:
    """Load a shape file and log its warnings.  Refuse a file whose run is a controller's."""
    store_path = "" if store is None else str(store.path)
    loaded = load_for_python_api(file, provider or provider_option_of_active_run(file), store_path)
    if store is not None:
        shape = with_stored_services(loaded.shape, frozenset(loaded.default_kinds or ()), store)
        loaded = replace(loaded, shape=shape, groups=shape.groups)
    if loaded.controller:
        raise StartFailed(f"{loaded.file}: {ONLY_BY_UP}; use `up`, or remove `controller`")
    if why := controller_conflict_error("", canonical_path(loaded.file), loaded.name):
        raise RunLocked(why)
    for warning in loaded.warnings:
        if not isinstance(warning, Hazard):
            logger.warning("{}", warning)
    return loaded


def _start_with_cli_access[C: RunningCluster](
    start: Callable[..., C], loaded: LoadedShape, mode: Mode, rerun: tuple[str, ...]
) -> C:
    """Start a shape file's cluster as a run that subcommands such as `status` can reach."""
    with supervised_run(mode, rerun) as service:
        plan = plan_start(service, loaded)
        assert not isinstance(plan, RunStatus), "serving a shape file must start a cluster"
        service.listen()
        cluster = _start_cluster(
            start,
            plan.to_run,
            plan.folder,
            store=state_store_for_run(plan.to_run, plan.folder),
            serve=ListedFileRun(plan.to_run, service.locked_run.folder, mode),
            # The plan has already put the earlier results into the state file.
            resume=False,
            rerun=(),
        )
        service.attach(cluster, plan)
    return cluster


def _start_privately[C: RunningCluster](
    start: Callable[..., C], loaded: LoadedShape, mode: Mode, *, has_store: bool
) -> C:
    """Start a shape file's cluster without making it reachable by subcommands such as `status`."""
    _refuse_if_file_has_run(loaded, mode)
    # Without a state file, turn off `unattended`, so that the nodes stop with this program.  No
    # later reconciler could take them over.
    unstored = replace(loaded, unattended=None, finishes_jobs=False)
    alone = replace(loaded, resolved_jobs=loaded.resolve_jobs()) if has_store else unstored
    # A private run needs a supervisor only to send the notifications that `notify` asks for.
    with supervised_run() if loaded.notify else nullcontext() as service:
        cluster = _start_cluster(start, alone, None, serve=PrivateFileRun(loaded))
        if service is not None:
            service.attach_unstored(cluster, loaded)
    return cluster


def _refuse_if_file_has_run(loaded: LoadedShape, mode: Mode) -> None:
    """Raise RunLocked if the shape file already has an active run."""
    request = build_start_request(StartMethod.UNSERVED_FILE, mode, loaded)
    try:
        # ProviderError means that there is no state directory, and therefore no such run.
        with suppress(ProviderError):
            follow_start_rules(
                request,
                partial(run_folder_of_file, loaded),
                {StartStep.GO_ON_AS_PROGRAM: lambda _: True},
            )
    except RunKept as kept:
        raise RunLocked(str(kept)) from None


def _start_cluster[C: RunningCluster](
    start: Callable[..., C],
    loaded: LoadedShape,
    folder: RunFolder | None,
    *,
    serve: FileRun,
    **options: Unpack[FileOptions],
) -> C:
    """Create the shape file's providers and listener, and start its cluster with them."""
    with open_cluster_parts(loaded, folder) as parts:
        return start(
            loaded.shape,
            providers=parts.providers,
            retry=loaded.retry,
            swarm=parts.open_listener(),
            standby=parts.standby,
            serve=serve,
            **options,
        )
