"""The driver's plans when the incremental reconciler is wrong.

In production, its plan is compared with the full one after each safety tick; with invariants
checked, at each cycle.  The faults here are changes that it is not told of, and exceptions.
"""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.driver.planning import BUSY_TICKS, QUOTED_CHARS_MAX
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.trace.checksums import plan_checksum
from cluster_reconciler.decider import IncrementalReconciler
from cluster_reconciler.decider.limits import ConcurrencyLimitKey, ConcurrencyLimitKind
from cluster_reconciler.messages import DeadlineDue, SafetyTick
from tests.kits.decider.decider_words import LEASED, MEMORY, T0, group, shape
from tests.kits.driver.driver_kit import Stepped, brief, texts
from tests.kits.driver.stale_faults import STALE_FAULTS, not_told
from tests.proofs.simulation.running import Mode, run
from tests.proofs.simulation.schedule import draw

pytestmark = pytest.mark.usefixtures("quiet_log")

DIFFERS = "a defect: the plan of what changed is not that of all: "
TICK = 30.0


def production(nodes=1, *, safety_tick=TICK, limits=None):
    """A driver without checks of the invariants."""
    wanted = shape(group(count=nodes), limits=limits)
    return Stepped(wanted, safety_tick=safety_tick, check_invariants=False)


def until_its_create_waits(cluster):
    """A second cycle keeps the decision to wait for the create."""
    [create] = cluster.drive()
    cluster.trigger()
    assert cluster.drive() == []
    return create


def warnings(cluster):
    return texts(cluster, EventKind.WARNING)


def counts(cluster):
    """Compared cycles, and differences."""
    planning = cluster._driver.planning
    return planning.compared, planning.differences


def kinds(effects):
    return [kind.__name__ for _, kind in brief(effects)]


def forget_leases(patch):
    """The reconciler is not told of a node that can be reached."""
    not_told(patch.setattr, lambda _old, new: new is not None and new.record.connection is not None)


def raise_at(patch, *moments):
    """The incremental reconciler raises at these seconds after the start."""
    reconcile = IncrementalReconciler.reconcile

    def raising(self, observed, desired, now):
        if (now - T0).total_seconds() in moments:
            raise KeyError("g-0")
        return reconcile(self, observed, desired, now)

    patch.setattr(IncrementalReconciler, "reconcile", raising)


# -- in production --------------------------------------------------------------------------------


def test_a_busy_cluster_compares_at_few_ticks_and_at_the_first_one_after_it_halts(monkeypatch):
    monkeypatch.setattr("cluster_reconciler.actors.driver.planning.BUSY_CYCLES", 3)
    cluster = production(safety_tick=None)
    until_its_create_waits(cluster)

    def compared_after(cycles):
        for _ in range(cycles):
            cluster.trigger()
            cluster.drive()
        cluster._actor.tell(SafetyTick())
        cluster.drive()
        return counts(cluster)[0]

    while_busy = [compared_after(3) for _ in range(BUSY_TICKS + 1)]

    assert while_busy == [0] * (BUSY_TICKS - 1) + [1, 1]
    assert compared_after(0) == 2


def test_only_a_periodic_check_compares_the_incremental_plan_with_the_full_plan():
    cluster = production()
    cluster.leased()
    for _ in range(3):
        cluster.trigger()
        cluster.drive()
    before = counts(cluster)
    cluster.advance(3 * TICK)
    assert (before, counts(cluster), warnings(cluster)) == ((0, 0), (3, 0), [])


@pytest.mark.parametrize("what", ["reconcile", "is_overdue", "is_converged"])
def test_no_planning_cycle_scans_all_nodes_between_periodic_checks(what, monkeypatch):
    def asked(*_given):
        raise RuntimeError(f"{what} was asked of all nodes")

    monkeypatch.setattr(f"cluster_reconciler.actors.driver.planning.{what}", asked)
    cluster = production(2, safety_tick=None)
    [first, _second] = cluster.drive()
    [_start] = cluster.answer(first, LEASED)
    assert kinds(cluster.advance(130)) == ["StartBootstrap", "CreateLease"]
    cluster._world.clock.advance(timedelta(hours=1))  # These are overdue, and not judged yet.
    for _ in range(10):
        cluster.trigger()
        cluster.drive()
    assert (warnings(cluster), counts(cluster)) == ([], (0, 0))


def test_the_periodic_check_warns_once_of_an_outdated_incremental_plan_and_uses_the_full_plan():
    with pytest.MonkeyPatch.context() as patch:
        forget_leases(patch)
        cluster = production()
        assert cluster.answer(until_its_create_waits(cluster), LEASED) == []
    assert kinds(cluster.advance(TICK)) == ["StartBootstrap"]
    [told] = warnings(cluster)
    assert told.startswith(f"{DIFFERS}after 0 equal actions it is ReconcilePlan(actions=(), ")
    assert "; of all nodes it is ReconcilePlan(actions=(Dispatch(" in told
    assert len(told) < 2 * QUOTED_CHARS_MAX + 200

    # from then on every cycle looks at all nodes, and nothing is compared
    cluster.advance(10 * TICK)
    assert (warnings(cluster), counts(cluster)) == ([told], (1, 1))


def test_an_incremental_planner_exception_is_reported_once_and_the_full_plan_is_used():
    with pytest.MonkeyPatch.context() as patch:
        raise_at(patch, 0.0)
        cluster = production()
        [create] = cluster.drive()
    assert kinds([create, *cluster.answer(create, LEASED)]) == ["CreateLease", "StartBootstrap"]
    cluster.advance(TICK)
    assert warnings(cluster) == [f"{DIFFERS}it raised KeyError('g-0')"]
    assert counts(cluster) == (0, 1)


def test_incremental_and_full_plans_both_list_the_nodes_blocked_by_the_providers_concurrency_limit():
    # given three nodes and one place: a plan of its own, a compared one, and one after an exception
    cluster = production(3, limits={MEMORY: 1})
    [create] = cluster.drive()
    held = [cluster.plan.held_back]
    cluster.advance(TICK)
    held.append(cluster.plan.held_back)
    with pytest.MonkeyPatch.context() as patch:
        raise_at(patch, 2 * TICK)
        cluster.advance(TICK)
    held.append(cluster.plan.held_back)
    assert (held, counts(cluster)) == ([("g-1", "g-2")] * 3, (1, 1))

    # and the trace counts them
    planning = cluster._driver.planning
    assert plan_checksum(planning.latest, [], None, planning.waiting).held_back == 2
    cluster.answer(create, LEASED)
    assert planning.waiting == {"g-0", "g-2"}


def test_an_unready_cluster_is_not_reported_as_converged_when_the_incremental_planner_crashes():
    with pytest.MonkeyPatch.context() as patch:
        raise_at(patch, TICK)
        cluster = production()
        cluster.drive()
        cluster.advance(TICK)
    assert (counts(cluster)[1], cluster.converged) == (1, False)
    assert texts(cluster, EventKind.CONVERGED) == []


def test_status_keeps_warning_after_the_incremental_planner_has_failed():
    with pytest.MonkeyPatch.context() as patch:
        raise_at(patch, TICK)
        cluster = production()
        cluster.drive()
        before = cluster.status().warnings
        cluster.advance(TICK)
    cluster.advance(2 * TICK)
    warning = "internal error: the cluster goes on, more slowly; please report it, with the trace"
    assert (before, cluster.status().warnings) == ((), (warning,))


def test_a_node_is_retried_when_its_backoff_ends_even_if_the_planners_cached_decision_is_stale(
    monkeypatch,
):
    # given a reconciler that does not know when a backoff ends
    STALE_FAULTS["backoff"].plant(monkeypatch.setattr)
    cluster = production()
    [create] = cluster.drive()
    assert cluster.refuse(create, "sold out") == []
    assert (kinds(cluster.advance(1.0)), counts(cluster)) == (["CreateLease"], (0, 0))


# -- what else the tick compares ------------------------------------------------------------------


def test_the_periodic_full_scan_catches_a_timed_out_provider_call_that_the_incremental_planner_missed(
    monkeypatch,
):
    monkeypatch.setattr(IncrementalReconciler, "overdue", lambda *_: [])
    cluster = production(safety_tick=None)
    cluster.drive()
    cluster._world.clock.advance(timedelta(minutes=3))
    for message in (SafetyTick(), DeadlineDue()):
        cluster.tell(message)
        cluster.drive()
    assert warnings(cluster)[0] == f"{DIFFERS}overdue are []; of all nodes it is ['g-0']"
    assert cluster.node().pending is None


def test_the_periodic_scan_of_all_nodes_detects_wrongly_reported_convergence(monkeypatch):
    monkeypatch.setattr(IncrementalReconciler, "is_converged", lambda *_: True)
    cluster = production()
    cluster.drive()
    cluster.advance(TICK)
    assert warnings(cluster) == [f"{DIFFERS}converged is True; of all nodes it is False"]
    turns = (EventKind.CONVERGED, EventKind.DIVERGED)
    assert [event.kind for event in cluster.events if event.kind in turns] == [*turns]


def test_the_periodic_scan_of_all_nodes_detects_a_wrong_count_of_pending_provider_calls():
    cluster = production()
    until_its_create_waits(cluster)
    gate = ConcurrencyLimitKey(ConcurrencyLimitKind.CALLS, MEMORY)
    cluster._driver.planning._in_flight[gate] = 2
    cluster.advance(TICK)
    found = f"in flight are { {gate: 2} }; of all nodes it is { {gate: 1} }"
    assert warnings(cluster) == [DIFFERS + found]


# -- where invariants are checked -----------------------------------------------------------------


@pytest.mark.parametrize(
    ("fault", "found"),
    [
        (forget_leases, "after 0 equal actions it is "),
        (lambda patch: raise_at(patch, 0.0), r"it raised KeyError\('g-0'\)$"),
        (lambda patch: patch.setattr(IncrementalReconciler, "overdue", lambda *_: []), "overdue"),
        (
            lambda patch: patch.setattr(IncrementalReconciler, "is_converged", lambda *_: True),
            "converged is True",
        ),
    ],
    ids=["stale", "exception", "overdue", "converged"],
)
def test_a_difference_between_the_incremental_and_full_plans_raises_when_invariant_checks_are_on(
    fault, found, monkeypatch
):
    fault(monkeypatch)
    cluster = Stepped()

    def live():
        cluster.answer(until_its_create_waits(cluster), LEASED)
        cluster.advance(200)

    with pytest.raises(InvariantBroken, match=f"^{DIFFERS}{found}"):
        live()
    assert counts(cluster)[1] == 1


@pytest.mark.parametrize("plans_alone", [False, True])
def test_a_simulation_fails_at_the_first_difference_between_the_incremental_and_full_plans(
    plans_alone, monkeypatch
):
    forget_leases(monkeypatch)
    outcome = run(draw(2), Mode.SAFETY, plans_alone=plans_alone)
    assert (outcome.failure.kind, outcome.compared.differences) == ("InvariantBroken", 1)
    assert outcome.failure.text.startswith(f"{DIFFERS}after ")
