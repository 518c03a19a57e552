"""The table that decides a node's next step: the first row that holds is used.

A row looks at one node, its desired spec and the time.  `planner.py` adds what concerns several
nodes, such as limits.

The order of the rows matters:

- A destroyed node is only removed or restarted.
- Deleting begins even while an operation is pending.  The result is still applied: a machine that
  is created meanwhile is destroyed.
- Otherwise a node waits for its one pending operation.
- Cleanup runs one effect after another, and first looks for machines and sessions that may exist
  without being recorded.

The table in docs/design.md is printed from `ROWS`.
"""

from collections.abc import Callable
from datetime import datetime
from enum import Flag, auto

from msgspec import Struct

from cluster_reconciler.decider import steps
from cluster_reconciler.decider.plan import NodeDecision
from cluster_reconciler.decider.state import (
    ACTIVE,
    DESTROYED,
    FAILED,
    ManagedNode,
    has_ambiguous_create,
    has_ambiguous_start,
)
from cluster_reconciler.decider.steps import Desired
from cluster_reconciler.messages import LogicalNodeSpec


class Phase(Flag):
    """The coarse state of a node: active, being deleted, or destroyed.  It selects the decision
    rules that can apply to the node.
    """

    ACTIVE = auto()
    DELETING = auto()
    DESTROYED = auto()


_ACTIVE, _DELETING, _DESTROYED = Phase
_ENDS = frozenset({FAILED, DESTROYED})


class Row(Struct, frozen=True, gc=False):
    """One rule of the decision table: a condition on a node, and the step to take if it holds."""

    name: str
    phases: Phase
    """The node states (active, deleting, destroyed) in which this decision rule can apply."""
    facts: str
    """A description of the nodes to which this row of the decision table applies, for
    docs/design.md.
    """
    action: str
    """A description of the step that this row of the decision table takes, for docs/design.md."""
    why: str
    holds: Callable[[ManagedNode, Desired, datetime], bool]
    decide: Callable[[ManagedNode, Desired, datetime], NodeDecision]


def reconcile_node(node: ManagedNode, desired: Desired, now: datetime) -> NodeDecision:
    """Decide the next step that brings one node closer to its `desired` configuration.

    If the step is a `Restart`, its `new_attempt` is left as `UNASSIGNED`.  The caller must replace
    that with an id that is unique in the cluster.
    """
    record = node.record
    if not (
        record.desired is desired
        and node.intent is ACTIVE
        and record.stage not in _ENDS
        and record.failed_at is None
        and node.retry.next_effect_at is None
        and node.missing is None
    ):
        return row_of(node, desired, now).decide(node, desired, now)
    # Fast path: the tests below repeat the rules in `ROWS` that can apply to a healthy node.  This
    # saves 1.3 µs over `row_of`.  A unit test checks that both paths always agree.
    if node.pending is not None:
        return steps.wait_for_provider_call(node, desired, now)
    if record.ready:
        return steps.NOTHING
    if record.lease is None:
        return steps.request_machine(node, desired, now)
    if record.connection is None:
        return steps.look_up_endpoint(node, desired, now)
    if node.active_bootstrap is None:
        return steps.start_command(node, desired, now)
    if record.swactor is None:
        return steps.wait_join(node, desired, now)
    return steps.hand_over(node, desired, now)


def row_of(node: ManagedNode, desired: Desired, now: datetime) -> Row:
    """Return the first row of the decision table whose condition holds for the node."""
    rows = _ACTIVE_ROWS if node.intent is ACTIVE else _DELETING_ROWS
    for row in _DESTROYED_ROWS if node.record.stage is DESTROYED else rows:
        if row.holds(node, desired, now):
            return row
    raise AssertionError(
        f"{node.record.logical_node_id}: internal error: no rule of the decision table matches "
        f"{node}"
    )


def is_steady(node: ManagedNode, desired: LogicalNodeSpec) -> bool:
    """Return whether the node needs no action: it is ready, has the desired spec, and has no
    provider call running.

    Most nodes are in this state, and this test is faster than trying all decision rules.
    """
    record = node.record
    return (
        record.ready
        and node.pending is None
        and node.missing is None
        and node.intent is ACTIVE
        and (record.desired is desired or record.desired == desired)
    )


ROWS: tuple[Row, ...] = (
    Row(
        "reap",
        _DESTROYED,
        "`Destroyed`, not desired",
        "`Reap`",
        "The node is not wanted, so it is removed without waiting for a restart deadline.",
        lambda node, desired, now: desired is None,
        steps.forget_destroyed_node,
    ),
    Row(
        "restart",
        _DESTROYED,
        "`Destroyed`, desired, restart deadline reached",
        "`Restart`",
        "Nothing of the old attempt is left, so a new one starts with the latest spec.",
        lambda node, desired, now: steps.due(node.retry.restart_at, now),
        steps.restart,
    ),
    Row(
        "await restart",
        _DESTROYED,
        "`Destroyed`, desired, restart deadline ahead",
        "wait",
        "A failed attempt is followed by a new one only after its backoff.",
        lambda node, desired, now: True,
        steps.wait_restart,
    ),
    Row(
        "undesired",
        _ACTIVE,
        "active, not desired",
        "`BeginDelete`",
        "Deleting begins even while an operation is pending; its result is still taken in.",
        lambda node, desired, now: desired is None,
        steps.begin_delete,
    ),
    Row(
        "other spec",
        _ACTIVE,
        "active, desired with another spec",
        "`BeginDelete`",
        "An attempt keeps its spec for life, so any change needs a new attempt.",
        lambda node, desired, now: node.record.desired != desired,
        steps.begin_delete,
    ),
    Row(
        "failed",
        _ACTIVE,
        "active, `Failed`",
        "`BeginDelete`",
        "Cleanup begins at once; only the restart waits for the backoff.",
        lambda node, desired, now: steps.has_failed(node),
        steps.replace_failed,
    ),
    Row(
        "pending",
        _ACTIVE | _DELETING,
        "an operation is pending",
        "wait",
        "A node runs one operation at a time, until its result or its deadline.",
        lambda node, desired, now: node.pending is not None,
        steps.wait_for_provider_call,
    ),
    Row(
        "mark destroyed",
        _DELETING,
        "deleting, no lease or session, and no create or start of unknown outcome",
        "`MarkDestroyed`",
        "Nothing is left to clean up, so there is no backoff to wait for.",
        lambda node, desired, now: steps.holds_nothing(node),
        steps.mark_destroyed,
    ),
    Row(
        "cleanup backoff",
        _DELETING,
        "deleting, next effect not due",
        "wait",
        "A cancel, destroy or search that failed is tried again after its backoff.",
        lambda node, desired, now: not steps.due(node.retry.next_effect_at, now),
        steps.wait_backoff,
    ),
    Row(
        "adopt create",
        _DELETING,
        "deleting, a create of unknown outcome",
        "`CreateLease` (adopt only)",
        "The create may have rented a machine, so it is looked for; no new one is rented.",
        lambda node, desired, now: has_ambiguous_create(node),
        steps.request_machine,
    ),
    Row(
        "adopt start",
        _DELETING,
        "deleting, a start of unknown outcome",
        "`StartBootstrap` (adopt only)",
        "The start may have made a session, which must be found before it can be cancelled.",
        lambda node, desired, now: (
            has_ambiguous_start(node) and not steps.has_stop_timed_out(node, now)
        ),
        steps.start_command,
    ),
    Row(
        "cancel",
        _DELETING,
        "deleting, active session",
        "`CancelBootstrap`",
        "A session is ended before its machine is destroyed.",
        lambda node, desired, now: (
            node.active_bootstrap is not None and not steps.has_stop_timed_out(node, now)
        ),
        steps.cancel_startup,
    ),
    Row(
        "destroy",
        _DELETING,
        "deleting, lease known, no active session (or its cancel failed for too long)",
        "`DestroyLease`",
        "Destroying the machine is the last effect of a cleanup.",
        lambda node, desired, now: True,
        steps.destroy,
    ),
    Row(
        "backoff",
        _ACTIVE,
        "active, next effect not due",
        "wait",
        "A failed operation is tried again, and a missing endpoint asked for, only after a wait.",
        lambda node, desired, now: not steps.due(node.retry.next_effect_at, now),
        steps.wait_backoff,
    ),
    Row(
        "look for missing",
        _ACTIVE,
        "active, ready or joining, machine may be gone",
        "`LookupEndpoint`",
        "One witness proves nothing, so the machine itself is looked for.",
        lambda node, desired, now: steps.is_suspected_gone(node),
        steps.look_up_endpoint,
    ),
    Row(
        "ready",
        _ACTIVE,
        "active, ready",
        "none; steady state",
        "A ready node needs nothing.",
        lambda node, desired, now: node.record.ready,
        steps.do_nothing,
    ),
    Row(
        "create",
        _ACTIVE,
        "active, no lease",
        "`CreateLease`",
        "If an earlier create has an unknown outcome, the executor looks for its machine first.",
        lambda node, desired, now: node.record.lease is None,
        steps.request_machine,
    ),
    Row(
        "look up",
        _ACTIVE,
        "active, lease known, no endpoint",
        "`LookupEndpoint`",
        "A provider may name the endpoint only some time after the create.",
        lambda node, desired, now: node.record.connection is None,
        steps.look_up_endpoint,
    ),
    Row(
        "hand over",
        _ACTIVE,
        "active, joined the swarm, active session",
        "`BootstrapConvergenceObserved`",
        "A node that has joined does not need its bootstrap session any more.",
        lambda node, desired, now: (
            node.active_bootstrap is not None and node.record.swactor is not None
        ),
        steps.hand_over,
    ),
    Row(
        "await join",
        _ACTIVE,
        "active, active session, not joined",
        "wait",
        "The node joins by itself; if it does not, the join deadline fails the attempt.",
        lambda node, desired, now: node.active_bootstrap is not None,
        steps.wait_join,
    ),
    Row(
        "start",
        _ACTIVE,
        "active, endpoint known, no session",
        "`StartBootstrap`",
        "The machine can be reached, and nothing has been started on it.",
        lambda node, desired, now: True,
        steps.start_command,
    ),
)
"""The ordered rules that decide a node's next step.  The first rule that matches is used, and some
rule always matches.
"""

_ACTIVE_ROWS, _DELETING_ROWS, _DESTROYED_ROWS = (
    tuple(row for row in ROWS if phase in row.phases) for phase in Phase
)
