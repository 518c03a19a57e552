"""The default pace of a rolling update, also when there is too little capacity."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.pace import free_turns
from cluster_reconciler.decider.state import Availability, Backlog, EntryState
from cluster_reconciler.executors.machines import NoRoom
from cluster_reconciler.messages import ContentChanged, NodeLost
from tests.kits.decider.broken import shape_changes
from tests.kits.decider.lives_kit import World, gang, job, service, shape

LONG = 100


@pytest.fixture(params=["plain", "new-machine", "same-machine"])
def api(request):
    """Return a function that builds a service without update keys, in each style of restarting."""

    def build(command, count=3, **keys):
        group = service(count=count, command=command, **keys).with_default_pace()
        is_plain = request.param == "plain"
        lifecycle = None if is_plain else replace(group.boot.lifecycle, restart_on=request.param)
        return replace(group, boot=replace(group.boot, lifecycle=lifecycle))

    return build


class Lab(World):
    """A world whose provider has only `slots` machines."""

    def __init__(self, group, slots):
        super().__init__(replace(group, count=0))
        self.slots, create = slots, self.provider._create_machine

        def create_if_free(identity, spec):
            if self.provider.world.size >= self.slots:
                raise NoRoom("all slots are taken", retry_after=3)
            return create(identity, spec)

        self.provider._create_machine = create_if_free
        self.change(group)
        self.run(100)

    @property
    def serving(self):
        """Return the commands of the ready nodes."""
        records = (node.record for node in self.cluster.state.nodes.values())
        return sorted(one.desired.boot.start_swactor_command for one in records if one.ready)

    def crash(self, name):
        if self.node(name).life:
            self.provider.exit(self.identity(name), 1)
        else:
            self.cluster.observe(name, self.node(name).attempt, NodeLost("exited with code 1", 1))
        self.settle()

    def fewest_serving_within(self, seconds):
        sizes = [len(self.serving)]
        self.cluster.after_message = lambda _: sizes.append(len(self.serving))
        self.run(seconds)
        return min(sizes)


def elsewhere(group):
    """Return the group with a change that needs new machines."""
    return replace(group, shape=replace(group.shape, image="other"))


@pytest.mark.parametrize(("count", "limit"), [(1, 1), (3, 1), (7, 1), (8, 2), (100, 25)])
def test_an_update_replaces_a_quarter_at_a_time(api, count, limit):
    lab = Lab(api("old", count), slots=100)

    lab.change(api("new", count))

    assert lab.serving.count("new") == limit
    lab.run(LONG)
    assert lab.serving == ["new"] * count


def test_the_quarter_follows_the_count(api):
    lab = Lab(api("old", 4), slots=100)

    lab.cluster.scale(g=12)

    assert lab.cluster.expanded.max_unavailable == {"g": 3}


@pytest.mark.parametrize("group", [job(count=4), gang(count=4), gang(count=4, restart="always")])
def test_jobs_and_gangs_do_not_roll(group):
    assert not expand_shape(shape(replace(group, rolls_by_default=True))).paced


def test_the_count_as_the_limit_replaces_all_at_once(api):
    lab = Lab(api("old"), slots=3)

    lab.change(api("new", max_unavailable=3))

    assert lab.serving == ["new"] * 3


def test_gaining_the_default_pace_needs_a_new_generation(api):
    lab = Lab(replace(api("old"), rolls_by_default=False), slots=3)
    same_generation = replace(lab.cluster.desired, groups=(api("old"),))

    with pytest.raises(ContentChanged):
        lab.cluster.update_desired(same_generation)


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_changed_address_restarts_its_users_at_once(is_edited):
    def group(version, **keys):
        return shape_changes.group(version, None, **keys).with_default_pace()

    world = shape_changes.running(group(1, name="s", count=1), group(1, names="s-0"))

    world.provider.host = "b"
    world.change(group(2, name="s", count=1), group(1 + is_edited, names="s-0"))

    assert world.cluster.converged


# -- too little capacity --------------------------------------------------------------------------


@pytest.mark.parametrize(("count", "slots", "fewest"), [(3, 2, 1), (16, 4, 3), (16, 8, 6)])
def test_nodes_that_had_no_machine_do_not_hold_up_the_update(api, count, slots, fewest):
    lab = Lab(api("old", count), slots)

    lab.change(elsewhere(api("new", count)))

    assert lab.serving.count("old") == fewest
    assert lab.fewest_serving_within(LONG) == fewest
    assert lab.serving == ["new"] * slots


def test_a_node_that_is_about_to_get_a_machine_counts_against_the_pace(api):
    lab = Lab(api("old", 2), slots=3)
    lab.provider.endpoint_delay = timedelta(seconds=10)
    lab.change(api("old", 3))

    lab.change(api("new", 3))

    assert lab.serving == ["old"] * 2
    assert lab.fewest_serving_within(LONG) == 2
    assert lab.serving == ["new"] * 3


@pytest.mark.parametrize(("entry", "free"), [(Availability.OPEN, 0), (Availability.FULL, 1)])
def test_a_node_with_a_list_of_providers_is_excused_only_if_none_is_open(api, entry, free):
    lab = Lab(api("old"), slots=2)
    lab.change(api("new"))
    backlog = Backlog(entries={"lab": EntryState(entry)})

    state = replace(lab.cluster.state, backlogs={"g": backlog})

    unplaced = [name for name in state.nodes if name not in lab.ready]
    assert free_turns("g", unplaced, state, lab.cluster.expanded) == free


def test_an_explicit_limit_counts_the_nodes_without_a_machine(api):
    lab = Lab(api("old", max_unavailable=1), slots=2)

    lab.change(api("new", max_unavailable=1))
    lab.run(LONG)

    assert lab.serving == ["old"] * 2


def sold_out(api):
    """Return a world in which an update has released one of four machines, and cannot get it back."""
    lab = Lab(api("old", 5), slots=4)
    lab.slots = 0
    lab.change(elsewhere(api("new", 5)))
    lab.run(LONG)
    return lab


def test_an_update_that_loses_a_machine_gives_up_no_other(api):
    lab = sold_out(api)

    lab.take_over()
    lab.cluster.scale(g=6)
    lab.run(LONG)

    assert lab.serving == ["old"] * 3
    assert "there is no capacity for it" in str(lab.status().stalled[0])


@pytest.mark.parametrize("is_drained_first", [False, True])
def test_the_end_of_a_drain_leaves_a_requested_restart_pending(api, is_drained_first):
    lab = Lab(api("old", 2), slots=9)
    lab.order("restart", "g-0")
    requests = [("move", "g-1"), ("restart", "g-1")][:: 1 if is_drained_first else -1]

    for request in (*requests, ("move", "g-1"), ("move",)):
        lab.order(*request)
    lab.run(LONG)

    assert [node.restarts for node in lab.status().nodes] == [1, 1]


def test_a_repair_that_gets_no_machine_makes_way_for_the_next(api):
    lab = Lab(api("old"), slots=2)
    lab.slots = 1

    for name in lab.ready:
        lab.lose(name)
    lab.run(LONG)

    assert lab.serving == []
    lab.run(LONG)
    assert lab.serving == ["old"]


def test_a_further_version_goes_through_on_the_machines_that_are_left(api):
    lab = sold_out(api)
    lab.slots = 3

    lab.change(elsewhere(api("fixed", 5)))

    assert lab.fewest_serving_within(LONG) == 2
    assert lab.serving == ["fixed"] * 3


def test_quick_changes_do_not_each_take_down_another_node(api):
    lab = Lab(api("old"), slots=3)
    lab.provider.endpoint_delay = lab.cluster._driver._retry.stable_after

    for version in "123":
        lab.change(elsewhere(api(version)))
        lab.run(2)

    assert lab.serving == ["old"] * 2


def test_the_only_node_with_a_machine_waits_and_the_status_gives_the_way_out(api):
    lab = Lab(api("old", 2), slots=1)

    lab.change(elsewhere(api("new", 2)))
    assert not lab.status().stalled
    lab.run(LONG)

    assert lab.serving == ["old"]
    said = (
        "the change of g is stalled by g-1: there is no capacity for it; the nodes that wait for "
        "their turn keep running; add capacity, lower the count, or accept more downtime with "
        "max_unavailable = 2"
    )
    assert lab.status().warnings == (said,)
    assert lab.told("warning") == [f"None {said}"]

    lab.change(api("new", 2, max_unavailable=2))
    lab.run(LONG)
    assert lab.serving == ["new"]


def test_a_broken_version_is_named_as_the_cause_although_capacity_is_short(api):
    lab = Lab(api("old"), slots=2)
    lab.change(api("broken"))

    for _ in range(3):
        lab.run_until(lambda: "broken" in lab.serving, LONG)
        [name] = (n for n in lab.ready if lab.cluster.state.nodes[n].trial_time)
        lab.crash(name)
    lab.run_until(lambda: "broken" in lab.serving, LONG)

    assert lab.serving == ["broken", "old"]
    assert "no capacity" not in str(lab.status().stalled[0])
    lab.change(api("fixed"))
    lab.run(LONG)
    assert lab.serving == ["fixed"] * 2


def test_a_further_version_begins_with_the_node_that_has_not_passed_its_trial(api):
    lab = Lab(api("first", 2), slots=9)
    lab.change(api("proven", 2))
    lab.run(LONG)
    lab.order("restart", "g-1")

    lab.change(api("next", 2))

    assert lab.node("g-0").record.desired.boot.start_swactor_command == "proven"
    assert lab.serving == ["next", "proven"]


def test_of_two_nodes_on_trial_the_one_that_has_served_longer_goes_last(api):
    lab = Lab(api("first", 2), slots=9)
    lab.change(api("second", 2, max_unavailable=2))
    lab.run(1)
    lab.crash("g-1")
    lab.run_until(lambda: len(lab.ready) == 2, LONG)
    assert trials(lab) == ["g-0", "g-1"]

    lab.change(api("third", 2))

    assert lab.node("g-0").record.desired.boot.start_swactor_command == "second"


# -- who gets a trial -----------------------------------------------------------------------------


def trials(lab):
    return [name for name, node in sorted(lab.cluster.state.nodes.items()) if node.trial_time]


def test_neither_the_first_start_nor_a_higher_count_has_a_trial(api):
    lab = Lab(api("old", 1), slots=9)

    lab.change(api("old", 2))

    assert trials(lab) == []


def test_a_requested_restart_has_a_trial(api):
    lab = Lab(api("old"), slots=9)

    lab.order("restart", "g")

    assert trials(lab) == ["g-0"]


@pytest.mark.parametrize("limit", [None, 1])
def test_a_node_that_is_added_with_a_change_is_tried_before_the_old_one_goes(api, limit):
    lab = Lab(api("old", 1, max_unavailable=limit), slots=9)

    lab.change(api("new", 2, max_unavailable=limit))
    lab.run(4)

    assert lab.serving == ["new", "old"]
    lab.run(2)
    assert lab.serving == ["new", "new"]


# -- a single crash -------------------------------------------------------------------------------


def with_crashed_node(api, *, was_updated):
    """Return a world in which g-0 has just crashed, 20 seconds or less after its start."""
    lab = Lab(api("first" if was_updated else "good"), slots=9)
    lab.change(api("good"))
    if not was_updated:
        lab.change(api("good", 0))
        lab.run(5)
        lab.change(api("good"))
    lab.run(20)
    lab.crash("g-0")
    return lab


@pytest.mark.parametrize("was_updated", [False, True])
@pytest.mark.parametrize("pause", [0, 2, 10])
def test_one_crash_does_not_stall_the_restart_of_another_node(api, was_updated, pause):
    lab = with_crashed_node(api, was_updated=was_updated)
    lab.provider.endpoint_delay = timedelta(seconds=4)
    lab.run(pause)

    lab.order("restart", "g-1")
    lab.run(15)

    assert not lab.told("warning") and not lab.status().warnings
    assert lab.status().converged


def test_a_second_crash_stalls_the_restart_of_another_node(api):
    lab = with_crashed_node(api, was_updated=False)
    lab.run(10)
    lab.crash("g-0")
    lab.run(10)

    lab.order("restart", "g-1")
    lab.run(20)

    assert "stalled by g-0: it failed soon after" in str(lab.status().stalled[0])


def test_one_crash_of_a_new_version_stalls_its_update(api):
    lab = Lab(api("old"), slots=9)
    lab.change(api("new"))
    lab.run(2)

    lab.crash("g-0")
    lab.run(30)

    assert lab.serving == ["new", "old", "old"]
    assert "stalled by g-0: it failed soon after" in str(lab.status().stalled[0])
