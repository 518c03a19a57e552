"""Short words for nodes and statuses as the live view sees them."""

from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus, StatusCounts
from cluster_reconciler.messages import NodeIntent, NodeStage, WaitKind

T0 = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


def ready(name, attempt=1):
    return NodeStatus(
        name, name.rpartition("-")[0], "process", True,
        attempt, NodeStage.DORMANT, NodeIntent.ACTIVE, True, None, None, T0,
        "lease-1", 5, 0, None, None,
    )  # fmt: skip


def starting(name, attempt=1):
    return replace(
        ready(name, attempt), ready=False, stage=NodeStage.BOOTSTRAP_RUNNING,
        waits_for="its checks", wait_kind=WaitKind.OTHER,
        until=T0 + timedelta(minutes=10),
    )  # fmt: skip


def failing(name, attempt=1, error="no disk is left"):
    return replace(starting(name, attempt), last_error=error)


def leaving(name):
    return replace(
        ready(name), ready=False, desired=False, intent=NodeIntent.DELETING,
        waits_for="the end of its machine", wait_kind=WaitKind.OTHER,
        until=T0 + timedelta(minutes=2),
    )  # fmt: skip


def status(*nodes, warnings=()):
    wanted = sum(node.desired for node in nodes)
    done = sum(node.ready for node in nodes)
    counts = StatusCounts(wanted, done, wanted - done, 0, 0, 0, len(nodes) - wanted)
    return ClusterStatus(T0, 7, 1, 1, done == len(nodes), counts, nodes, None, warnings)
