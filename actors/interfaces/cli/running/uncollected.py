"""Reports jobs that ended while no reconciler ran, and whose results are not yet collected."""

from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.messages import WaitKind
lazy from cluster_reconciler.actors.runs.manager.changes import file_edits
lazy from cluster_reconciler.actors.runs.start import waiting_results


def with_uncollected_results(run: Connection, status: RunStatus, details: bool) -> RunStatus:
    """Return `status`, updated with the progress that jobs made while no reconciler was running.

    Only the command line uses this function, because it may have to log in to other hosts.
    """
    if status.run.next_pass and details:
        status = file_edits.with_unapplied_edit_notes(status, run.folder)
    if status.run.next_pass and uncollected_jobs(status):
        return _with_results_left_on_machines(run, status)
    has_open_jobs = any(node.is_job and not node.result for node in status.nodes)
    if status.run.state == "unattended" and (status.run.finishes_jobs or has_open_jobs):
        return _with_collect_hint(
            run, _with_results_left_on_machines(run, replace(status, warnings=()))
        )
    return status


def _with_results_left_on_machines(run: Connection, status: RunStatus) -> RunStatus:
    """Add to the status the jobs that have ended, but whose results are still on their machines."""
    return waiting_results.with_unattended_job_updates(run.folder, status)


def _with_collect_hint(run: Connection, status: RunStatus) -> RunStatus:
    """Add advice to `status` on getting the results of jobs that ended without a reconciler."""
    command = run.hint("down" if run.folder.is_ending() else "wait")
    reason = f"{command if status.run.file else 'a reconciler'} to collect its result"
    # Hide the outputs of uncollected jobs, because any downloaded ones are from an earlier try.
    ended = {
        node.node: replace(
            node, waits_for=reason, wait_kind=WaitKind.OTHER, outputs=None, origin=None
        )
        for node in uncollected_jobs(status)
    }
    running = (node.node for node in status.nodes if node.state == "running")
    return replace(
        status,
        nodes=tuple(ended.get(node.node, node) for node in status.nodes),
        warnings=(run.no_reconciler_message({*ended, *running}), *status.warnings),
    )


def uncollected_jobs(status: RunStatus) -> list[NodeView]:
    """Return the jobs that ended while no reconciler was running, and therefore have no recorded
    result yet.
    """
    nodes = status.nodes if status.run.state == "unattended" or status.run.next_pass else ()
    return [node for node in nodes if not node.result and node.state in {"finishing", "failed"}]
