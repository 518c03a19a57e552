"""Whole clusters that are changed, restarted or stopped a few nodes at a time."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import decider as d
from cluster_reconciler import messages as m
from cluster_reconciler.actors.reports.events import EventKind, state_word
from cluster_reconciler.actors.testing.words import NO_JITTER
from tests.kits.decider.broken.shape_changes import World, group, running, shape
from tests.kits.trace.replay_kit import proved, trace_world


@pytest.mark.parametrize(("most", "fewest", "seconds"), [(1, 4, 20), (2, 3, 10), (None, 0, 0)])
def test_a_rolling_update_stops_at_most_max_unavailable_nodes_at_a_time(most, fewest, seconds):
    world = running(group(1, None, 5))

    world.change(group(2, most, 5))

    assert world.run_until(lambda: world.cluster.converged, 60) == seconds
    assert (min(world.sizes), world.each("restarts"), world.said()) == (fewest, [1] * 5, [])


def test_changing_max_unavailable_replaces_no_node():
    world = running(group())
    world.change(group(most=2))
    assert world.sizes == {3}


def cautious(version=1, seconds=30, **keys):
    return replace(group(version, **keys), min_healthy_time=timedelta(seconds=seconds))


@pytest.mark.parametrize(("time", "seconds"), [(0, 0), (2, 4), (30, 60), (90, 180)])
def test_a_rolling_update_waits_for_min_healthy_time_after_each_node(time, seconds):
    world = running(cautious(1, time))

    world.change(cautious(2, time))

    assert world.run_until(lambda: world.cluster.converged, 200) == seconds
    assert (min(world.sizes), world.each("restarts")) == (2, [1, 1, 1])


@pytest.mark.parametrize(("time", "lasts"), [(30, 12), (90, 70)])
def test_a_version_that_crashes_within_min_healthy_time_reaches_only_one_node(time, lasts):
    world = running(cautious(1, time))
    world.change(cautious(2, time))

    for _ in range(3):
        world.run(lasts)
        world.lose("w-0")
        world.settle()
        assert world.cluster.status().stalled
        world.run_until(lambda: "w-0" in world.ready, 60)

    assert world.each("restarts") == [4, 0, 0]


def test_editing_min_healthy_time_restarts_nothing_and_holds_for_an_update_under_way():
    world = running(group())
    world.change(cautious(1, 50))
    assert (world.sizes, world.each("restarts")) == ({3}, [0, 0, 0])

    world.change(cautious(2, 50))
    world.run(20)
    first = world.cluster.status().nodes[0]
    assert (first.wait_kind, first.until) == ("trial", world.now + timedelta(seconds=30))
    world.change(cautious(2, 10))

    assert world.each("restarts") == [1, 1, 0]


@pytest.mark.parametrize("most", [None, 1])
def test_the_status_shows_the_trial_of_the_last_node_of_an_update(most):
    world = running(group(most=most, count=1))

    world.change(group(2, most, count=1) if most else cautious(2, 5, most=most, count=1))

    assert world.cluster.status().on_trial == {"w-0": world.now + timedelta(seconds=5)}
    world.run(5)
    assert not world.cluster.status().on_trial


def test_a_negative_min_healthy_time_is_refused():
    with pytest.raises(m.ShapeError, match="min_healthy_time must be a duration from 0 to 7 days"):
        shape(cautious(1, -1)).canonical()


def stalled():
    """The new w-0 has failed twice, and waits for its restart."""
    world = running(group())
    world.provider.script.start().never_join(times=2)
    world.change(group(2))
    assert not world.cluster.status().stalled
    world.run(1202)
    return world


def test_a_rolling_update_stalls_with_a_single_warning_when_new_nodes_never_get_ready():
    world = stalled()

    status = world.cluster.status()
    [stall] = status.stalled
    assert str(stall).startswith("the change of w is stalled by w-0: it did not connect within")
    assert world.said() == [str(stall)] == list(status.warnings)
    assert list(map(state_word, status.nodes)) == ["restarting", "running", "running"]
    assert status.nodes[1].waits_for == "its turn to be replaced: w-0 must run first"


@pytest.mark.parametrize(("version", "restarts"), [(1, [3, 0, 0]), (3, [3, 1, 1])])
def test_a_rollback_or_fix_unblocks_a_stalled_update_at_once(version, restarts):
    world = stalled()

    world.change(group(version))

    assert len(world.ready) == 3
    assert not world.cluster.status().stalled
    world.run(10)
    assert (world.each("restarts"), min(world.sizes), len(world.said())) == (restarts, 2, 1)


def test_a_rolling_update_stalls_when_the_new_command_crashes_after_becoming_ready():
    world = running(group())
    world.change(group(2))

    for seconds in (4, 30, 59):
        world.run(seconds)
        world.lose("w-0")
        world.settle()
        world.run_until(lambda: "w-0" in world.ready, 60)
        assert world.cluster.status().stalled

    assert (world.each("restarts"), len(world.said())) == ([4, 0, 0], 1)
    assert world.run_until(lambda: world.cluster.converged, 100) == 65


def test_scaling_down_and_draining_do_not_wait_for_a_stalled_update():
    world = stalled()
    world.change(group(2, count=2))
    assert world.ready == {"w-1"}

    world.cluster.tell(m.Drain())
    world.order("start", "w")

    assert not world.live
    assert "the cluster is stopping" in world.said(EventKind.REFUSED)[-1]


@pytest.mark.parametrize("count", [3, 5])
def test_a_rolling_update_first_replaces_the_node_that_the_rest_of_its_group_depends_on(count):
    world = running(group(names="w-2"))
    world.provider.host = "b"

    world.change(group(2, count=count, names="w-2"))
    world.run(30)

    assert (world.each("restarts"), world.cluster.converged) == ([1] * count, True)
    assert min(world.sizes - {3}) == count - 1


@pytest.mark.parametrize(("most", "fewest"), [(None, 2), (2, 1)])
def test_manually_restarting_a_group_respects_max_unavailable_and_does_not_count_as_a_failure(
    most, fewest
):
    world = running(group(most=most))

    world.order("restart", "w")

    assert world.run_until(lambda: world.cluster.converged, 60) == (5 if most else 0)
    assert (min(world.sizes), world.each("restarts")) == (fewest, [1, 1, 1])
    assert world.each("last_failure") == [None] * 3
    assert (world.cluster.converged, world.cluster.desired.generation) == (True, 1)


def test_a_cluster_is_not_converged_from_the_moment_that_a_restart_is_accepted():
    world = running(group())

    world.cluster.tell(m.OrderNodes("restart", ("w-1",)))
    world.cluster.step()

    assert (len(world.ready), world.cluster.converged) == (3, False)
    world.check()


def test_manually_restarting_a_lost_node_skips_its_backoff_and_the_queue_for_replacement():
    world = running(group(most=None))
    for node in world.ready:
        world.lose(node)
    world.settle()

    world.order("restart", "w-2")
    assert world.ready == {"w-2"}
    world.order("restart", "w-0")
    assert "w-0" in world.ready
    assert list(world.cluster.desired.restarts) == ["w-0"]


def test_a_stopped_node_stays_stopped_and_does_not_block_a_rolling_update():
    world = running(group())

    world.order("stop", "w-0")
    world.change(group(2))
    world.run(5)

    status = world.cluster.status()
    assert list(map(state_word, status.nodes)) == ["stopped", "running", "running"]
    assert (status.converged, status.counts.leaving, len(world.live)) == (True, 0, 2)
    assert world.each("stopped") == [True, False, False]
    world.order("start", "w")
    assert len(world.ready) == 3


def test_stop_and_restart_requests_are_dropped_when_their_node_is_removed():
    world = running(group())
    world.order("stop", "w-2")
    world.order("restart", "w-1")

    world.change(group(count=1))

    assert (world.cluster.desired.stopped, world.cluster.desired.restarts) == ((), {})


def test_a_group_restart_blocked_by_a_stopped_dependency_reports_which_node_is_stopped():
    world = running(group(name="s", count=1), group(names="s-0"))

    world.order("stop", "s-0")
    world.order("restart", "w")

    assert world.said()[0].startswith("s-0 is stopped, so w-0, w-1, w-2 cannot start or restart")
    assert world.said()[1].startswith("the change of w is stalled by s-0: it is stopped")
    assert world.each("waits_for")[1] == "s-0 (stopped) to be running"
    world.order("start", "s-0")
    assert world.run_until(lambda: world.cluster.converged, 60) <= 10


@pytest.mark.parametrize(
    ("names", "why"),
    [
        (("w-1", "w-3"), "the last node of w is w-2"),
        (("x",), "the groups are: w"),
        (("w-0",), "w-0 is stopped"),
        ((), "name a node or a group"),
    ],
)
def test_an_invalid_restart_request_is_refused_and_restarts_no_node(names, why):
    world = running(group())
    world.order("stop", "w-0")

    world.order("restart", *names)

    assert why in world.said(EventKind.REFUSED)[-1]
    assert world.each("restarts") == [0, 0, 0]


def test_a_trace_containing_an_update_a_stop_and_a_restart_replays_to_the_same_state(tmp_path):
    world = World(group())
    writer = trace_world(world, tmp_path / "trace", NO_JITTER)
    world.settle()
    world.change(group(2))
    world.order("stop", "w-2")
    world.order("restart", "w")
    world.run(10)
    writer.close()

    assert proved(tmp_path / "trace").state == world.cluster.state


def test_max_unavailable_below_one_is_refused():
    with pytest.raises(m.ShapeError, match="max_unavailable must be at least 1, found 0"):
        shape(group(most=0)).canonical()


@pytest.mark.parametrize(
    ("was_ready", "may_exist", "step"),
    [(True, True, d.Dispatch), (False, True, d.BeginDelete), (True, False, d.BeginDelete)],
)
def test_a_restarted_reconciler_reconnects_to_a_running_node_before_replacing_it_in_a_rolling_update(
    was_ready, may_exist, step
):
    world = running(group())
    state, desired, old = world.cluster.state, d.expand_shape(shape(group(2))), world.node("w-1")
    retry = d.RetryState(ambiguous_operation=m.OperationId(old.attempt, 1) if may_exist else None)
    found = d.transitions.fresh_node(old.attempt, old.record.desired, world.now)
    state.nodes["w-1"] = replace(found, attach_until=world.now if was_ready else None, retry=retry)

    plan = d.reconcile(state, desired, world.now)

    d.check_plan(state, desired, world.now, plan)
    assert [(action.node, type(action)) for action in plan.actions] == [("w-1", step)]


def test_a_machine_reported_missing_is_checked_at_once_even_during_a_rolling_update():
    world = running(group())
    world.change(group(2))

    world.cluster.observe("w-2", world.node("w-2").attempt, m.NodeMissing("it is not listed"))
    world.settle()

    assert (world.said()[-1], world.each("restarts")) == ("its machine is there", [1, 0, 0])
