"""Starts a cluster that has no store and is not served.

Such a cluster needs neither the service nor the control code, which are half of the package.  They
are imported only to read its results or logs, and to explain a conflict with another run.
"""

# ruff: noqa: PLC0415

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING

from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import RunLocked
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.actors.runtime.log_writer import LogWriter, temporary_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import has_run_folder

if TYPE_CHECKING:
    from cluster_reconciler.actors.service.own_files import OwnRunFiles


def start_in_memory(launch: PreparedStart) -> tuple[RunningCluster, Callable[[], "OwnRunFiles"]]:
    """Start the cluster, and return it with a function that opens its results and logs."""
    project = ""
    with suppress(OSError):  # The working directory may have been deleted.
        project = os.getcwd()
    cluster = _begin(launch)
    logs = temporary_folder(cluster)
    LogWriter(cluster, logs)

    @cache
    def files() -> "OwnRunFiles":
        from cluster_reconciler.actors.service.own_files import files_in_memory

        return files_in_memory(cluster, launch.shape, project, logs)

    def table(folders: Mapping[str, str | None]) -> bytes:
        from cluster_reconciler.actors.service.step_table import step_table

        return step_table(files(), folders)

    cluster.internals.offer_tables(logs, table)
    return cluster, files


def _begin(launch: PreparedStart) -> RunningCluster:
    run_id = launch.shape.run_id
    if _may_share_id(run_id):
        from cluster_reconciler.actors.service.id_conflicts import guarded

        return guarded(launch.begin, run_id, launch.providers, store=None)
    try:
        return launch.begin()
    except RunLocked as locked:
        from cluster_reconciler.actors.service.id_conflicts import name_holder

        name_holder(locked, run_id)
        raise


def _may_share_id(run_id: int) -> bool:
    try:
        return has_run_folder(run_id)
    except (OSError, ProviderError):  # Without a state directory no run is stored.
        return False
