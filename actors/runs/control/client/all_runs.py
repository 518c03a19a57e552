"""The operations that concern all runs of this machine: `ps` and `gc`."""

import os
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import GcReport, NodeView, RunInfo
from cluster_reconciler.actors.runs.control.client.launch import run_subcommand_for_report
from cluster_reconciler.actors.runs.control.client.run import Run
from cluster_reconciler.actors.runs.control.client.selection import ended_run_display_id
from cluster_reconciler.actors.runs.control.errors import ControlError
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_at, ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder, active_run_folders
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import with_moved_outputs
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource


def list_runs(*, ended: bool = False) -> tuple[RunInfo, ...]:
    """Return this user's runs, with or without a reconciler, as `ps` lists them.

    With `ended`, the ended runs follow, latest first.  Each run's `id` can be passed to `connect`.
    """
    with ThreadPoolExecutor(32) as threads:
        infos = filter(None, threads.map(_active_run_info, active_run_folders()))
        runs = sorted(infos, key=lambda run: run.name)
    return (*runs, *map(_ended_run_info, ended_runs() if ended else ()))


def _ended_run_info(folder: RunFolder) -> RunInfo:
    """Read an ended run's summary for `ps --all`, with its end time and example output folders."""
    status = StoredSource(folder).results(finds_outputs=False) or StoredSource(folder).last_status()
    first: dict[str, NodeView] = {}
    for node in (node for node in status.nodes if node.outputs):
        first.setdefault(node.group, node)
    fetched = with_moved_outputs(replace(status, nodes=tuple(first.values()))).nodes
    return replace(
        status.run,
        id=ended_run_display_id(folder),
        ended_at=datetime.fromtimestamp(ended_at(folder), UTC),
        outputs=tuple(str(node.outputs) for node in fetched),
    )


def _active_run_info(folder: RunFolder) -> RunInfo | None:
    """Return an active run's summary for `ps`, or None if its folder has just disappeared."""
    try:
        return Run(folder).status(details=False).run
    except ControlError:
        run = StoredSource(folder).info()
        if run.state == "needs upgrade":
            return run
        return replace(run, state="not answering") if folder.path.exists() else None


def collect_garbage(*files: Path | str, remove: bool = False) -> GcReport:
    """Find the machines that belong to no run, as `gc` does, and destroy them if `remove` is set.

    The providers of the given shape files are searched too.  The search runs in a subprocess,
    because it imports the plug-ins of all runs.  Raises ControlError.
    """
    flags = ["--yes"] if remove else []
    return run_subcommand_for_report(["gc", *flags, *map(os.path.abspath, files)], GcReport)
