"""A node whose repeated `ready` check is failing does not pass its `min_healthy_time`."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import decider as d
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.testing.words import NO_JITTER
from cluster_reconciler.messages import (
    BootstrapClosed,
    BootstrapStarted,
    CheckObserved,
    OperationSucceeded,
    SwactorJoined,
    WaitKind,
)
from tests.kits.decider import decider_words as words
from tests.kits.decider import listed_services
from tests.kits.decider.broken import shape_changes
from tests.kits.decider.listed_services import HOUR, MINUTE, entry, workers
from tests.kits.decider.lives_kit import World, service
from tests.kits.trace.replay_kit import proved, trace_world

FAULT = "`ready.http`: status 503"


@pytest.fixture(params=["same-machine", "plain"])
def api(request):
    def version(command="1", seconds=30):
        made = service(count=3, command=command, restart_on="same-machine", max_unavailable=1)
        if request.param == "plain":
            made = replace(made, boot=replace(made.boot, lifecycle=None))
        time = None if seconds is None else timedelta(seconds=seconds)
        return replace(made, min_healthy_time=time)

    return version


def stable(group):
    world = World(group)
    world.run(HOUR)
    return world


def check(world, name, fault, ago=0, due=None):
    node = world.cluster.state.nodes[name]
    session, due_after = node.record.bootstrap.session_id, due and timedelta(seconds=due)
    report = CheckObserved(session, fault, timedelta(seconds=ago), due_after=due_after)
    world.cluster.observe(name, node.attempt, report)
    world.settle()


def fail(world, name):
    """End the node's command, as `ready.failures` does."""
    if world.node(name).life:
        world.exit(name, code=1)
    else:
        world.lose(name)
        world.settle()


def restarts(world):
    return [node.restarts for node in world.status().nodes]


def held_update(api, seconds=30):
    world = stable(api("1", seconds))
    world.change(api("2", seconds))
    world.run(2)
    check(world, "g-0", FAULT)
    world.run(2 * MINUTE)
    return world


@pytest.mark.parametrize("seconds", [30, None])
def test_an_update_waits_while_the_check_fails_and_its_time_does_not_begin_again(api, seconds):
    world = held_update(api, seconds)
    assert restarts(world) == [1, 0, 0]

    check(world, "g-0", None)

    assert restarts(world) == [1, 1, 0]
    assert world.status().warnings == ()


def test_the_status_and_the_events_name_the_failing_check(api):
    world = held_update(api)

    status, held, waiting = world.status(), world.status("g-0"), world.status("g-1")
    [shown] = status.warnings
    assert shown == (
        f"the `ready` check of g-0 does not pass: {FAULT}; see `logs g-0`; g-0 stays on trial "
        "until the check passes; if an edit caused this, undo the edit and run `apply`"
    )
    assert ([*status.on_trial], status.stalled) == (["g-0"], ())
    assert (held.wait_kind, held.until) == (WaitKind.TRIAL, None)
    assert held.waits_for.startswith("its `ready` check to pass again")
    assert waiting.waits_for == "its turn to be replaced: g-0 must pass the `ready` check"
    [warning] = world.told(EventKind.WARNING)
    assert warning.startswith("g-0 does not pass its `ready` check") and FAULT in warning

    check(world, "g-0", None)
    assert "g-0 passes its `ready` check again" in world.told(EventKind.PROGRESS)


def test_a_check_that_passes_again_early_does_not_shorten_the_time(api):
    world = stable(api())
    world.change(api("2"))

    check(world, "g-0", FAULT)
    world.run(10)
    check(world, "g-0", None)

    assert world.run_until(lambda: restarts(world) == [1, 1, 0], MINUTE) == 20


def test_checks_that_fail_most_of_the_time_only_delay_an_update(api):
    world = stable(api())
    world.change(api("2"))

    for _ in range(3):
        for name in world.ready:
            check(world, name, FAULT)
        world.run(MINUTE)
        for name in world.ready:
            if name in world.ready:
                check(world, name, None)

    assert restarts(world) == [1, 1, 1]


@pytest.mark.parametrize("name", ["g-0", "g-2"])
def test_a_check_that_begins_to_fail_outside_a_trial_warns_but_holds_up_nothing(api, name):
    world = stable(api())
    world.change(api("2"))
    world.run(40)

    check(world, name, FAULT)
    assert f"check of {name} does not pass" in world.status().warnings[0]
    world.run(30)

    assert (restarts(world), world.told(EventKind.WARNING)) == ([1, 1, 1], [])


def test_a_node_that_its_check_restarts_late_still_counts_as_having_failed_early(api):
    # Given a default trial, whose check has been failing for longer than `stable_after`
    world = held_update(api, seconds=None)

    # When `ready.failures` restarts the node, and it passes its first check again
    fail(world, "g-0")
    world.run(30)

    # Then it is on trial again, for longer, and the old failure of its check is forgotten
    assert "g-0" in world.ready
    assert restarts(world) == [2, 0, 0]
    assert [stall.node for stall in world.status().stalled] == ["g-0"]
    world.run(MINUTE)
    assert restarts(world)[1] == 1


@pytest.mark.parametrize("verb", ["restart", "move"])
def test_a_restart_or_a_drain_waits_while_the_check_fails(api, verb):
    world = stable(api())
    world.order(verb, "g-0", "g-1", "g-2")

    check(world, "g-0", FAULT)
    world.run(HOUR)
    assert restarts(world) == [1, 0, 0]

    check(world, "g-0", None)
    assert restarts(world) == [1, 1, 0]


@pytest.mark.parametrize(("ago", "expected"), [(20, [1, 1, 0]), (5, [1, 1, 1]), (-50, [1, 1, 1])])
def test_a_late_report_holds_the_rest_of_the_update_if_the_check_began_in_the_trial(
    api, ago, expected
):
    world = stable(api())
    world.change(api("2"))
    world.run(40)

    check(world, "g-0", "gpu1 does not answer", ago)
    check(world, "g-0", FAULT)
    world.run(HOUR)

    assert restarts(world) == expected
    assert FAULT in world.status().warnings[0]


@pytest.mark.parametrize("request_", ["undo", "third version", "restart", "move"])
def test_a_held_replica_takes_its_next_turn_before_a_working_one(api, request_):
    # Given an update that works on g-0, and is held at g-1
    world = stable(api())
    world.change(api("2"))
    world.run(40)
    check(world, "g-1", FAULT)
    world.run(HOUR)

    # When both must restart again
    if request_ in {"restart", "move"}:
        world.order(request_, "g-0", "g-1")
    else:
        world.change(api("1" if request_ == "undo" else "3"))

    # Then the working replica keeps serving
    assert restarts(world) == [1, 2, 0]


@pytest.mark.parametrize(("failing", "order"), [("w-2", [1, 2, 0]), ("w-1", [1, 0, 2])])
def test_a_failing_follower_is_updated_just_after_its_leader(failing, order):
    world = shape_changes.running(shape_changes.group(names="w-1"))
    check(world, failing, FAULT)
    known = len(world.cluster.events)

    world.change(shape_changes.group(2, names="w-1"))
    world.run(MINUTE)

    ready = [e.node for e in [*world.cluster.events][known:] if e.kind is EventKind.READY]
    assert ready == [f"w-{index}" for index in order]


@pytest.mark.parametrize("way_out", ["undo", "stop", "no time"])
def test_the_user_can_end_the_wait(api, way_out):
    world = held_update(api)

    if way_out == "stop":
        world.order("stop", "g-0")
    else:
        world.change(api("1") if way_out == "undo" else api("2", seconds=0))
    world.run(2 * MINUTE)

    assert world.cluster.converged
    assert not world.status().on_trial


def test_an_old_replica_that_crashes_meanwhile_keeps_its_version():
    def api(command):
        return service(count=2, command=command, restart_on="same-machine", max_unavailable=1)

    world = stable(api("good"))
    world.change(api("bad"))
    check(world, "g-0", FAULT)
    world.run(HOUR)

    world.exit("g-1", code=1)
    world.run(MINUTE)

    assert [command for _, command in world.commands("g-1")] == ["good", "good"]


def test_a_lower_count_warns_if_it_leaves_only_a_replica_whose_check_fails(api):
    world = stable(api())
    check(world, "g-0", FAULT)

    world.change(replace(api(), count=1))

    assert "leaves g no healthy node" in world.told(EventKind.WARNING)[-1]


def test_a_replica_that_never_passes_a_second_check_backs_off_and_keeps_failing(api):
    world = stable(api())
    world.change(api("2"))
    pauses = []

    for _ in range(3):
        check(world, "g-0", FAULT)
        world.run(2 * MINUTE)
        fail(world, "g-0")
        assert not any("does not pass" in text for text in world.status().warnings)
        pauses.append(world.run_until(lambda: "g-0" in world.ready, MINUTE))

    assert pauses == [1, 2, 4]


def test_a_replica_that_dies_before_the_check_of_its_trial_backs_off_however_long_it_ran(api):
    world = stable(api())
    world.change(api("2"))
    pauses = []

    for _ in range(3):
        check(world, "g-0", None, due=HOUR)
        world.run(2 * MINUTE)
        fail(world, "g-0")
        pauses.append(world.run_until(lambda: "g-0" in world.ready, MINUTE))

    assert pauses == [1, 2, 4]


@pytest.mark.parametrize("fails_after", [0, 5 * MINUTE])
def test_the_next_node_moves_back_only_once_the_check_of_the_last_one_passes(fails_after):
    group = workers(2, "lab", entry("spot", 2, stay=HOUR))
    time = timedelta(minutes=8) if fails_after else None
    world = listed_services.running(replace(group, min_healthy_time=time), lab=0)
    world.at["lab"].slots = 2
    world.run_until(
        lambda: world.places == {"lab": 1, "spot": 1} and len(world.ready) == 2, 2 * HOUR
    )
    [moved] = world.on("lab")

    world.run(fails_after)
    check(world, moved, FAULT)
    world.run(3 * HOUR)
    assert world.places == {"lab": 1, "spot": 1}
    assert not world.node(moved).life.start_outcome

    check(world, moved, None)
    world.run(2 * MINUTE)
    assert world.places == {"lab": 2}


def test_a_trace_with_a_held_update_replays_as_equal(tmp_path):
    world = shape_changes.World(shape_changes.group())
    writer = trace_world(world, tmp_path / "trace", NO_JITTER)
    world.run(100)
    world.change(shape_changes.group(2))
    check(world, "w-0", FAULT)
    world.run(100)
    check(world, "w-0", None)
    check(world, "w-1", FAULT)
    writer.close()

    assert proved(tmp_path / "trace").state == world.cluster.state
    assert world.each("restarts") == [1, 1, 0]


# -- the check that ends a trial ------------------------------------------------------------------


def requested_trials(world):
    """Return the trial time of each request so far to start a command."""
    return [life.session.trial_time for life in world.provider.lives.started]


@pytest.mark.parametrize(("seconds", "expected"), [(30, 30), (None, 5)])
def test_a_trial_lasts_until_the_announced_check_has_passed(api, seconds, expected):
    world = stable(api("1", seconds))
    world.change(api("2", seconds))

    check(world, "g-0", None, due=expected)
    world.run(HOUR)
    assert restarts(world) == [1, 0, 0]
    assert world.status("g-0").waits_for == "the result of the `ready` check that ends its trial"

    check(world, "g-0", None)
    assert restarts(world) == [1, 1, 0]


def test_lowering_the_time_ends_a_trial_whose_check_is_due_much_later(api):
    world = stable(api("1", 3600))
    world.change(api("2", 3600))
    check(world, "g-0", None, due=3600)

    world.change(api("2", 10))

    assert world.run_until(lambda: restarts(world) == [1, 1, 0], MINUTE) == 10


def test_only_the_start_of_a_changed_node_asks_for_a_check():
    def api(command):
        return service(count=1, command=command, restart_on="same-machine", max_unavailable=1)

    world = stable(api("1"))

    world.change(api("2"))

    assert requested_trials(world) == [None, timedelta(seconds=5)]


def test_a_setup_is_started_without_a_trial():
    world = stable(service(count=0))

    world.change(replace(service(count=1, setup="make"), min_healthy_time=timedelta(seconds=30)))
    world.exit("g-0", code=0)

    assert requested_trials(world) == [None, timedelta(seconds=30)]


# -- reports that come early, twice or late -------------------------------------------------------


@pytest.mark.parametrize("faults", [["a"], ["a", None], ["a", None, "a"], [None]])
def test_of_the_reports_that_precede_the_answer_to_a_start_the_latest_holds(faults):
    node = words.starting()
    early = [SwactorJoined(7, "w"), BootstrapClosed(7), *(CheckObserved(7, one) for one in faults)]
    answer = OperationSucceeded(node.pending.id, BootstrapStarted(7))

    for report in (*early, CheckObserved(8, "of another start"), answer):
        node = d.observe(node, report, words.at(0), NO_JITTER)

    assert node.record.ready
    assert (node.failing_check and node.failing_check.fault) == faults[-1]


def test_a_repeated_report_or_one_about_another_start_is_ignored():
    node = words.ready()
    session = node.record.bootstrap.session_id
    failing = words.fold(node, CheckObserved(session, "first"))

    assert d.refusal(node, CheckObserved(session, None)) == "it says nothing new"
    assert (
        d.refusal(failing, CheckObserved(session, "first", timedelta(seconds=1)))
        == "it says nothing new"
    )
    assert "is not active" in d.refusal(failing, CheckObserved(session + 1, None))
