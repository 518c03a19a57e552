"""Shapes, outcomes and frequent steps for tests of a `SteppingCluster`.

The defaults are group `g` of run 7 with one worker on provider `memory`.  Times are in seconds
after `T0`.
"""

from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.testing.cluster import SteppingCluster
from cluster_reconciler.decider import ManagedNode, NodeAction, RetryPolicy
from cluster_reconciler.messages import (
    BootSpec,
    BootstrapConvergenceAccepted,
    BootstrapSessionId,
    BootstrapStarted,
    ClusterShape,
    DesiredNodeShape,
    LeaseCreated,
    LeaseFacts,
    LocalEndpoint,
    LogicalNodeId,
    NodeAttemptId,
    NodeGroupId,
    NodeObservation,
    OperationId,
    OperationOutcome,
    PlannedEffect,
    ProviderKind,
    ProviderLeaseId,
    RoleId,
    RunId,
    RunNodeGroupSpec,
    SwactorId,
    SwactorJoined,
)

T0 = datetime(2026, 1, 1, tzinfo=UTC)
NO_JITTER = RetryPolicy(jitter=0.0)
SESSION = BootstrapSessionId(41)
G0 = LogicalNodeId("g-0")


def at(seconds: float) -> datetime:
    """Return the time this many seconds after `T0`, the default start of a test's fake clock."""
    return T0 + timedelta(seconds=seconds)


def group(
    name: str = "g",
    count: int = 1,
    *,
    run: int = 7,
    wants: DesiredNodeShape = DesiredNodeShape(),  # noqa: B008 - frozen
) -> RunNodeGroupSpec:
    """Build a group of workers on the `memory` provider."""
    return RunNodeGroupSpec(
        RunId(run),
        NodeGroupId(name),
        RoleId("worker"),
        count,
        ProviderKind("memory"),
        shape=wants,
    )


def shape(*groups: RunNodeGroupSpec, generation: int = 1, run: int = 7) -> ClusterShape:
    """Build a cluster configuration with these groups of nodes, or with the default group `g`."""
    return ClusterShape(RunId(run), generation, groups or (group(),))


def version(number: int) -> ClusterShape:
    """Build version `number` of a test shape.  Each version has a different command."""
    boot = BootSpec(start_swactor_command=f"serve v{number}")
    return shape(replace(group(), boot=boot), generation=number)


def op(attempt: int, sequence: int) -> OperationId:
    """Return the id of a provider call: `op(4, 2)` is the second call of attempt 4."""
    return OperationId(NodeAttemptId(attempt), sequence)


def lease(name: str = "lease-1") -> LeaseFacts:
    """Build the description of a machine at the simulated `memory` provider."""
    return LeaseFacts(ProviderKind("memory"), ProviderLeaseId(name))


ENDPOINT = LocalEndpoint("the node's directory")
LEASED = LeaseCreated(lease(), ENDPOINT)
JOINED = SwactorJoined(SESSION, SwactorId("swactor-1"))


def cluster(
    desired: ClusterShape | None = None, *, retry: RetryPolicy = NO_JITTER, start: datetime = T0
) -> SteppingCluster:
    """Create a test cluster that has handled no message yet."""
    return SteppingCluster(desired or shape(), retry=retry, start=start)


def node(c: SteppingCluster, node_id: str = "g-0") -> ManagedNode:
    """Return the node's current state."""
    return c.state.nodes[LogicalNodeId(node_id)]


def answer(
    c: SteppingCluster, effect: PlannedEffect, outcome: OperationOutcome
) -> list[PlannedEffect]:
    """Report the operation as succeeded, run the cluster until idle, and return new operations."""
    c.succeed(effect, outcome)
    return c.drive()


def refuse(c: SteppingCluster, effect: PlannedEffect, reason: str) -> list[PlannedEffect]:
    """Report the operation as failed, run the cluster until idle, and return new operations."""
    c.fail(effect, reason)
    return c.drive()


def seen(c: SteppingCluster, observation: NodeObservation, attempt: int = 1) -> list[PlannedEffect]:
    """Report news about the test node `g-0` to the driver, and return the resulting operations.

    For example, `observation` may say that the node has joined.  The cluster runs until it is idle.
    """
    c.observe("g-0", attempt, observation)
    return c.drive()


def bootstrapping(c: SteppingCluster) -> None:
    """Advance node `g-0` until it has a machine and its startup is in progress."""
    [create] = c.drive()
    [start] = answer(c, create, LEASED)
    after_start = answer(c, start, BootstrapStarted(SESSION))
    assert after_start == []


def ready(c: SteppingCluster) -> None:
    """Simulate a successful startup of `g-0`, the default test cluster's only node."""
    bootstrapping(c)
    [hand_over] = seen(c, JOINED)
    after_hand_over = answer(c, hand_over, BootstrapConvergenceAccepted())
    assert after_hand_over == []
    assert c.converged


def planned(c: SteppingCluster) -> list[NodeAction]:
    """Return the actions of the latest plan."""
    assert c.plan is not None
    return list(c.plan.actions)


def brief(effects: list[PlannedEffect]) -> list[tuple[OperationId, type]]:
    """Return the id and type of each provider call, for short assertions."""
    return [(effect.operation, type(effect.command)) for effect in effects]
