"""Which jobs on a silent host start again elsewhere, and when."""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.decider.orders.silent_hosts import (
    WARN_AFTER,
    count_host_silence,
    count_silence,
)
from cluster_reconciler.messages import DesiredNodeShape
from tests.kits.decider.lives_kit import World, gang, job, service

SECOND, MINUTE = timedelta(seconds=1), 60


class Checks:
    """The monitor's checks of a world whose nodes are all on a silent host."""

    def __init__(self, world):
        self.view, self.counted = DriverView(world.cluster._driver), {}
        self.silent = [world.identity(name) for name in self.view.nodes()]

    def check(self, step=SECOND, *, others_answer=True):
        nodes = {one: self.view.node(one.node) for one in self.silent if others_answer}
        self.counted, due = count_silence(self.counted, nodes, step, self.view.desired)
        return [identity.node for identity in due]

    def due_within(self, seconds):
        """Check every second, and return the due jobs by the second."""
        return {second: due for second in range(1, seconds + 1) if (due := self.check())}


@pytest.mark.parametrize("group", [job(retries=1), gang(count=1, retries=1)], ids=["job", "gang"])
def test_a_job_is_due_after_ten_minutes_and_then_twice_a_minute_until_a_slot_is_free(group):
    checks = Checks(World(group))

    assert checks.due_within(11 * MINUTE) == {600: ["g-0"], 630: ["g-0"], 660: ["g-0"]}


def test_each_search_for_a_slot_is_for_one_job_of_each_group():
    checks = Checks(World(job("a", 3), job("b")))

    assert checks.due_within(10 * MINUTE + 29) == {600: ["a-2", "b-0"]}


def test_a_night_in_which_the_reconciler_sleeps_counts_as_five_seconds():
    checks = Checks(World(job()))
    checks.due_within(MINUTE)

    assert checks.check(timedelta(hours=9)) == []
    assert checks.due_within(9 * MINUTE) == {535: ["g-0"]}


def test_the_wait_begins_anew_after_no_host_has_answered():
    checks = Checks(World(job()))
    checks.due_within(9 * MINUTE)

    checks.check(others_answer=False)

    assert checks.due_within(10 * MINUTE) == {600: ["g-0"]}


@pytest.mark.parametrize(
    "group",
    [
        job(retries=0),
        job(restart="never"),
        job(shape=DesiredNodeShape(options={"workdir": "/data"})),
        service(),
    ],
    ids=["no retries", "never", "workdir", "service"],
)
def test_no_second_copy_starts_of_a_node_that_must_not_have_one(group):
    assert Checks(World(group)).due_within(11 * MINUTE) == {}


def test_a_job_on_its_last_try_stays():
    world = World(job(retries=1))
    world.exit("g-0", code=1)
    world.cluster.sleep(timedelta(minutes=1))
    world.settle()
    assert len(world.commands()) == 2

    assert Checks(world).due_within(11 * MINUTE) == {}


@pytest.mark.parametrize("end", ["success", "cancel"])
def test_a_job_that_has_succeeded_or_is_cancelled_does_not_run_again(end):
    world = World(job())
    checks = Checks(world)

    if end == "success":
        world.exit("g-0")
    else:
        world.order("cancel", "g-0")

    assert checks.due_within(11 * MINUTE) == {}


def test_only_the_silence_that_the_reconciler_has_watched_counts_for_the_warning():
    night = timedelta(hours=9)

    # when the computer wakes up, and finds one host silent as before, and another newly silent
    watched = count_host_silence({"old": SECOND, "back": SECOND}, ["old", "new"], night)

    # then
    assert watched.keys() == {"old", "new"}
    assert watched["new"] < SECOND < watched["old"] < WARN_AFTER
    for _ in range(10):
        watched = count_host_silence(watched, ["new"], SECOND)
    assert watched == {"new": WARN_AFTER}
