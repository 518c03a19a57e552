"""Reports jobs that ended while no reconciler ran, and whose results are not yet collected."""

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunStatus
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.messages import WaitKind


def with_uncollected(run: Connection, status: RunStatus, details: bool) -> RunStatus:
    """Add what the jobs have done since the last reconciler exited.

    Only subcommands ask for this, because it may have to log in to other hosts.
    """
    if status.run.next_pass and details:
        from cluster_reconciler.actors.service.changes import file_edits  # noqa: PLC0415  # slow

        status = file_edits.with_stored_edits(status, run.folder)
    if status.run.next_pass and uncollected(status):
        return _with_ends(run, status)
    has_open_jobs = any(node.is_job and not node.result for node in status.nodes)
    if status.run.state == "unattended" and (status.run.finishes_jobs or has_open_jobs):
        return _with_advice(run, _with_ends(run, replace(status, warnings=())))
    return status


def _with_ends(run: Connection, status: RunStatus) -> RunStatus:
    from cluster_reconciler.actors.start import waiting_results  # noqa: PLC0415  # slow

    return waiting_results.with_waiting_results(run.folder, status)


def _with_advice(run: Connection, status: RunStatus) -> RunStatus:
    """Say of each uncollected job, and of the run, which command collects the results."""
    command = run.hint("down" if run.folder.is_ending() else "wait")
    reason = f"{command if status.run.file else 'a reconciler'} to collect its result"
    # Outputs that are here already are those of an earlier try.
    ended = {
        node.node: replace(
            node, waits_for=reason, wait_kind=WaitKind.OTHER, outputs=None, origin=None
        )
        for node in uncollected(status)
    }
    running = (node.node for node in status.nodes if node.state == "running")
    return replace(
        status,
        nodes=tuple(ended.get(node.node, node) for node in status.nodes),
        warnings=(run.no_reconciler_message({*ended, *running}), *status.warnings),
    )


def uncollected(status: RunStatus) -> list[NodeView]:
    """Return the jobs that ended while no reconciler was running, and therefore have no recorded
    result yet.
    """
    nodes = status.nodes if status.run.state == "unattended" or status.run.next_pass else ()
    return [node for node in nodes if not node.result and node.state in {"finishing", "failed"}]
