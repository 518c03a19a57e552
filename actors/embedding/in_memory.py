"""Starts a cluster that has no store and is not served.

Such a cluster needs neither the service nor the control code, which are half of the package.  They
are imported only to read its results or logs, and to explain a conflict with another run.
"""

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache

from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.errors import RunLocked
from cluster_reconciler.actors.runtime.launch import PreparedStart
from cluster_reconciler.actors.runtime.log_writer import LogWriter, temporary_log_folder
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.state_dir import has_run_folder
lazy from cluster_reconciler.actors.runs.manager.id_conflicts import (
    raise_with_lock_holder,
    refusing_taken_id,
)
lazy from cluster_reconciler.actors.runs.manager.own_files import OwnRunFiles, files_of_unsaved_run
lazy from cluster_reconciler.actors.runs.manager.step_table import build_results_file


def start_without_state_file(
    launch: PreparedStart,
) -> tuple[RunningCluster, Callable[[], OwnRunFiles]]:
    """Start a cluster that has no state file and does not answer the command line.

    Return the cluster, and a function that opens its results and logs.
    """
    launch.refuse_hazards(running=tuple)
    project = ""
    with suppress(OSError):  # The working directory may have been deleted.
        project = os.getcwd()
    cluster = _start_unless_run_id_in_use(launch)
    logs = temporary_log_folder(cluster)
    LogWriter(cluster, logs)

    @cache
    def open_files() -> OwnRunFiles:
        """Return the object through which this cluster's results and logs are read."""
        return files_of_unsaved_run(cluster, launch.shape, project, logs)

    def encode_results_file(folders: Mapping[str, str | None]) -> bytes:
        """Build the JSON `results_file` that tells a pipeline step about the jobs before it."""
        return build_results_file(open_files(), folders)

    cluster.internals.set_results_source(logs, encode_results_file)
    return cluster, open_files


def _start_unless_run_id_in_use(launch: PreparedStart) -> RunningCluster:
    """Start the cluster.  If another run has the same id, raise an error that names that run."""
    run_id = launch.shape.run_id
    if _is_run_id_stored(run_id):
        with refusing_taken_id(run_id, launch.providers, store=None):
            return launch.begin()
    try:
        return launch.begin()
    except RunLocked as locked:
        raise_with_lock_holder(locked, run_id)
        raise


def _is_run_id_stored(run_id: int) -> bool:
    try:
        return has_run_folder(run_id)
    except OSError, ProviderError:
        # The state directory cannot be used, so treat the id as free.
        return False
