"""The mailbox log names the cause for which each node waits."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import Budget, ClusterShape, Group
from cluster_reconciler import messages as msg
from cluster_reconciler.actors.testing.words import NO_JITTER, group
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from tests.kits.decider.broken.budget import Rented
from tests.kits.decider.lives_kit import World, gang, job, service
from tests.kits.decider.several_providers import Several, entry, sweep
from tests.kits.mailbox_log import mailbox_log

HEAD = {"HEAD": "address:head-0"}


@pytest.fixture
def log():
    with mailbox_log() as log:
        yield log


def world_of(*groups, price=0.0, budget=None, in_flight=64, **options):
    """A world that has not begun, so that the test can still script its provider."""
    shape = ClusterShape(
        groups=[Group(name, command="run", provider="memory", **keys) for name, keys in groups],
        budget=budget,
        limits={"memory": msg.ProviderLimits(in_flight)},
    )
    return SteppingWorld(
        shape,
        retry=NO_JITTER,
        providers=lambda now: [MemoryProvider(now=now, price_per_hour=price)],
        **options,
    )


def story_of_waits(world, node):
    return [line.split(None, 1)[1] for line in world.cluster.story(node) if "  waits for" in line]


def reasons_for_deletions(log):
    actions = (action for record in log.records for action in record.actions)
    return {action.node: action.detail for action in actions if action.kind == "BeginDelete"}


def test_each_step_of_a_start_and_a_stop_is_logged_once_however_often_it_is_tried(log):
    world = world_of(("g", {}))
    world.provider.endpoint_delay = timedelta(minutes=1)
    world.provider.script.create("g-0").refuse("sold out", times=3)
    world.provider.script.destroy("g-0").refuse("busy", times=3)

    world.run(600)
    world.cluster.drain()

    assert log.causes("g-0") == ["machine", "address", "start", None, "destroy", None]
    assert story_of_waits(world, "g-0") == []


def test_a_wait_for_the_hourly_budget_is_reported_once_although_the_price_is_asked_again(log):
    world = world_of(("g", {"count": 3}), price=0.5, budget=Budget(per_hour=1))

    world.run(3600)

    assert log.causes("g-2") == ["machine", "budget_per_hour"]
    assert sum(r.node == "g-2" and "CreateDeferred" in r.outcome for r in log.records) > 2


def test_the_story_keeps_a_past_wait_while_the_log_is_off():
    world = world_of(("g", {"count": 3}), price=0.5, budget=Budget(per_hour=1))
    world.run(3600)

    world.cluster.remove_nodes("g-0")
    world.run(60)

    assert "g-2" in world.ready
    assert story_of_waits(world, "g-2") == [
        "waits for money, because its machine would exceed budget.per_hour"
    ]


def test_a_node_that_could_be_paid_for_waits_for_in_flight_until_the_money_runs_out(log):
    world = world_of(("g", {"count": 4}), price=0.5, budget=Budget(per_hour=1), in_flight=1)

    world.run(10)

    assert "budget_per_hour" not in log.causes("g-1")
    assert "in_flight" in log.causes("g-1")
    assert log.last_wait("g-2") == log.last_wait("g-3") == "budget_per_hour"


def test_a_node_that_leaves_the_queue_for_calls_no_longer_waits_for_in_flight(log):
    world = world_of(("g", {"count": 2}), in_flight=1)
    world.slow(world.provider.script.create("g-0"), 10)
    world.slow(world.provider.script.create("g-1"), 10)

    world.run(15)

    assert log.causes("g-1") == ["in_flight", "machine"]
    world.close()


def test_a_service_waits_for_report_ready_until_the_host_program_admits_it(log):
    world = world_of(("g", {}), membership="host")
    world.run(60)
    assert log.lines[-1].endswith(
        "g-0 attempt 1 on memory: waits for the host program to call report_ready"
    )

    session = world.node("g-0").active_bootstrap
    world.cluster.observe("g-0", 1, msg.BootstrapObserved(session, "swactor_starting", 5))
    world.settle()
    assert not world.cluster.report_ready("g-7", 1)
    world.cluster.report_ready("g-0", 1)
    world.settle()

    assert log.causes("g-0") == ["machine", "start", "report_ready", "start", None]


def test_a_node_that_does_not_join_waits_to_be_ready_and_then_for_its_restart(log):
    world = world_of(("g", {}))
    world.provider.auto_join = False

    world.run(NO_JITTER.join_timeout)

    assert log.causes("g-0") == ["machine", "start", "ready", "stop", "destroy", "restart"]


def test_a_ready_node_whose_machine_is_missing_waits_for_the_check(log):
    world = World(group("g", 1))

    world.cluster.observe("g-0", 1, msg.NodeMissing("not listed"))
    world.settle()

    assert log.causes("g-0")[-2:] == ["machine_check", None]


def test_a_lost_node_waits_while_others_are_repaired(log):
    world = World(group("g", 3))

    world.lose("g-0")
    world.lose("g-1")
    world.settle()

    assert (log.last_wait("g-0"), log.last_wait("g-1")) == ("restart", "repair_share")


def test_an_outdated_replica_waits_for_its_turn_in_a_rolling_update(log):
    world = World(service(count=2, max_unavailable=1))

    world.change(service(count=2, command="new", max_unavailable=1))

    assert log.last_wait("g-1") == "max_unavailable"


def test_a_node_waits_for_an_address_and_its_peer_stops_after_it(log):
    world = world_of(("head", {}), ("w", {"env": HEAD}))
    world.provider.script.create("head-0").refuse("sold out")
    world.settle()
    assert log.last_wait("w-0") == ("named_nodes", "head-0")

    world.run(60)
    world.cluster.drain()

    assert "dependents" in log.causes("head-0")


def test_queued_tasks_wait_for_the_earlier_step_and_then_for_parallel(log):
    world = World(job("prepare"), job("train", 2, after=("prepare",), parallel=1))
    assert log.last_wait("train-1") == ("after", "prepare")

    world.exit("prepare-0")

    assert log.causes("train-1") == ["after", "parallel"]
    assert log.last_wait("prepare-0") is None


def test_a_step_names_only_the_earlier_jobs_that_have_not_succeeded(log):
    world = World(job("a"), job("b"), job("c", after=("a", "b")))

    world.exit("b-0")

    assert log.last_wait("c-0") == ("after", "a")


def test_a_report_that_cannot_make_a_node_ready_is_refused_in_the_log(log):
    world = world_of(("g", {}), ("j", {"restart": "never"}), membership="host")
    world.provider.auto_join = False
    world.settle()

    answers = [world.cluster.report_ready(*ids) for ids in (("g-0", 1), ("g-0", 1), ("j-0", 2))]
    world.cluster.observe("g-0", 9, msg.SwactorJoined(1, "old"))
    world.settle()

    assert answers == [True, True, True]
    refusals = [r.refusal for r in log.records if r.order or r.outcome == "SwactorJoined"]
    assert refusals == [None, "nothing_new", "not_applicable", "other_attempt"]


def test_later_steps_are_named_as_skipped_until_the_failed_job_runs_again(log):
    world = World(job("a", restart="never"), job("b", after=("a",)), job("c", after=("b",)))

    world.exit("a-0", code=1)
    assert log.last_wait("b-0") == log.last_wait("c-0") == ("skipped", "a")

    world.order("rerun", "a")
    assert (log.last_wait("b-0"), log.last_wait("c-0")) == (("after", "a"), ("after", "b"))


def test_tasks_are_named_as_skipped_if_their_pool_cannot_be_set_up(log):
    world = World(job(count=2, reuse=True, parallel=1, setup="prepare", restart="never"))

    world.exit("g.pool-0", code=1)

    assert log.last_wait("g-0") == log.last_wait("g-1") == ("skipped", "g.pool")


def test_queued_tasks_wait_for_the_user_at_max_failures(log):
    world = World(job(count=3, restart="never", parallel=1, max_failures=1))

    world.exit("g-0", code=1)

    assert log.last_wait("g-2") == "max_failures"


def test_a_stopped_node_waits_for_a_start_and_a_cancelled_job_does_not(log):
    world = World(service("api"), job())

    world.order("stop", "api-0")
    world.order("cancel", "g-0")

    assert (log.last_wait("api-0"), log.last_wait("g-0")) == ("stopped", None)


def test_a_gang_member_waits_for_its_setup_and_then_for_the_others(log):
    world = World(gang(count=2, setup="prepare"))

    world.exit("g-0")

    assert (log.last_wait("g-0"), log.last_wait("g-1")) == ("gang", "setup")


def test_a_task_waits_for_a_machine_of_its_pool(log):
    World(job(count=1, reuse=True, parallel=1, setup="prepare"))

    assert (log.last_wait("g-0"), log.last_wait("g.pool-0")) == ("pool", "setup")


def test_a_finished_job_waits_for_a_fetch_that_keeps_failing(log):
    world = World(job(outputs=("model",)))
    world.provider.script.fetch("g-0").refuse("no route", times=5)

    world.exit("g-0")
    world.run(5)

    assert log.causes("g-0")[-2:] == ["stop", "fetch"]


@pytest.mark.parametrize("spec", [service(restart_on="same-machine"), job()])
def test_a_command_that_cannot_be_stopped_is_named_as_the_cause(log, spec):
    world = World(spec)
    world.provider.script.stop("g-0").refuse("no route", times=5)

    world.order("restart", "g-0")
    world.run(5)

    assert log.last_wait("g-0") == "stop"


def test_a_queued_task_names_the_providers_that_are_open_to_it(log):
    world = Several(sweep(3, entry("lab", 1), entry("desk", 1, wait=600)), lab=1, desk=1)
    world.run(300)
    assert log.last_wait("g-2") == ("capacity", "lab")

    world.run(900)

    assert log.last_wait("g-2") == ("capacity", "lab", "desk")


def test_a_failed_task_that_must_change_its_provider_waits_for_that_one_to_open(log):
    world = Several(sweep(1, "lab", entry("desk", wait=600, failover=True), retries=1), lab=1)
    world.run(10)

    world.exit("g-0", code=1)
    world.exit("g-0", code=1)

    assert log.last_wait("g-0") == "no_provider"


def test_a_queued_task_of_a_list_waits_for_the_service_that_it_names(log):
    world = Several(service("head"), sweep(1, "lab", env=HEAD), lab=1)
    world.provider.script.create("head-0").refuse("sold out", times=9)

    world.run(10)

    assert log.last_wait("g-0") == ("named_nodes", "head-0")


def test_a_job_on_paid_machines_waits_for_money_once_the_total_is_spent(log):
    paid = replace(job("paid"), provider="spot")
    world = Several(sweep(1, "lab", "spot"), paid, budget=Budget(total=1), lab=1)

    world.run(4 * 3600)

    assert log.last_wait("paid-0") == "budget_total"
    world.order("cancel", "g-0")
    assert reasons_for_deletions(log) == {"paid-0": "budget_spent", "g-0": "cancelled"}


def test_the_end_of_a_run_at_its_total_budget_is_named_as_the_reason_for_each_deletion(log):
    world_of(("g", {}), price=1.0, budget=Budget(total=1)).run(7200)

    assert reasons_for_deletions(log) == {"g-0": "budget_spent"}


def test_a_log_that_is_turned_on_later_shows_the_present_waits_at_the_next_cycle():
    world = Rented(group("g", 2), budget=Budget(per_hour=1))

    with mailbox_log() as log:
        world.cluster.trigger()
        world.settle()

        assert [(wait.node, wait.cause) for wait in log.waits] == [("g-1", "budget_per_hour")]
    assert len(story_of_waits(world, "g-1")) == 1
