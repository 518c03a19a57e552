"""What a cache of decisions easily gets wrong: each test changes one thing and plans again."""

import heapq
import inspect

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import (
    BeginDelete,
    ExpandedShape,
    expand_shape,
    expire,
    incremental,
    is_converged,
)
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    G0,
    POLICY,
    SPEC,
    at,
    bootstrapping,
    but,
    creating,
    deleting,
    destroyed,
    lost,
    new,
    ready,
)
from tests.kits.decider.incremental_life import Life, decisions, many, named, told
from tests.kits.driver.stale_faults import STALE_FAULTS

# -- moments --------------------------------------------------------------------------------------


def test_the_planner_keeps_asking_to_be_woken_for_an_expired_deadline_until_the_timeout_is_handled():
    life = Life(*many(creating(), 2), next_attempt=3)
    second = life.nodes["g-1"]
    life.put(but(second, pending=replace(second.pending, deadline=at(500))))

    moments = [life.plan(seconds).requeue_at for seconds in (0, 119, 120, 121, 400)]
    assert life.incremental.overdue(life.state, at(400)) == [G0]
    moments += [life.plan(seconds).requeue_at for seconds in (400, 401)]
    assert moments == [at(120)] * 7

    life.put(expire(life.nodes[G0], at(401), POLICY))
    life.dispatch(life.plan(1_000), 1_000)
    assert life.plan(1_000).requeue_at == at(500)


def test_the_incremental_planner_finds_timed_out_nodes_even_before_it_has_made_a_plan():
    life = Life(creating(), next_attempt=2)

    assert life.incremental.overdue(life.state, at(119)) == []
    assert life.incremental.overdue(life.state, at(120)) == [G0]


def test_a_waiting_node_is_replanned_when_its_wait_ends():
    for node, action in (
        (but(destroyed(), restart_at=at(7)), "Restart"),
        (but(w.answered(creating(), w.failed("sold out")), next_effect_at=at(7)), "CreateLease"),
    ):
        life = Life(node, next_attempt=2)

        plans = [told(life.plan(seconds)) for seconds in (0, 6.9, 7)]

        assert plans == [[], [], [(action, G0)]]


def test_the_incremental_planner_orders_equal_deadlines_without_comparing_node_names():
    class Unordered(str):
        __slots__ = ()

        def __lt__(self, other):
            raise AssertionError("two names were compared")

        __gt__ = __le__ = __ge__ = __lt__

    life = Life(next_attempt=50)
    life.nodes = {Unordered(name): but(creating(), cancel_deadline=at(60)) for name in "abcdefgh"}
    life.desired = ExpandedShape(life.desired.shape, dict.fromkeys(life.nodes, SPEC))

    # when all are put into the heaps, taken out at their moment, and removed one by one
    plans = [life.incremental.reconcile(life.state, life.desired, at(s)) for s in (0, 60, 61)]
    for name in life.nodes:
        life.nodes[name] = ready()
        life.incremental.touch(name)
        plans.append(life.incremental.reconcile(life.state, life.desired, at(61)))

    assert [plan.requeue_at for plan in plans] == [at(120)] * 10 + [None]


# -- actions that were planned --------------------------------------------------------------------


def test_the_incremental_planner_repeats_its_plan_if_the_plan_was_not_carried_out():
    life = Life(*many(new(), 2), count=3, next_attempt=3)
    specs = {name: spec for name, spec in life.desired.nodes.items() if name != "g-1"}
    life.desired = ExpandedShape(life.desired.shape, specs)

    first = life.plan()

    assert told(first) == [("CreateLease", G0), ("BeginDelete", "g-1"), ("Insert", "g-2")]
    assert life.plan(1) == first


def test_a_cached_plan_does_not_reuse_ids_that_have_since_been_taken():
    life = Life(named(destroyed(), 1), count=2, next_attempt=5)
    insert, restart = life.plan().actions
    assert (insert.attempt, restart.new_attempt) == (5, 6)

    life.next_attempt = 90

    insert, restart = life.plan().actions
    assert (insert.attempt, restart.new_attempt) == (90, 91)


# -- shapes ---------------------------------------------------------------------------------------


def test_a_configuration_update_does_not_replan_nodes_whose_specs_are_unchanged(monkeypatch):
    life = Life(*many(creating(), 100), next_attempt=101)
    life.plan()

    life.desired = life.wanted(2, 101, life.desired)
    with decisions(monkeypatch) as decided:
        plan = life.incremental.reconcile(life.state, life.desired, at(1))

    assert (told(plan), plan.observed_generation) == ([("Insert", "g-100")], 2)
    assert decided == []


def test_the_incremental_planner_deletes_nodes_that_a_new_configuration_changes_or_removes():
    life = Life(*many(w.creating(), 2), next_attempt=3)
    life.plan()

    wanted = w.shape(w.group(count=2, command="another"), generation=2)
    life.desired = expand_shape(wanted, life.desired)
    assert told(life.plan()) == [("BeginDelete", "g-0"), ("BeginDelete", "g-1")]

    life.desired = life.wanted(3, 1, life.desired)
    assert life.plan().actions == (BeginDelete("g-1", 2),)


def test_the_incremental_planner_plans_from_scratch_when_the_whole_node_dictionary_is_replaced():
    # given two pending creates, which take both places and have a deadline
    life = Life(*many(creating(), 2), in_flight=2, next_attempt=3)
    life.plan()

    life.nodes = {node.record.logical_node_id: node for node in many(new(), 4)[2:]}
    life.desired = life.wanted(2, 4, life.desired)

    plan = life.plan()
    create, insert = "CreateLease", "Insert"
    assert told(plan) == [(insert, "g-0"), (insert, "g-1"), (create, "g-2"), (create, "g-3")]
    assert (plan.requeue_at, plan.held_back) == (None, ())

    life.nodes = {"g-2": named(creating(), 2)}
    assert told(life.plan()) == [(insert, "g-0"), (insert, "g-1"), (insert, "g-3")]

    life.nodes = {}
    assert told(life.plan()) == [(insert, f"g-{number}") for number in range(4)]


# -- converged, and overdue -----------------------------------------------------------------------


def test_incremental_and_full_convergence_checks_agree_as_nodes_change():
    life = Life(*many(ready(), 2), next_attempt=3)

    def converged(*, plan=True):
        if plan:
            life.plan()
        answer = life.incremental.is_converged(life.state, life.desired)
        assert answer == is_converged(life.state, life.desired)
        return answer

    assert converged(plan=False)
    assert converged()
    life.put(named(creating(), 1))
    assert not converged(plan=False)
    assert not converged()
    life.put(named(ready(), 1), named(ready(), 2))
    assert not converged(plan=False)
    assert not converged()
    life.remove("g-2")
    assert converged()
    life.remove("g-1")
    assert not converged()
    life.put(named(ready(), 2))
    assert not converged()
    life.nodes = {node.record.logical_node_id: node for node in many(ready(), 2)}
    assert converged()
    for other in (creating(), ready()):
        life.nodes = {node.record.logical_node_id: node for node in many(other, 2)}
        assert converged(plan=False) == other.record.ready


def test_the_planners_list_of_timed_out_nodes_is_sorted_and_omits_removed_nodes():
    life = Life(*reversed(many(creating(), 12)), next_attempt=13)
    life.plan()
    assert life.incremental.overdue(life.state, at(119.9)) == []

    life.remove("g-3")

    assert life.incremental.overdue(life.state, at(120)) == sorted(life.nodes)


@pytest.mark.parametrize(("changed", "converged"), [(0, False), (1, True)])
def test_the_incremental_planner_uses_current_node_states_to_decide_whether_the_cluster_has_converged(
    changed, converged
):
    life = Life(
        named(w.ready(), 0), named(w.creating(), 1), named(w.ready(), 2), count=2, next_attempt=4
    )
    life.plan()

    life.remove("g-2")
    life.put(named(w.ready(), changed))

    assert life.incremental.is_converged(life.state, life.desired) is converged


# -- limits ---------------------------------------------------------------------------------------


def held_back():
    """Three nodes to be created under a limit of one: the create of g-0 is pending."""
    life = Life(*many(new(), 3), in_flight=1, next_attempt=4)
    plan = life.plan()
    assert (told(plan), plan.held_back) == ([("CreateLease", G0)], ("g-1", "g-2"))
    life.dispatch(plan)
    assert life.plan().actions == ()
    return life


def test_a_node_blocked_by_the_concurrency_limit_proceeds_only_when_a_running_provider_call_ends():
    life = held_back()

    # the node is lost, but its create is still pending
    life.put(lost(life.nodes[G0]))
    assert told(life.plan()) == [("BeginDelete", G0)]

    life.put(but(life.nodes[G0], pending=None))
    assert told(life.plan()) == [("BeginDelete", G0), ("CreateLease", "g-1")]
    assert life.plan().held_back == ("g-2",)


def test_a_node_lost_while_blocked_by_the_concurrency_limit_stops_waiting_and_is_deleted():
    life = held_back()

    life.put(lost(life.nodes["g-1"]))

    plan = life.plan()
    assert (told(plan), plan.held_back) == ([("BeginDelete", "g-1")], ("g-2",))


def test_changing_the_limit_on_concurrent_provider_calls_takes_effect_in_the_next_plan():
    life = held_back()
    plans = []
    for generation, limit in enumerate((3, 2, 1), start=2):
        life.in_flight = limit
        life.desired = life.wanted(generation, 3, life.desired)
        plans.append([name for _, name in told(life.plan())])

    assert plans == [["g-1", "g-2"], ["g-1"], []]


def test_a_machine_is_destroyed_without_stopping_its_node_if_the_stop_request_was_queued_for_too_long():
    first = but(deleting(bootstrapping()), cancel_deadline=at(900))
    second = but(first, cancel_deadline=at(60), cancel_failures=1, next_operation_sequence=9)
    life = Life(named(first, 0), named(second, 1), count=0, in_flight=1, next_attempt=3)
    life.dispatch(life.plan())
    before = life.plan(59)
    assert (told(before), before.held_back) == ([], ("g-1",))

    # when the deadline passes while it waits, and then the place is free
    life.plan(60)
    life.put(but(life.nodes[G0], pending=None, next_effect_at=at(800)))

    assert told(life.plan(60)) == [("DestroyLease", "g-1")]


def test_provider_calls_that_remove_nodes_do_not_count_against_the_concurrency_limit_for_starting_nodes():
    nodes = named(new(), 0), named(deleting(bootstrapping()), 1)
    life = Life(*nodes, count=1, in_flight=1, next_attempt=3)

    assert told(life.plan()) == [("CreateLease", G0), ("CancelBootstrap", "g-1")]


# -- work -----------------------------------------------------------------------------------------


def test_an_event_among_a_thousand_nodes_replans_only_its_own_node(monkeypatch):
    # given that half of the nodes are ready, and the others wait for a moment far ahead
    waiting = but(creating(), cancel_deadline=at(9_000))
    life = Life(*many(w.ready(), 500), *many(waiting, 1_000)[500:], next_attempt=1_001)
    life.plan(1)

    node = lost(life.nodes[G0], at(2))
    plans = []
    with decisions(monkeypatch) as decided:
        for changed in ([node], [deleting(node, at(2))], []):
            life.put(*changed)
            plans.append(told(life.incremental.reconcile(life.state, life.desired, at(2))))

    assert plans == [[("BeginDelete", G0)], *[[("DestroyLease", G0)]] * 2]
    assert decided == [G0, G0, G0]


def test_only_the_overdue_node_among_a_thousand_is_replanned(monkeypatch):
    life = Life(*many(creating(), 1_000), next_attempt=1_001)
    life.put(but(life.nodes[G0], pending=replace(life.nodes[G0].pending, deadline=at(60))))
    life.plan()

    with decisions(monkeypatch) as decided:
        found = [life.incremental.overdue(life.state, at(seconds)) for seconds in (59.9, 60)]
        life.incremental.reconcile(life.state, life.desired, at(60))

    assert (found, decided) == ([[], [G0]], [G0])


def test_stale_entries_are_purged_from_the_deadline_heap(monkeypatch):
    # given ten waiting nodes, of which one changes again and again, with a later deadline each time
    life = Life(*many(creating(), 10), next_attempt=11)
    most, cleared, longest = 2 * 10 + incremental.HEAP_SLACK, [], 0
    monkeypatch.setattr(heapq, "heapify", lambda entries: cleared.append(len(entries)))
    for second in range(1_000):
        life.put(but(creating(), pending=replace(creating().pending, deadline=at(60_000 + second))))
        life.incremental.reconcile(life.state, life.desired, at(second / 100))
        longest = max(longest, len(life.incremental._alarms._entries))

    # then it is cleared out only when it is full, and the other nodes still wait
    assert longest == most
    assert cleared == [9] * (1_000 // (most - 9))
    assert life.plan(100).requeue_at == at(120)


def test_the_queue_of_nodes_blocked_by_the_concurrency_limit_stays_small_despite_many_node_updates():
    life = Life(*many(new(), 2), in_flight=1, next_attempt=3)
    life.dispatch(life.plan())
    for count in range(200):
        life.put(w.with_failures(life.nodes["g-1"], count))
        assert life.incremental.reconcile(life.state, life.desired, at(1)).actions == ()

    queues = life.incremental._queues.values()
    assert max(len(queue._entries) for queue in queues) <= 2 * 2 + incremental.HEAP_SLACK
    assert life.plan(1).held_back == ("g-1",)


# -- planted faults -------------------------------------------------------------------------------


def run_the_tests_above():
    for name, test in globals().items():
        if name.startswith("test_") and not inspect.signature(test).parameters:
            test()


# Only the driver can fail to report a join.
@pytest.mark.parametrize("fault", sorted(STALE_FAULTS.keys() - {"untold join"}))
def test_each_caching_bug_planted_in_the_incremental_planner_makes_one_of_its_tests_fail(
    fault, monkeypatch
):
    STALE_FAULTS[fault].plant(monkeypatch.setattr)

    with pytest.raises(Exception) as caught:
        run_the_tests_above()

    assert not isinstance(caught.value, AttributeError | ImportError), "the fault does not fit"
