"""The policies and the other rules that return a `Revision`, called without a driver."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import T0, group, shape
from cluster_reconciler.decider import Life, expand_shape
from cluster_reconciler.decider.account import Bill
from cluster_reconciler.decider.consequences import account_for_machine_use
from cluster_reconciler.decider.inheritance import Inherited, InheritedNode, inherited_state
from cluster_reconciler.decider.notices import HostLeft, MatrixAbandoned
from cluster_reconciler.decider.policies import Policies, PolicySteps, matrices
from cluster_reconciler.decider.revision import UNCHANGED
from cluster_reconciler.messages import ShapeError, ShapeRefused
from cluster_reconciler.messages.matrix import normalize_rows
from tests.kits.decider.fleet import Fleet
from tests.kits.decider.lives_kit import World, job
from tests.kits.decider.situations import empty, revised, situation_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

ROWS = normalize_rows([{"x": 1}, {"x": 2}])


def trials(name="g", **keys):
    return job(name, count=0, open_matrix=True, parallel=1, **keys)


def test_plain_services_need_no_policy_and_the_last_job_leaves_them_in_force():
    services = situation_of(World(group(count=3)))
    policies = Policies()
    assert policies.steps_for_cycle(services.desired) == PolicySteps()

    policies.steps_for_cycle(expand_shape(shape(job())))
    steps = policies.steps_for_cycle(services.desired)

    rules = (*steps.before_plan, *steps.after_plan, *steps.when_idle)
    assert rules and all(rule(services) is UNCHANGED for rule in rules)


def test_open_matrices_close_when_their_clients_have_been_silent_and_the_next_sets_the_timer():
    minute = timedelta(minutes=1)
    timeouts = {"a": minute, "b": minute, "c": 3 * minute}
    groups = (trials(name, idle_timeout=span, reuse=True) for name, span in timeouts.items())
    situation = empty(shape(*groups))
    policy = matrices.MatrixPolicy()
    assert policy.close_abandoned(situation).wake_at == T0 + minute

    revision = policy.close_abandoned(situation._replace(now=T0 + minute))

    assert revision.offer.desired.open == ("c",)
    assert [*revision.offer.notices] == [MatrixAbandoned("a"), MatrixAbandoned("b")]
    assert revision.wake_at == T0 + 3 * minute


def test_a_cluster_that_shuts_down_takes_no_rows():
    situation = empty(shape(trials()), is_draining=True)

    with pytest.raises(ShapeRefused, match="it accepts no more matrix rows"):
        matrices.MatrixPolicy().add_rows(situation, "g", ROWS)


def test_rows_beyond_the_largest_run_are_refused(monkeypatch):
    monkeypatch.setattr(matrices, "NODES_MAX", 1)

    with pytest.raises(ShapeError, match="a run has at most 1 nodes"):
        matrices.MatrixPolicy().add_rows(empty(shape(trials())), "g", ROWS)


def test_a_job_that_has_not_used_its_machine_leaves_a_host_that_has_turned_out_to_be_bad():
    # given jobs that fail on host a, and one that got its machine there and has not begun
    world = Fleet(job(count=9, restart_on="new-machine"), fails=lambda _index, host: host == "a")
    on_a = world.node("g-0")
    record = replace(on_a.record, logical_node_id="g-8", desired=world.wanted.nodes["g-8"])
    unused = replace(on_a, record=record, life=Life())
    world.work()
    situation = situation_of(world).with_nodes([unused])

    revision = Policies().hosts.avoid_failing_hosts(situation)

    [change] = revision.nodes
    assert change.node == replace(unused, life=Life(leaves=True))
    assert change.notice == HostLeft(Life(), Life(leaves=True), "a")


def test_a_pools_machines_avoid_a_host_only_once_its_tasks_have_failed_there():
    tasks = job(count=9, reuse=True, parallel=3, setup="prepare")
    world = Fleet(tasks, fails=lambda _index, host: host == "a")
    machine = world.node("g.pool-0")
    hosts = world.cluster._driver.policies.hosts
    assert hosts.hosts_to_avoid(machine, world.cluster.state) == frozenset()

    world.work()

    assert hosts.hosts_to_avoid(machine, world.cluster.state) == {"a"}


def test_a_tasks_arrival_ends_its_machines_series_of_unusable_rentals():
    world = World(job(count=2, reuse=True, parallel=1, setup="prepare"))
    world.exit("g.pool-0")
    task = world.node("g-0")
    situation = situation_of(world).with_nodes([replace(world.node("g.pool-0"), failed_rentals=2)])

    revision = account_for_machine_use(situation, replace(task, life=Life()), task)

    assert revised(revision)["g.pool-0"].failed_rentals == 0


@pytest.mark.parametrize(
    ("fields", "spent", "doubt", "rate"),
    [
        ({}, 6.0, 0.0, 2.0),
        ({"lasts": timedelta(hours=1), "stopped_price": 0.5}, 3.0, 3.0, 2.0),
        ({"lasts": timedelta(hours=1), "costs_nothing": True}, 2.0, 0.0, 0.0),
    ],
    ids=["it has run on", "it may have stopped", "it seems to be gone"],
)
def test_a_takeover_bills_a_machine_for_the_hours_without_a_reconciler(fields, spent, doubt, rate):
    situation = empty(shape(), now=T0 + timedelta(hours=3))
    stored = Bill(price=2.0, rate=2.0, since=T0, is_certain=True)
    earlier = InheritedNode(1, situation.desired.nodes["g-0"], bill=stored, **fields)

    state = inherited_state(situation, Inherited((earlier,)))

    bill = state.nodes["g-0"].bill
    assert (state.account.spent(situation.now), bill.doubt, bill.rate) == (spent, doubt, rate)
    assert situation.state.nodes == {}
