"""Records of nodes that break an invariant, and healthy ones."""

from cluster_reconciler.decider import (
    ClusterState,
    ProgressDeadline,
    ProgressWait,
    check_node,
    check_state,
)
from cluster_reconciler.messages import (
    BootstrapFacts,
    NodeIntent,
    NodeStage,
    OperationId,
    OperationKind,
    SwactorFacts,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import G0, T0, at, but, deleting, new, ready

CREATE, LOOK_UP = OperationKind.CREATE_LEASE, OperationKind.LOOKUP_ENDPOINT
START, HAND_OVER = OperationKind.START_BOOTSTRAP, OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED
CANCEL, DESTROY = OperationKind.CANCEL_BOOTSTRAP, OperationKind.DESTROY_LEASE
OP = OperationId(1, 1)
BESIDE = w.spec(name="b")
UNSURE = {"ambiguous_operation": OP, "ambiguous_since": T0}
JOIN = SwactorFacts("s", T0)


def waiting(node, wait):
    return but(node, progress=ProgressDeadline(wait, at(600)))


IDENTITY = [
    ("its record is of g-1", but(new(), logical_node_id="g-1")),
    ("has another node's spec", but(new(), desired=BESIDE)),
    ("run, group and role are (9,", but(new(), run_id=9)),
    ("run, group and role are (7, 'b',", but(ready(), group_id="b")),
    ("run, group and role are (7, 'g', 'r')", but(ready(), role="r")),
    ("attempt 100 was never allocated (next 100)", new(attempt=100)),
    ("attempt 0 was never allocated", new(attempt=0)),
    ("the next sequence is 0, before 1", but(new(), next_operation_sequence=0)),
    ("op(1,1) is of another attempt", but(w.creating(), attempt=2)),
    ("op(1,1) is of another attempt", but(w.unsure_create(), attempt=2)),
    ("was never recorded (next 1)", but(w.creating(), next_operation_sequence=1)),
    ("was never recorded (next 1)", but(new(), **UNSURE)),
    (
        "op(1,0) was never recorded",
        but(new(), **UNSURE | {"ambiguous_operation": OperationId(1, 0)}),
    ),
    ("the latest operation is 2", but(w.creating(), next_operation_sequence=3)),
    ("op(1,1) is both pending and ambiguous", but(w.creating(), **UNSURE)),
    ("a negative count: (-1, 0, 0)", but(new(), consecutive_failures=-1)),
    ("a negative count: (0, -1, 0)", but(deleting(w.leased()), cancel_failures=-1)),
    ("a negative count: (0, 0, -1)", but(ready(), failures_before_ready=-1)),
    ("only one of ambiguous_operation", but(w.unsure_create(), ambiguous_since=None)),
    ("only one of ambiguous_operation", but(new(), ambiguous_since=T0)),
    ("op(1,1) ambiguous, but its session is known", but(w.bootstrapping(), **UNSURE)),
    ("op(1,1) ambiguous, with a lease but no endpoint", but(w.leased(), **UNSURE)),
    ("keeps reports without a start", but(new(), kept=(w.JOINED,))),
    ("keeps reports without a start", but(w.creating(), kept=(w.JOINED,))),
    ("keeps reports after it has failed", but(w.lost(w.starting()), kept=(w.JOINED,))),
]
FACTS = [
    ("an endpoint without a lease", but(w.reachable(), lease=None)),
    ("a session without a lease", but(w.bootstrapping(), lease=None, connection=None)),
    ("a session without an endpoint", but(w.bootstrapping(), connection=None)),
    ("a session without facts", but(w.bootstrapping(), bootstrap=None)),
    ("session 41, facts of 42", but(w.bootstrapping(), bootstrap=BootstrapFacts(42))),
    ("a join without a session's facts", but(ready(), bootstrap=None)),
    ("ready since None", but(ready(), ready_at=None)),
    ("handed over at None, ready since 2026", but(ready(), swactor=JOIN)),
    ("a machine is missing that it never had", but(new(), missing=w.missing().missing)),
    ("deleting and ready", but(deleting(ready()), ready=True)),
    ("deleting, but deleting_since is not set", but(deleting(ready()), deleting_since=None)),
    ("deleting, but cancel_deadline is not set", but(deleting(ready()), cancel_deadline=None)),
    ("active, but its cleanup began: (datetime", but(new(), deleting_since=T0)),
    ("active, but its cleanup began: (None, datetime", but(new(), cancel_deadline=T0)),
    ("active, but its cleanup began: (None, None, 1)", but(new(), cancel_failures=1)),
]
OUT = [
    ("create_lease op(1,2) is pending, it needs a node without", w.leased(), CREATE),
    ("create_lease op(1,2) is pending", deleting(w.leased()), CREATE),
    ("lookup_endpoint op(1,1) is pending, it needs a lease", new(), LOOK_UP),
    ("lookup_endpoint op(1,2) is pending, it needs a lease", w.reachable(), LOOK_UP),
    ("start_bootstrap op(1,2) is pending, it needs an endpoint", w.leased(), START),
    ("start_bootstrap op(1,3) is pending", w.bootstrapping(), START),
    ("start_bootstrap op(1,4) is pending", ready(), START),
    ("op(1,3) is pending, it needs a node that has joined", w.bootstrapping(), HAND_OVER),
    ("cancel_bootstrap op(1,3) is pending, it needs a deleting", w.bootstrapping(), CANCEL),
    ("cancel_bootstrap op(1,2) is pending", deleting(w.reachable()), CANCEL),
    ("cancel_bootstrap op(1,5) is pending", w.cleaned_up(), CANCEL),
    ("destroy_lease op(1,2) is pending, it needs a deleting", w.leased(), DESTROY),
    ("destroy_lease op(1,1) is pending", deleting(new()), DESTROY),
    ("destroy_lease op(1,3) is pending", deleting(w.bootstrapping()), DESTROY),
    ("destroy_lease op(1,3) is pending", deleting(w.unsure_start()), DESTROY),
]
LOOKS = [
    ("lookup_endpoint cannot be adopt_only", deleting(w.leased()), LOOK_UP),
    ("active, but create_lease is adopt_only", w.unsure_create(), CREATE),
    ("create_lease is adopt_only, but nothing is ambiguous", deleting(new()), CREATE),
]
LIFE = [
    ("stage failed, but failed_at is not set", but(new(), stage=NodeStage.FAILED)),
    ("failed_reason is set, but not failed_at", but(new(), failed_reason="no")),
    ("restart_at is set, but not failed_at", but(new(), restart_at=T0)),
    ("failed and ready", but(ready(), failed_at=T0, failed_reason="no")),
    ("failed without a reason", but(w.lost(), failed_reason=None)),
    ("failed without a restart deadline", but(w.lost(), restart_at=None)),
    ("restart_at is before failed_at", but(w.lost(), restart_at=at(-1))),
    ("failed, but its failure count is 0", but(w.lost(), consecutive_failures=0)),
    ("failed at stage new", but(w.lost(), stage=NodeStage.NEW)),
    ("ready without a lease", but(ready(), lease=None, connection=None)),
    ("ready without an endpoint", but(ready(), connection=None)),
    ("ready without a join", but(ready(), swactor=None, ready_at=None)),
    ("ready, but ready_at is not set", but(ready(), swactor=JOIN, ready_at=None)),
    ("ready with a session", but(ready(), active_bootstrap=41)),
    ("ready, but its retry state is not empty", but(ready(), consecutive_failures=1)),
    ("ready, but its retry state is not empty", but(ready(), next_effect_at=T0)),
    ("ready, but its retry state is not empty", but(ready(), last_error="no")),
    ("ready, but its retry state is not empty", but(w.missing(), last_error="no")),
    ("its session has ended", but(w.bootstrapping(), active_bootstrap=None)),
    ("its session has ended", but(w.joined(), active_bootstrap=None)),
    ("under repair, but ready or failed", but(ready(), under_repair=True)),
    ("under repair, but ready or failed", but(w.lost(), under_repair=True)),
    ("a confirmed loss, but never lost", but(ready(), is_loss_confirmed=True)),
    ("waits for join, but is failed or", waiting(deleting(w.leased()), ProgressWait.JOIN)),
    ("waits for join, but is failed or", waiting(w.lost(), ProgressWait.JOIN)),
    ("waits for endpoint, expected (None,)", waiting(new(), ProgressWait.ENDPOINT)),
    ("waits for join, expected (None,)", waiting(ready(), ProgressWait.JOIN)),
    ("waits for None, expected", but(w.leased(), progress=None)),
    ("waits for None, expected", but(w.bootstrapping(), progress=None)),
    ("waits for endpoint, expected (None, ", waiting(w.reachable(), ProgressWait.ENDPOINT)),
    ("destroyed at stage new", but(new(), destroyed_at=T0)),
    (
        "active and destroyed",
        w.lost_and_gone(intent=NodeIntent.ACTIVE, deleting_since=None, cancel_deadline=None),
    ),
    ("destroyed, but holds", but(w.destroyed(), lease=w.LEASE)),
    ("destroyed, but ambiguous", w.lost_and_gone(next_operation_sequence=2, **UNSURE)),
    ("destroyed, and an effect is due at", but(w.destroyed(), next_effect_at=T0)),
    ("destroyed, but destroyed_at is not set", but(w.destroyed(), destroyed_at=None)),
]
STAGES = [
    (new(), NodeStage.LEASE_CREATED),
    (w.creating(), NodeStage.DORMANT),
    (w.leased(), NodeStage.NEW),
    (w.reachable(), NodeStage.LEASE_CREATED),
    (w.bootstrapping(), NodeStage.SWACTOR_JOINED),
    (w.joined(), NodeStage.BOOTSTRAP_RUNNING),
    (w.joined(), NodeStage.DORMANT),
    (ready(), NodeStage.HANDED_OFF),
    (ready(), NodeStage.DESTROYED),
]
STAGES_OF_CLEANUP = [
    ("at stage handed_off, which no node keeps", ready(), NodeStage.HANDED_OFF),
    ("at stage new, which needs a node that never", w.bootstrapping(), NodeStage.NEW),
    ("running, which needs the facts", w.reachable(), NodeStage.BOOTSTRAP_RUNNING),
    ("swactor_joined, which needs a join", w.bootstrapping(), NodeStage.SWACTOR_JOINED),
    ("dormant, which needs a hand-over", w.joined(), NodeStage.DORMANT),
]
NODES = [
    *(IDENTITY + FACTS + LIFE),
    *((says, w.with_pending(node, kind)) for says, node, kind in OUT),
    *((says, w.with_pending(node, kind, adopt_only=True)) for says, node, kind in LOOKS),
    *((f"at stage {stage}, its facts say", but(node, stage=stage)) for node, stage in STAGES),
    *((says, but(deleting(node), stage=stage)) for says, node, stage in STAGES_OF_CLEANUP),
]
BROKEN_NODES = [
    *((says, lambda node=node: check_node(G0, node, 100)) for says, node in NODES),
    ("g-0: its record is of b-0", lambda: check_state(ClusterState(0, 9, {G0: new(1, BESIDE)}))),
    ("b-0: shares attempt 1 with", lambda: check_state(w.state_of(new(), new(desired=BESIDE)))),
]

HEALTHY = [
    new,
    w.creating,
    w.leased,
    w.looking_up,
    w.reachable,
    w.starting,
    w.bootstrapping,
    w.joined,
    w.handing_over,
    ready,
    w.missing,
    lambda: w.dispatched(w.missing()),
    lambda: w.answered(w.dispatched(w.missing()), w.failed()),
    lambda: deleting(w.dispatched(w.missing())),
    w.lost,
    w.cancelling,
    w.destroying,
    w.cleaned_up,
    w.destroyed,
    w.unsure_create,
    w.unsure_start,
    w.lost_and_gone,
    lambda: deleting(w.creating()),
    lambda: deleting(w.starting()),
    lambda: deleting(w.handing_over()),
    lambda: w.answered(w.cancelling(), w.AMBIGUOUS),
    lambda: w.dispatched(deleting(w.unsure_create()), at(9)),
    lambda: w.dispatched(deleting(w.unsure_start()), at(9)),
    lambda: but(w.unsure_start(), kept=(w.JOINED,)),
    lambda: but(w.lost(), restart_at=T0),  # at the end of time no wait is left
]
