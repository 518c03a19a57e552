"""One plan for the whole cluster: order, attempt ids, deadlines and limits."""

import msgspec
import pytest
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler import decider
from cluster_reconciler.decider import (
    ATTEMPT_ID_MAX,
    BeginDelete,
    ClusterState,
    Dispatch,
    Insert,
    Reap,
    ReconcilePlan,
    Restart,
    expand_shape,
    reconcile,
)
from cluster_reconciler.messages import OperationId
from tests.kits.decider import decider_words as w
from tests.kits.decider.decider_words import (
    T0,
    at,
    creating,
    group,
    leased,
    new,
    ready,
    shape,
    state_of,
)


def named(node, spec, attempt):
    """The node as another attempt of another spec."""
    pending = node.pending
    if pending is not None:
        pending = replace(pending, id=OperationId(attempt, pending.id.sequence))
    names = {"logical_node_id": spec.logical_node_id, "desired": spec}
    return w.but(node, attempt=attempt, pending=pending, **names)


def plan_for(*nodes, now=0, generation=1, limit=None):
    """The shape's nodes are these, in order of id."""
    limits = {"memory": limit} if limit else None
    wanted = shape(group(count=len(nodes)), generation=generation, limits=limits)
    specs = sorted(wanted.expand().items())
    state = state_of(
        *(
            named(node, spec, attempt)
            for attempt, (node, (_, spec)) in enumerate(zip(nodes, specs, strict=False), start=1)
        ),
        next_attempt=1000,
    )
    return reconcile(state, wanted, at(now))


def acting(plan):
    """Which nodes start an effect, and which must wait."""
    return [a.node for a in plan.actions if isinstance(a, Dispatch)], list(plan.held_back)


# -- order, attempt ids, deadlines ----------------------------------------------------------------


def test_reconcile_assigns_attempt_ids_in_node_order_and_does_not_mutate_its_inputs():
    desired, state = shape(group("z"), group("a", 12)), ClusterState()
    before = msgspec.json.encode((state, desired))

    plan = reconcile(state, desired, T0)

    order = [*(f"a-{n}" for n in (0, 1, 10, 11, 2, 3, 4, 5, 6, 7, 8, 9)), "z-0"]
    specs = desired.expand()
    assert plan.actions == tuple(Insert(n, specs[name]) for n, name in enumerate(order, start=1))
    assert msgspec.json.encode((state, desired)) == before
    assert reconcile(state, expand_shape(desired), T0) == plan


def test_all_public_structs_in_the_decider_package_are_immutable():
    structs = [v for v in vars(decider).values() if isinstance(v, type) and issubclass(v, Struct)]

    assert [struct for struct in structs if not struct.__struct_config__.frozen] == []


def test_the_planner_gives_consecutive_attempt_numbers_to_the_nodes_that_it_adds_or_restarts():
    # given b-0 destroyed and desired, c-0 destroyed and not desired, a-0 and d-0 missing
    desired = shape(group("a"), group("b"), group("d"))
    specs = desired.expand()
    b_0 = named(w.destroyed(), specs["b-0"], 3)
    c_0 = named(w.destroyed(), replace(w.SPEC, logical_node_id="c-0"), 4)

    plan = reconcile(state_of(b_0, c_0, next_attempt=7), desired, T0)

    assert plan.actions == (
        Insert(7, specs["a-0"]),
        Restart("b-0", 3, 8, specs["b-0"]),
        Reap("c-0", 4),
        Insert(9, specs["d-0"]),
    )


def test_the_planner_stops_adding_nodes_but_still_deletes_them_when_it_runs_out_of_ids():
    # given one id left, two nodes to insert and one to delete
    desired = shape(group("a", 2))
    other = named(ready(), replace(w.SPEC, logical_node_id="x-0"), 1)
    state = state_of(other, next_attempt=ATTEMPT_ID_MAX - 1)

    plan = reconcile(state, desired, T0)

    insert = Insert(ATTEMPT_ID_MAX - 1, desired.expand()["a-0"])
    assert plan.actions == (insert, BeginDelete("x-0", 1))
    assert plan.allocator_exhausted
    assert not reconcile(state, shape(), T0).allocator_exhausted


def test_the_next_planning_cycle_is_scheduled_for_the_earliest_node_deadline_if_there_is_one():
    backing_off = w.answered(creating(), w.failed())

    assert plan_for(creating(), backing_off, w.bootstrapping(), ready()).requeue_at == at(1)
    assert plan_for(ready(), ready(), generation=9) == ReconcilePlan((), 9)


def test_the_plan_does_not_depend_on_the_order_of_nodes_in_the_state():
    desired = expand_shape(shape(group(count=5), limits={"memory": 2}))
    nodes = (new(), leased(), w.bootstrapping(), w.joined(), new())
    specs = enumerate(desired.nodes.values())
    state = state_of(*(named(nodes[n], spec, n + 1) for n, spec in specs))
    turned = replace(state, nodes=dict(reversed(state.nodes.items())))

    assert reconcile(turned, desired, T0) == reconcile(state, desired, T0)


def test_planning_skips_ready_nodes_but_still_acts_on_new_and_missing_nodes():
    # given nodes whose specs are the very objects of the shape
    desired = expand_shape(shape(group(count=6)))
    nodes = (ready(), ready(), creating(), new())
    state = state_of(*(named(n, desired.nodes[f"g-{i}"], i + 1) for i, n in enumerate(nodes)))

    plan = reconcile(state, desired, T0)

    assert [action.node for action in plan.actions] == ["g-3", "g-4", "g-5"]
    assert plan.requeue_at == creating().pending.deadline


def test_scaling_down_deletes_only_the_surplus_nodes():
    specs = shape(group(count=3)).expand().values()
    state = state_of(*(named(ready(), spec, n) for n, spec in enumerate(specs, start=1)))

    plan = reconcile(state, shape(group(), generation=2), T0)

    assert plan.actions == (BeginDelete("g-1", 2), BeginDelete("g-2", 3))


# -- limits ---------------------------------------------------------------------------------------


LEASED, RUNNING = w.deleting(leased()), w.deleting(w.bootstrapping())
UNSURE = w.answered(w.deleting(creating()), w.AMBIGUOUS)
LOOKING = w.dispatched(UNSURE, at(1), None)


@pytest.mark.parametrize(
    ("limit", "nodes", "act", "wait"),
    [
        (2, [creating(), new(), leased(), new(), new()], [1], [2, 3, 4]),
        (1, [ready(), new(), creating()], [], [1]),
        # releasing has as many places of its own, and a search during cleanup counts there
        (2, [creating(), creating(), LEASED, RUNNING, LEASED], [2, 4], [3]),
        (1, [creating(), UNSURE, ready()], [1], []),
        (1, [creating(), LOOKING, LEASED], [], [2]),
        # a hand-over needs no place
        (1, [w.handing_over(), w.joined(), w.joined(), new()], [1, 2, 3], []),
        (1, [w.deleting(creating()), new()], [], [1]),
        # more are pending than the limit allows now
        *((1, [creating()] * 3 + [new()] * n, [], range(3, 3 + n)) for n in (1, 2, 3, 4)),
        *(
            (1, [pending, wants], [], [1])
            for pending in (creating(), w.looking_up(), w.starting())
            for wants in (new(), leased(), w.reachable())
        ),
    ],
)
def test_nodes_wait_their_turn_when_the_limit_on_concurrent_provider_calls_is_reached(
    limit, nodes, act, wait
):
    plan = plan_for(*nodes, now=1, limit=limit)

    assert acting(plan) == ([f"g-{n}" for n in act], [f"g-{n}" for n in wait])


def test_at_most_64_calls_to_a_provider_run_at_once_by_default():
    plan = plan_for(*[new()] * 70)

    assert (len(plan.actions), len(plan.held_back)) == (64, 6)


def test_destroying_a_machine_after_a_provider_change_counts_against_the_old_providers_call_limit():
    # given two attempts at provider `old`, whose nodes are to move to `new`
    was = shape(group(count=2, provider="old")).expand()
    wanted = shape(group(count=3, provider="new"), limits={"old": 1, "new": 1}, generation=2)
    going = [named(LEASED, spec, number) for number, spec in enumerate(was.values(), start=1)]
    state = state_of(*going, named(new(), wanted.expand()["g-2"], 3))

    assert acting(reconcile(state, wanted, T0)) == (["g-0", "g-2"], ["g-1"])


def test_under_a_concurrency_limit_nodes_with_the_fewest_failures_and_provider_calls_go_first():
    nodes = [w.with_failures(new(), 2), leased(), new(), w.with_failures(new(), 1)]
    order = []
    for _ in range(4):
        [node_id], _ = acting(plan_for(*nodes, limit=1))
        order.append(node_id)
        nodes[int(node_id[2:])] = ready()

    assert order == ["g-2", "g-1", "g-3", "g-0"]


@pytest.mark.parametrize("hung", [64, 128])
def test_a_node_gets_its_turn_to_request_a_machine_even_if_all_other_requests_keep_timing_out(
    hung,
):
    # given creates that hang and expire for every node but the last one in order of ids
    desired = expand_shape(shape(group(count=hung + 1)))
    last = max(desired.nodes)
    nodes = {name: named(new(), spec, 1) for name, spec in desired.nodes.items()}
    rounds = 0
    while nodes[last].pending is None:
        rounds += 1
        now = at(rounds * 1000)
        for name in acting(reconcile(ClusterState(0, 1000, nodes), desired, now))[0]:
            nodes[name] = w.dispatched(nodes[name], now, desired.nodes[name])
            if name != last:
                nodes[name] = w.answered(nodes[name], w.AMBIGUOUS, now)
        assert rounds < 10

    assert rounds == -(-(hung + 1) // 64)  # after each of the others had one turn
