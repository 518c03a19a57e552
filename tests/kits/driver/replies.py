"""The cluster shapes for benchmarks, a successful reply to every effect, and executors that start
no process and call no provider."""

from collections.abc import Callable

from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages import (
    BootstrapCancelled,
    BootstrapConvergenceAccepted,
    BootstrapConvergenceObserved,
    BootstrapSessionId,
    BootstrapStarted,
    CancelBootstrap,
    ClusterShape,
    CommandStopped,
    CreateLease,
    DestroyLease,
    EndpointLookup,
    ExecutorResult,
    Fetched,
    FetchOutputs,
    LeaseAbsent,
    LeaseCreated,
    LeaseDestroyed,
    LeaseFacts,
    LocalEndpoint,
    LookupEndpoint,
    NodeAttemptId,
    NodeGroupId,
    NodeObserved,
    OperationId,
    OperationOutcome,
    PlannedEffect,
    ProviderKind,
    ProviderLeaseId,
    ProviderLimits,
    RoleId,
    RunId,
    RunNodeGroupSpec,
    StartBootstrap,
    StopCommand,
    SwactorId,
    SwactorJoined,
)

PROVIDER = ProviderKind("memory")
ENDPOINT = LocalEndpoint("somewhere")
POLICY = RetryPolicy(seed=1)
GROUPS_MAX = 50


def shape_of(nodes: int, *, in_flight: int | None = None) -> ClusterShape:
    """Build a benchmark shape with `nodes` nodes, spread evenly over up to `GROUPS_MAX` groups.

    `in_flight` limits the provider's simultaneous operations; None means the default limit.
    """
    groups = min(nodes, GROUPS_MAX)
    counts = (nodes // groups + (number < nodes % groups) for number in range(groups))
    run = RunId(7)
    specs = (
        RunNodeGroupSpec(run, NodeGroupId(f"g{number}"), RoleId("worker"), count, PROVIDER)
        for number, count in enumerate(counts)
    )
    limits = {} if in_flight is None else {PROVIDER: ProviderLimits(in_flight)}
    return ClusterShape(run, 1, tuple(specs), limits)


def simulated_session_id(start: PlannedEffect) -> BootstrapSessionId:
    """Return a fake session id for `start`, a simulated operation that starts a node.

    The id is derived from the attempt id, so a replacement node gets a different id.
    """
    return BootstrapSessionId(start.operation.attempt * 100)


def simulated_outcome(effect: PlannedEffect) -> OperationOutcome:
    """Return a simulated successful outcome for this provider call.

    A call that only looks for an existing machine reports that there is none.
    """
    match effect.command:
        case CreateLease(adopt_only=True):
            return LeaseAbsent()
        case CreateLease():
            name = ProviderLeaseId(f"lease-{effect.operation.attempt}")
            return LeaseCreated(LeaseFacts(PROVIDER, name), ENDPOINT)
        case LookupEndpoint():
            return EndpointLookup(ENDPOINT)
        case StartBootstrap():
            return BootstrapStarted(simulated_session_id(effect))
        case BootstrapConvergenceObserved():
            return BootstrapConvergenceAccepted()
        case CancelBootstrap():
            return BootstrapCancelled()
        case DestroyLease():
            return LeaseDestroyed()
        case StopCommand():
            return CommandStopped()
        case FetchOutputs():
            return Fetched()


def simulated_success_replies(effect: PlannedEffect) -> tuple[ExecutorResult | NodeObserved, ...]:
    """Return the messages that simulate the success of this provider call.

    A call that starts a node also gets the message that the node has joined the cluster.
    """
    result = ExecutorResult(effect.node, effect.operation, simulated_outcome(effect))
    if not isinstance(effect.command, StartBootstrap):
        return (result,)
    joined = SwactorJoined(simulated_session_id(effect), SwactorId(f"swactor-{effect.node}"))
    return result, NodeObserved(effect.node, effect.operation.attempt, joined)


class StubExecutors:
    """Replaces the executors in benchmarks, so that no provider is called.

    Each requested call goes to the `submit` callback if one is given, and is otherwise stored for
    `pop_requested_calls`.
    """

    def __init__(self, submit: Callable[[PlannedEffect], None] | None = None) -> None:
        self.effects: list[PlannedEffect] = []
        self.submit = submit or self.effects.append

    def pop_requested_calls(self) -> list[PlannedEffect]:
        """Return the provider calls that have been requested so far, and clear that list."""
        effects = self.effects.copy()
        self.effects.clear()
        return effects

    def withdraw(self, _operation: OperationId) -> bool:
        """Refuse to cancel a provider call: this stub treats every call as already started."""
        return False

    def expire(self, _operation: OperationId) -> bool:
        """Refuse to cancel a provider call that has timed out, as if it had already started."""
        return False

    def retire(self, _attempt: NodeAttemptId) -> None:
        """Ignore the request to forget an ended attempt: this stub stores nothing on it."""
