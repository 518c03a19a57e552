"""Steps from one record to the next that break an invariant."""

from msgspec.structs import replace

from cluster_reconciler import messages as m
from cluster_reconciler.decider import (
    ClusterState,
    ProgressDeadline,
    ProgressWait,
    check_change,
    check_step,
)
from cluster_reconciler.decider.allowances import join_deadline
from cluster_reconciler.decider.state import Absence
from tests.kits.decider import decider_words as w
from tests.kits.decider.broken.nodes import CREATE, LOOK_UP
from tests.kits.decider.decider_words import (
    answered,
    at,
    but,
    deleting,
    dispatched,
    fold,
    new,
    ready,
)

JOIN = m.SwactorFacts("s", w.T0)
SETTLED = {"ambiguous_operation": None, "ambiguous_since": None}
LOOKING_FOR_CREATE = dispatched(deleting(w.unsure_create()), at(9))
LOOKING_UP = deleting(w.looking_up())
ENDED = fold(deleting(w.bootstrapping()), w.CLOSED)
OVERTAKEN = fold(w.handing_over(), w.CLOSED)  # ready, but its hand-over is still pending


def unsure(sequence):
    return {"ambiguous_operation": m.OperationId(1, sequence), "ambiguous_since": w.T0}


def told(node, **facts):
    """The node with other facts of its session."""
    return but(node, bootstrap=replace(node.record.bootstrap, **facts))


def after_restart(seconds=100, **facts):
    """The attempt that follows `lost_and_gone`."""
    error = {"last_error": "gone", "last_error_attempt": 1}
    return but(w.with_failures(new(100), 1), started_at=at(seconds), **error, **facts)


LIVES = [
    ("there is no node before or after", None, None),
    ("attempt 99 was not taken from 100 up to 101", None, new(99)),
    ("attempt 101 was not taken from 100 up to 101", w.destroyed(), new(101)),
    ("a new attempt has old values: intent deleting", None, deleting(new(100))),
    ("a new attempt has old values: record", None, but(new(100), lease=w.LEASE)),
    ("a new attempt has old values: retry", None, w.with_failures(new(100), 1)),
    ("reaped before destroyed", w.cleaned_up(), None),
    ("restarted before destroyed", w.cleaned_up(), new(100)),
    ("a restart changed the failure count from 1 to 0", w.lost_and_gone(), new(100)),
    ("old values: active_bootstrap 41", w.lost_and_gone(), after_restart(active_bootstrap=41)),
    ("next_operation_sequence 5", w.lost_and_gone(), after_restart(next_operation_sequence=5)),
    ("restarted, but started_at is not set", w.destroyed(), but(new(100), started_at=None)),
    (
        "restarted at 2026-01-01 00:00:00+00:00, not due before 2026-01-01 00:00:01",
        w.lost_and_gone(),
        after_restart(0),
    ),
    ("changed after it was destroyed: record", w.destroyed(), {"destroyed_at": at(9)}),
    ("deleting was undone", deleting(new()), new()),
    ("more: pending None", w.creating(), but(deleting(w.creating()), pending=None)),
    ("BeginDelete changed more: record", w.leased(), but(deleting(w.leased()), lease=None)),
    ("more: active_bootstrap", w.joined(), but(deleting(w.joined()), active_bootstrap=None)),
    ("more: retry", w.unsure_create(), but(deleting(w.unsure_create()), next_effect_at=None)),
    ("marked destroyed, but it held", w.destroying(), w.destroyed()),
    (
        "marked destroyed, but it held (None, None, None, OperationId(attempt=1, sequence=1))",
        deleting(w.unsure_create()),
        w.destroyed(deleting(w.unsure_create())),
    ),
    ("MarkDestroyed changed more", w.cleaned_up(), but(w.destroyed(), next_operation_sequence=9)),
]
RECORDED = [
    ("op(1,2) recorded, pending is", w.creating(), w.with_pending(w.creating(), CREATE)),
    ("recorded, pending is", w.creating(), w.with_pending(new(), CREATE, adopt_only=True)),
    ("op(1,2) is not the next operation op(1,1)", new(), w.starting()),
    ("lookup_endpoint recorded, but nothing", ready(), w.with_pending(ready(), LOOK_UP)),
    ("create_lease recorded, but nothing", w.lost(new()), w.with_pending(w.lost(new()), CREATE)),
    (
        "lookup_endpoint recorded while deleting",
        deleting(w.leased()),
        w.with_pending(deleting(w.leased()), LOOK_UP),
    ),
    (
        "create_lease recorded while deleting",
        deleting(w.unsure_create()),
        w.with_pending(deleting(w.unsure_create()), CREATE),
    ),
    (
        "recording changed more: progress",
        w.unsure_start(),
        but(
            dispatched(w.unsure_start(), at(9)),
            progress=join_deadline(w.unsure_start(), at(9), w.POLICY),
        ),
    ),
    ("a start without a join deadline", w.reachable(), but(w.starting(), progress=None)),
    (
        "recording changed more: progress",
        w.reachable(),
        but(w.starting(), progress=ProgressDeadline(ProgressWait.ENDPOINT, at(600))),
    ),
    ("recording changed more: record", new(), but(w.creating(), stage=m.NodeStage.NEW)),
    ("recording changed more: retry", new(), w.with_failures(w.creating(), 1)),
]
FIXED = [
    (new(), {"desired": w.OTHER_SPEC}),
    (new(), {"logical_node_id": "g-1"}),
    (new(), {"run_id": 8}),
    (new(), {"group_id": "h"}),
    (new(), {"role": "helper"}),
    (deleting(new()), {"started_at": at(1)}),
    (deleting(new()), {"deleting_since": at(1)}),
    (deleting(new()), {"cancel_deadline": at(999)}),
    (w.leased(), {"next_operation_sequence": 1}),
]
FACTS = [
    (
        "failed or deleting, and moved from lease_requested to lease_created",
        deleting(w.creating()),
        but(
            answered(deleting(w.creating()), m.LeaseCreated(w.LEASE)),
            stage=m.NodeStage.LEASE_CREATED,
        ),
    ),
    ("failed or deleting, and moved from failed", w.lost(), w.reachable()),
    ("stdout back", told(w.bootstrapping(), last_stdout_seq=1), w.bootstrapping()),
    ("stderr back", told(w.bootstrapping(), last_stderr_seq=1), w.bootstrapping()),
    ("back from dormant to", ready(), {"stage": m.NodeStage.SWACTOR_JOINED, "ready": False}),
    ("a lease came with the answer of None", but(w.creating(), pending=None), w.leased()),
    (
        "the lease went with the answer of cancel_bootstrap",
        w.cancelling(),
        but(answered(w.cancelling(), m.BootstrapCancelled()), lease=None, connection=None),
    ),
    ("its lease changed to", w.leased(), {"lease": replace(w.LEASE, lease_id="lease-2")}),
    ("its endpoint changed", w.reachable(), {"connection": m.LocalEndpoint("elsewhere")}),
    (
        "an endpoint came with the answer of None",
        w.leased(),
        {"connection": w.ENDPOINT, "stage": m.NodeStage.ENDPOINT_KNOWN},
    ),
    ("a listing changed more: record", ready(), but(w.missing(), ready=False)),
    ("its machine was found by the answer of None", w.missing(), {"missing": None}),
    (
        "missing for",
        dispatched(w.missing()),
        {"pending": None, "missing": Absence("again", at(9))},
    ),
    ("a session came with the answer of", but(w.starting(), pending=None), w.bootstrapping()),
    ("its session were forgotten", deleting(w.bootstrapping()), {"bootstrap": None}),
    ("a second session, 42", w.bootstrapping(), told(w.bootstrapping(), session_id=42)),
    (
        "stage went back",
        told(w.bootstrapping(), furthest_stage=m.BootstrapStage.BOOT_CHECKING),
        w.bootstrapping(),
    ),
    (
        "stdout back",
        told(w.bootstrapping(), last_stdout_seq=5),
        told(w.joined(), last_stdout_seq=4),
    ),
    (
        "took in a report after it had failed",
        w.lost(w.bootstrapping()),
        told(w.lost(w.bootstrapping()), last_stdout_seq=4),
    ),
    (
        "session 41 came back",
        ENDED,
        told(deleting(w.bootstrapping()), furthest_stage=m.BootstrapStage.CLOSED),
    ),
    ("dropped at created", w.cancelling(), {"active_bootstrap": None, "pending": None}),
    ("a join was forgotten", deleting(w.joined()), {"swactor": None}),
    ("joined a second time", w.joined(), {"swactor": m.SwactorFacts("other", w.T0)}),
    ("joined without a session", ENDED, {"swactor": JOIN}),
    ("joined after it had failed", w.lost(w.bootstrapping()), {"swactor": JOIN}),
    (
        "ready without a session that could end",
        but(ready(), ready_at=None, record=but(w.joined(), bootstrap=m.BootstrapFacts(41)).record),
        told(ready(), last_stage=m.BootstrapStage.CONVERGED),
    ),
    (
        "ready without a session that could end",
        but(w.joined(), active_bootstrap=None, next_operation_sequence=4),
        ready(),
    ),
    (
        "failures_before_ready is 3, expected 0",
        w.handing_over(),
        but(ready(), failures_before_ready=3),
    ),
    ("not ready any more, but neither", ready(), {"ready": False}),
    ("ready since (datetime", ready(), {"ready_at": at(9)}),
    ("ready since (None, 2), was (None, 0)", new(), {"failures_before_ready": 2}),
]
FAILURES = [
    ("op(1,1) is ambiguous, answered was None", but(w.creating(), pending=None), unsure(1)),
    ("op(1,1) is ambiguous, answered was P", w.starting(), {"pending": None, **unsure(1)}),
    ("op(1,2) is ambiguous, answered was P", w.looking_up(), {"pending": None, **unsure(2)}),
    (
        "the ambiguity moved from op(1,1) to op(1,2)",
        dispatched(w.unsure_create(), at(9)),
        but(answered(dispatched(w.unsure_create(), at(9)), w.AMBIGUOUS), **unsure(2)),
    ),
    ("op(1,1) was settled by the answer of None", w.unsure_create(), SETTLED),
    ("failed twice", w.lost(), {"failed_reason": "again"}),
    ("failed twice", deleting(w.lost()), {"restart_at": at(99)}),
    ("failed while deleting", deleting(w.leased()), {"failed_at": w.T0, "failed_reason": "late"}),
    ("failed, and counts 2 after 0", w.leased(), w.with_failures(w.lost(w.leased()), 2)),
    ("failed, and counts 1 after 4", w.with_failures(w.leased(), 4), w.lost(w.leased())),
    ("counts 0 failures after 4", w.with_failures(w.creating(), 4), w.leased()),
    ("counts a failure without a result", new(), {"consecutive_failures": 1}),
    ("counts 2 failures after 0", OVERTAKEN, {"pending": None, "consecutive_failures": 2}),
    (
        "counts a failure of lookup_endpoint",
        but(LOOKING_UP, **unsure(1)),
        {"pending": None, "consecutive_failures": 1},
    ),
    (
        "counts a failure of lookup_endpoint",
        LOOKING_UP,
        w.with_failures(answered(LOOKING_UP, w.failed()), 1),
    ),
    (
        "counts a failure of create_lease",
        deleting(w.creating()),
        w.with_failures(answered(deleting(w.creating()), w.failed()), 1),
    ),
    ("an observation has begun its repair", new(), {"under_repair": True}),
    ("its repair has ended with", but(new(), under_repair=True), {"under_repair": False}),
    ("next_effect_at changed without a result", new(), {"next_effect_at": at(9)}),
    ("next_effect_at changed without a result", w.unsure_create(), {"next_effect_at": None}),
    ("a failed cancel without its result", deleting(w.bootstrapping()), {"cancel_failures": 1}),
    (
        "a failed cancel without its result",
        w.destroying(),
        but(answered(w.destroying(), w.failed()), cancel_failures=1),
    ),
    (
        "counts 2 failed cancels at once",
        w.cancelling(),
        but(answered(w.cancelling(), w.failed()), cancel_failures=2),
    ),
    ("lookup_endpoint would be asked again at once", w.looking_up(), {"pending": None}),
    ("lookup_endpoint would be asked again", dispatched(w.missing()), {"pending": None}),
    ("cancel_bootstrap would be asked again", w.cancelling(), {"pending": None}),
    ("destroy_lease would be asked again", w.destroying(), {"pending": None}),
    (
        "create_lease would be asked again at once",
        LOOKING_FOR_CREATE,
        {"pending": None, "next_effect_at": None},
    ),
]


def changing(old, new_value):
    """The check of that change; attempt 100 is the one that it may take."""
    after = but(old, **new_value) if isinstance(new_value, dict) else new_value
    return lambda: check_change(w.G0, old, after, next_before=100, next_after=101)


BROKEN_STEPS = [
    (
        "the attempt allocator went back from 9 to 8",
        lambda: check_step(w.state_of(next_attempt=9), w.state_of(next_attempt=8)),
    ),
    ("observed_generation went back", lambda: check_step(ClusterState(2), ClusterState(1))),
    (
        "g-0: attempt 100 was not taken from 100 up to 100",
        lambda: check_step(w.state_of(), w.state_of(new(100))),
    ),
    (
        "g-0: attempt 99 was not taken from 100 up to 101",
        lambda: check_step(w.state_of(), w.state_of(new(99), next_attempt=101)),
    ),
    ("g-0: reaped before", lambda: check_step(w.state_of(w.leased()), w.state_of())),
    *((says, changing(*ends)) for says, *ends in LIVES + RECORDED + FACTS + FAILURES),
    *(("an observation changed fixed values", changing(*ends)) for ends in FIXED),
]
