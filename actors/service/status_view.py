"""Makes the status that a second terminal gets."""

from collections import Counter

from msgspec.structs import replace

from cluster_reconciler.actors.control.reports import GroupView, NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.driver.events import cause_of, state_word, waits_for
from cluster_reconciler.actors.driver.status import NodeStatus
from cluster_reconciler.actors.service.desired_shape import DesiredShape, counts_of, edits, scales
from cluster_reconciler.messages.addresses import LOCALHOST, group_of


def run_status(run: RunInfo, desired: DesiredShape, *, details: bool) -> RunStatus:
    """Raises what the cluster raises."""
    cluster, file = desired.cluster, desired.file.shape
    status, shape = cluster.status(details=details), cluster.shape
    file = file if desired.file.file else shape
    nodes = tuple(map(_view, status.nodes))
    running = Counter(node.group for node in nodes if node.state == "running")
    stopped = Counter(map(group_of, shape.stopped))
    written = counts_of(file)
    groups = tuple(
        GroupView(
            g.group_id,
            g.provider,
            g.count,
            written.get(g.group_id, 0),
            running[g.group_id],
            stopped[g.group_id],
        )
        for g in shape.groups
    )
    differences = [*scales(file, shape), *(f"{node} is stopped" for node in shape.stopped)]
    if desired.file.file and run.state == "running":
        differences += edits(file, shape)
        if desired.retry != desired.file.retry:
            differences.append("the program has changed the retry policy")
    is_heard = not any(node.unreachable for node in status.nodes)
    return RunStatus(
        replace(run, wanted=status.counts.wanted, running=running.total()),
        status.at,
        status.generation,
        converged=status.converged and is_heard and run.state == "running",
        groups=groups,
        nodes=nodes,
        differences=tuple(differences),
        warnings=status.warnings,
        stalled="\n".join(map(str, status.stalled)) or None,
        found=str(cluster.found) if cluster.found else None,
    )


def _view(node: NodeStatus) -> NodeView:
    failure = node.last_failure
    return NodeView(
        node.node, node.group, node.provider, state_word(node), node.attempt, node.restarts,
        node.started_at,
        # Scripts connect to it, and a container of this machine has an address of its own.
        host=node.address if node.host == LOCALHOST else node.host,
        machine=node.lease_id,
        waits_for=waits_for(node) or None,
        until=node.until,
        error=cause_of(node.last_error) if node.last_error else None,
        last_failure=cause_of(failure.reason) if failure else None,
        last_failure_at=failure.at if failure else None,
        details=node.details,
        address=node.address, ports=node.ports, exit_code=node.exit_code,
    )  # fmt: skip
