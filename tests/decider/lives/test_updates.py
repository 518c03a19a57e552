"""A rolling update that meets a second event keeps the last good replica, or warns."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.messages import BootSpec, Budget, OrderNodes, Step
from tests.kits.decider.listed_services import HOUR, MINUTE, Workers, entry, workers
from tests.kits.decider.lives_kit import World, service

DB = {"DB": "address:db-0"}


def api(command="good", count=2, restart_on="same-machine", **keys):
    return service(count=count, command=command, restart_on=restart_on, max_unavailable=1, **keys)


def crash_broken_versions(world, after=2, providers=None):
    """Make each start whose command or code is "bad" exit soon after it is ready."""
    for provider in providers or [world.provider]:

        def start_and_crash(session, context, provider=provider, start=provider.lives.start):
            answer, life = start(session, context), provider.lives.started[-1]
            if "bad" in version_of(session):
                world.after(
                    after,
                    lambda: life in provider.lives.running and provider.exit(life.identity, 1),
                )
            return answer

        provider.lives.start = start_and_crash


def version_of(session):
    return session.life.code or session.boot.start_swactor_command


def versions(world, node):
    lives = world.provider.lives.started
    return [version_of(life.session) for life in lives if life.identity.node == node]


def stalled(by="command", **keys):
    """Return a service whose update to a crashing version has stalled after g-0."""
    world = World(api(**keys), code={"g": "good"} if by == "code" else None)
    crash_broken_versions(world)
    if by == "code":
        world.order("update", "g", code={"g": "bad"})
    else:
        world.change(api("bad", **keys))
    world.run(MINUTE)
    assert [stall.node for stall in world.status().stalled] == ["g-0"]
    return world


def crash(world, node, then=MINUTE):
    world.exit(node, code=1)
    world.run(then)


def report_ready(world, node):
    world.cluster.tell(OrderNodes("ready", (node,), attempt=world.node(node).attempt))
    world.settle()


def outage_warnings(world):
    return [event.text for event in world.cluster.events if event.step is Step.OUTAGE_RISK]


# -- the good replica crashes ---------------------------------------------------------------------


@pytest.mark.parametrize("by", ["command", "code"])
def test_the_good_replica_restarts_with_its_old_version_also_after_a_takeover(by):
    world = stalled(by)

    crash(world, "g-1", then=10)
    crash(world, "g-1", then=10)
    world.take_over()
    crash(world, "g-1")

    assert versions(world, "g-1") == ["good"] * 4
    assert "g-1" in world.ready
    assert [stall.node for stall in world.status().stalled] == ["g-0"]


def test_a_replica_that_waits_for_a_new_machine_keeps_its_old_one():
    world = World(api())
    world.provider.endpoint_delay = timedelta(minutes=2)
    world.cluster.tell(OrderNodes("restart", ("g",), new_machine=True))
    world.run(10)
    attempt = world.node("g-1").attempt

    crash(world, "g-1", then=10)
    assert (world.ready, world.node("g-1").attempt) == ({"g-1"}, attempt)

    world.run_until(lambda: world.cluster.converged, HOUR)
    assert world.node("g-1").attempt != attempt


@pytest.mark.parametrize("by", ["command", "code"])
def test_a_corrected_update_reaches_the_replica_that_has_restarted_in_place(by):
    world = stalled(by)
    crash(world, "g-1")

    world.order("update", "g", code={"g": "new"}) if by == "code" else world.change(api("new"))
    world.run(MINUTE)

    assert versions(world, "g-1") == ["good", "good", "new"]
    assert (world.cluster.converged, world.status().warnings) == (True, ())


def test_a_restart_in_place_keeps_the_request_for_new_code_in_the_state_file():
    world = World(api(), code={"g": "good"})
    world.order("update", "g", code={"g": "new"})
    crash(world, "g-1", then=2)
    assert any(entry.life.owes_restart for entry in world.stored().attempts)

    world.take_over()
    world.run(MINUTE)

    assert versions(world, "g-1") == ["good", "good", "new"]
    assert not any(entry.life.owes_restart for entry in world.stored().attempts)


def test_an_undo_leaves_the_good_replica_running():
    world = stalled()
    crash(world, "g-1")

    world.change(api())
    world.run(MINUTE)

    assert (versions(world, "g-1"), world.cluster.converged) == (["good"] * 2, True)


def test_an_edit_while_no_reconciler_ran_keeps_the_good_replica_too():
    world = World(api())
    crash_broken_versions(world)
    world.take_over(edited=shape(api("bad"), generation=2))
    world.run(MINUTE)

    crash(world, "g-1")

    assert versions(world, "g-1") == ["good"] * 2


@pytest.mark.parametrize("seconds", [10, HOUR])
def test_a_replica_that_had_crashed_just_before_the_change_keeps_its_version(seconds):
    world = World(api())
    world.exit("g-0", "g-1", code=1)
    world.run(5)
    crash_broken_versions(world)
    world.change(api("bad"))
    world.run(seconds)

    crash(world, "g-1")

    assert versions(world, "g-1") == ["good"] * 3


def test_an_edit_that_restarts_nothing_does_not_expose_a_replica_that_is_restarting():
    world = stalled()
    crash(world, "g-1", then=0)

    world.change(api("bad", setup_time=timedelta(hours=2)))
    world.run(MINUTE)

    assert versions(world, "g-1") == ["good"] * 2


def test_applying_the_same_code_again_does_not_expose_a_replica_that_is_restarting():
    world = stalled("code")
    crash(world, "g-1", then=0)

    world.order("update", "g", code={"g": "bad"})
    world.run(MINUTE)

    assert versions(world, "g-1") == ["good"] * 2


@pytest.mark.parametrize(("before", "after"), [(DB, None), (None, DB), (DB, DB)])
def test_the_old_version_gets_the_addresses_that_it_names_once_they_are_known(before, after):
    world = World(api(env=before), service("db"))
    crash_broken_versions(world)
    world.change(api("bad", env=after), service("db"))
    world.run(MINUTE)

    world.lose("db-0")
    crash(world, "g-1")

    assert {*versions(world, "g-1")} == {"good"}
    assert [name for name, _ in world.node("g-1").addresses] == [*(before or ())]


def test_a_replica_does_not_wait_for_a_stopped_node_that_only_its_old_version_needs():
    world = World(api(env=DB), service("db"))
    world.change(api("new"), service("db"))
    world.order("stop", "db")

    crash(world, "g-1", then=2)

    assert versions(world, "g-1") == ["good", "new"]


def test_a_replica_that_keeps_crashing_gets_a_version_that_works_on_another_node():
    world = World(api(count=3))
    world.change(api("new", count=3))
    world.provider.endpoint_delay = timedelta(minutes=5)
    world.lose("g-1")
    world.run(10)

    for _ in range(3):
        crash(world, "g-2", then=10)

    assert versions(world, "g-2") == ["good"] * 3 + ["new"]


def test_a_crash_loop_that_begins_while_the_update_waits_for_capacity_gets_the_fix():
    world = Workers(replace(api(count=3), provider="lab"), lab=2)
    world.run(MINUTE)
    world.change(replace(api("new", count=3), provider="lab"))

    for _ in range(3):
        world.end_command("g-1", 1)
        world.run(10)

    started = (life for life in world.at["lab"].lives.started if life.identity.node == "g-1")
    assert [version_of(life.session) for life in started] == ["good"] * 3 + ["new"]


def test_the_good_replica_keeps_its_version_while_the_new_one_never_becomes_ready():
    world = World(api(), membership="host")
    for node in ("g-0", "g-1"):
        report_ready(world, node)
    world.change(api("never ready"))

    for _ in range(4):
        crash(world, "g-1", then=20)
        report_ready(world, "g-1")

    assert versions(world, "g-1") == ["good"] * 5


def test_a_replica_that_gets_a_new_machine_at_each_crash_gets_the_new_version():
    world = stalled(restart_on="new-machine")

    crash(world, "g-1", then=2)

    assert versions(world, "g-1") == ["good", "bad"]


def test_crashed_replicas_get_the_new_version_once_nothing_else_holds_up_the_update():
    world = World(api(count=3))
    world.change(api("new", count=3))
    world.exit("g-1", "g-2", code=1)

    world.run(MINUTE)

    assert [versions(world, node)[-1] for node in ("g-1", "g-2")] == ["new"] * 2


@pytest.mark.parametrize("moment", range(30, 42))
def test_a_fix_for_a_crash_loop_starts_at_once(moment):
    world = Workers(replace(api("bad"), provider="lab"))
    crash_broken_versions(world, after=3, providers=[world.at["lab"]])
    world.run(moment)

    world.change(replace(api(), provider="lab"))

    assert world.cluster.converged


# -- new code -------------------------------------------------------------------------------------


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_new_code_that_crashes_soon_after_it_is_ready_reaches_one_replica(restart_on):
    assert versions(stalled("code", restart_on=restart_on), "g-1") == ["good"]


def test_a_restart_of_a_plain_service_waits_because_it_may_bring_new_code():
    world = World(replace(group("g", 2), max_unavailable=1))

    world.order("restart", "g")

    assert world.run_until(lambda: world.cluster.converged, HOUR) == 5


def test_a_replica_that_is_evicted_during_a_code_update_gets_the_new_code():
    world = World(api(count=3), code={"g": "good"})
    world.order("update", "g", code={"g": "new"})

    world.order("evict", "g-2")
    world.run(MINUTE)

    assert versions(world, "g-2") == ["good", "new"]


def test_a_replica_that_first_starts_with_the_new_code_must_stay_ready_too():
    world = World(api(count=1), code={"g": "good"})
    world.provider.endpoint_delay = timedelta(seconds=30)
    world.change(api())
    crash_broken_versions(world)

    world.order("update", "g", code={"g": "bad"})
    world.run(5 * MINUTE)

    assert (versions(world, "g-0"), versions(world, "g-1")[0]) == (["good"], "bad")


def test_a_cancelled_move_leaves_the_code_update_pending():
    world = World(api(count=3), code={"g": "good"})
    world.order("update", "g", code={"g": "new"})

    world.order("move", "g-2")
    world.order("move")
    world.run(MINUTE)

    assert versions(world, "g-2") == ["good", "new"]


def test_a_cancelled_move_does_not_cancel_the_request_for_a_new_machine():
    world = World(api())
    world.cluster.tell(OrderNodes("restart", ("g",), new_machine=True))

    world.order("move", "g-1")
    world.order("move")
    world.run(MINUTE)

    assert len({attempt for attempt, _ in world.commands("g-1")}) == 2


@pytest.mark.parametrize("verb", ["evict", "move"])
def test_a_new_replica_that_leaves_its_machine_must_still_stay_ready(verb):
    world = World(api())
    world.change(api("new"))
    world.run(1)

    world.order(verb, "g-0")

    assert world.run_until(lambda: "new" in versions(world, "g-1"), HOUR) >= 4


def test_evicting_a_new_replica_frees_no_turn():
    def plain(command):
        return replace(
            group("g", 3), max_unavailable=2, boot=BootSpec(start_swactor_command=command)
        )

    world = World(plain("good"))
    world.change(plain("new"))
    attempt = world.node("g-2").attempt

    world.order("evict", "g-1")

    assert world.node("g-2").attempt == attempt


def test_an_undo_replaces_the_broken_replica_although_the_good_one_has_just_crashed():
    world = stalled("code")
    crash(world, "g-1", then=5)
    crash(world, "g-1", then=5)
    world.run_until(lambda: "g-0" in world.ready, MINUTE)

    world.order("update", "g", code={"g": "good"})

    assert (versions(world, "g-0")[-1], world.status().stalled) == ("good", ())


def test_reverting_the_code_leaves_the_good_replica_running():
    world = stalled("code")
    crash(world, "g-1")

    world.order("update", "g", code={"g": "good"})
    world.run(MINUTE)

    assert (versions(world, "g-1"), world.cluster.converged) == (["good"] * 2, True)
    assert not any(entry.life.owes_restart for entry in world.stored().attempts)


# -- money ----------------------------------------------------------------------------------------


def short_of_money(command, per_hour=2.5):
    """Return four workers of which two have used up the budget, and then get a new command."""

    def group_with(command):
        entries = entry("spot", 4), entry("demand", 4, stay=30 * MINUTE)
        keys = {"command": command, "restart_on": "same-machine", "max_unavailable": 1}
        return workers(4, *entries, **keys)

    world = Workers(group_with("good"), budget=Budget(per_hour=per_hour), spot=0)
    world.at["spot"].prices, world.at["demand"].prices = (0.35,), (1.2,)
    crash_broken_versions(world, providers=[world.at["spot"], world.at["demand"]])
    world.run(10 * MINUTE)
    assert world.places == {"demand": int(per_hour / 1.2)}
    world.change(group_with(command))
    world.run(MINUTE)
    return world


def test_outdated_workers_move_to_cheaper_machines_so_that_the_update_can_be_paid_for():
    world = short_of_money("new")
    for _ in range(20):
        world.run(MINUTE)
        (warning,) = world.status().warnings
        assert warning.startswith("g cannot start g-2, g-3, because budget.per_hour does not leave")

    world.at["spot"].slots = 4
    world.run(2 * HOUR)

    assert {version_of(life.session) for life in world.at["spot"].lives.running} == {"new"}
    assert (world.places, world.status().warnings) == ({"spot": 4}, ())


def test_the_only_worker_does_not_move_to_a_version_that_has_had_no_trial():
    world = short_of_money("new", per_hour=1.3)

    world.at["spot"].slots = 4
    world.run(HOUR)

    (last,) = world.at["demand"].lives.running
    assert version_of(last.session) == "good"
    assert "budget.per_hour" in world.status().warnings[0]


def test_a_repair_that_the_budget_holds_up_makes_way_for_the_next():
    world = Workers(replace(api(count=2), provider="demand"), budget=Budget(per_hour=2.5))
    world.run(MINUTE)
    world.at["demand"].prices = (2.0,)

    world.lose("g-0")
    world.lose("g-1")
    world.run(5 * MINUTE)

    assert len(world.ready) == 1


def test_the_last_good_worker_does_not_move_while_the_new_version_fails():
    world = short_of_money("bad")

    world.at["spot"].slots = 4
    world.run(4 * HOUR)

    (last,) = world.at["demand"].lives.running
    assert version_of(last.session) == "good"


# -- warnings -------------------------------------------------------------------------------------


def test_a_lower_count_that_removes_the_only_healthy_replica_warns():
    world = stalled()

    world.change(api("bad", count=1))
    world.run(MINUTE)

    assert outage_warnings(world) == [
        (
            "the lower count leaves g no healthy node, because it removes g-1; to avoid that, "
            "undo the change first, and use `scale g=1 --remove g-0`"
        )
    ]
    assert world.status().warnings[0].startswith("g keeps failing on g-0: ")


def test_a_lower_count_warns_without_an_update_too():
    world = World(api(count=3))
    world.exit("g-0", code=1)

    world.change(api(count=1))

    assert outage_warnings(world) == [
        (
            "the lower count leaves g no healthy node, because it removes g-1, g-2; to avoid that, "
            "use `scale g=1 --remove g-2 --remove g-0`"
        )
    ]


def test_stopping_a_new_replica_within_its_min_healthy_time_warns():
    def careful(command):
        return replace(api(command), min_healthy_time=timedelta(minutes=10))

    world = World(careful("good"))
    world.change(careful("new"))
    world.run(2 * MINUTE)

    world.order("stop", "g-0")

    assert len(outage_warnings(world)) == 1


def test_one_crash_after_several_updates_is_no_crash_loop():
    world = World(api())
    for number in range(4):
        world.change(api(f"version {number}"))
        world.run(20)

    crash(world, "g-0", then=5)

    assert world.status().warnings == ()


def test_a_crash_loop_after_a_cancelled_move_has_a_warning():
    world = World(api())
    world.provider.endpoint_delay = timedelta(seconds=30)
    world.order("move", "g-0", "g-1")
    world.order("move")
    world.run(5 * MINUTE)

    for _ in range(3):
        crash(world, "g-1", then=10)

    assert world.status().warnings[0].startswith("g keeps failing on g-1")


def test_a_service_on_one_provider_warns_if_the_budget_does_not_suffice():
    world = Workers(replace(api(count=3), provider="demand"), budget=Budget(per_hour=2.5))

    world.run(MINUTE)

    (warning,) = world.status().warnings
    assert warning.startswith("g cannot start g-2, because budget.per_hour does not leave enough")


def test_the_budget_is_not_blamed_for_a_provider_at_its_limit():
    world = Workers(
        workers(3, entry("spot", 3), entry("demand", 2)), budget=Budget(per_hour=3), spot=0
    )
    world.at["spot"].prices, world.at["demand"].prices = (0.25,), (1.2,)

    world.run(10 * MINUTE)

    assert (world.places, world.status().warnings) == ({"demand": 2}, ())


def test_a_smaller_gang_causes_no_warning():
    world = World(service(count=2, together=True))
    world.exit("g-0", code=1)

    world.change(service(count=1, together=True))

    assert outage_warnings(world) == []


def test_a_lower_count_also_warns_while_the_good_replica_is_restarting():
    world = stalled()
    crash(world, "g-1", then=0)

    world.change(api("bad", count=1))

    assert len(outage_warnings(world)) == 1


@pytest.mark.parametrize("verb", ["stop", "remove"])
def test_taking_the_broken_replica_away_lets_the_update_go_on_with_a_warning(verb):
    world = stalled()

    world.order(verb, "g-0")

    assert versions(world, "g-1") == ["good", "bad"]
    assert outage_warnings(world) == [
        (
            "the new version of g has not worked on any node, and without g-0 the change goes on to "
            "g-1; undo the change to get the old version back, "
            "and next time undo it first"
        )
    ]


@pytest.mark.parametrize(
    "request_",
    [
        lambda world: world.order("stop", "g"),
        lambda world: world.order("stop", "g-2"),
        lambda world: world.change(api("bad", count=0)),
        lambda world: world.change(api("bad", count=2)),
        lambda world: (world.change(api(count=3)), world.order("remove", "g-0")),
    ],
)
def test_a_removal_that_puts_nothing_at_risk_or_ends_the_service_does_not_warn(request_):
    world = stalled(count=3)

    request_(world)

    assert outage_warnings(world) == []


@pytest.mark.parametrize("restart_on", ["same-machine", "new-machine"])
def test_a_service_whose_replicas_all_crash_warns_until_it_is_fixed(restart_on):
    world = stalled(restart_on=restart_on)
    world.lose("g-1") if restart_on == "new-machine" else world.order("evict", "g-1")
    world.run(MINUTE)

    for _ in range(100):
        world.run(1)
        (warning,) = world.status().warnings
        assert warning.startswith("g keeps failing on g-0, g-1: ")
        assert not world.status().stalled

    world.change(api(restart_on=restart_on))
    world.run(10)
    assert world.status().warnings == ()


def test_the_warning_names_the_cause():
    world = World(api("bad", count=1))
    for _ in range(3):
        assert world.status().warnings == ()
        crash(world, "g-0", then=10)

    assert world.status().warnings == (
        "g keeps failing on g-0: exited with code 1; see `logs g-0`",
    )


def test_a_stall_has_a_warning_right_after_a_takeover():
    world = stalled()

    world.take_over()

    for _ in range(30):
        assert world.status().warnings
        world.run(1)
