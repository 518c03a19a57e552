"""What the status and the events say about tasks that fail over, and about their entries."""

import pytest

from cluster_reconciler.actors.interfaces.cli.formatting import node_table_lines
from cluster_reconciler.actors.reports.events import EventKind
from cluster_reconciler.actors.reports.provider_lists import listed_provider_text
from cluster_reconciler.actors.runs.control.api.jobs import failover_text
from cluster_reconciler.decider.state import Availability
from cluster_reconciler.messages import Room
from tests.kits.decider.several_providers import Several, entry, sweep

pytestmark = pytest.mark.slow


def begun(count, *entries, desk=1, lab=1, **keys):
    world = Several(sweep(count, *entries, **{"retries": 1} | keys), desk=desk, lab=lab)
    world.run(10)
    return world


def use_up_tries(world, *tasks):
    for _ in range(2):
        world.exit(*tasks, code=1)


def task_of(world, index=0):
    return world.cluster.status().nodes[index]


def line_of(world, index):
    return listed_provider_text(world.cluster.status().entries[index])


def said(world, kind):
    return [event.text for event in world.cluster.events if event.kind is kind]


def test_a_task_that_fails_over_says_where_it_has_failed_and_what_it_waits_for():
    world = begun(1, "desk", entry("lab", wait=600, failover=True))

    use_up_tries(world, "g-0")

    status = world.cluster.status()
    [task] = status.nodes
    assert (task.result, task.failover.failed_on, task.failover.awaits) == (
        None,
        ("desk",),
        ("lab",),
    )
    assert task.waits_for.startswith("capacity on lab (opens in 9m")
    assert task.until == world.backlog.stalls_at is not None
    assert (
        "`hosts resume desk` lets the task return"
        in node_table_lines(status.nodes, status.at)[-1][0]
    )


def test_nothing_of_the_failure_outlives_the_success():
    world = begun(1, "desk", entry("lab", failover=True))
    use_up_tries(world, "g-0")
    world.run(30)
    assert failover_text(task_of(world).failover) == "has failed on desk"

    world.exit("g-0")

    status = world.cluster.status()
    assert (task_of(world).result, task_of(world).failover) == ("succeeded", None)
    assert (status.failure, status.warnings) == (None, ())
    assert said(world, EventKind.GIVEN_UP) == []
    assert said(world, EventKind.RESTARTED)[-1] == "restarting (restart 2) on lab"


def test_a_failure_without_the_key_names_it():
    world = begun(1, "desk", "lab")

    use_up_tries(world, "g-0")

    advice = "`failover = true` for lab in the provider list would let it run there"
    assert failover_text(task_of(world).failover) == f"has failed on desk; {advice}"
    [text] = said(world, EventKind.GIVEN_UP)
    assert text.startswith(f"failed, and is not tried again ({advice}): ")


def test_a_failed_task_says_that_it_may_revive_only_while_others_go_on():
    world = begun(2, "desk", "lab")

    use_up_tries(world, "g-0")
    assert "runs again if a task succeeds on lab" in failover_text(task_of(world).failover)
    assert "unless a task succeeds on lab" in said(world, EventKind.GIVEN_UP)[0]

    use_up_tries(world, "g-1")
    assert task_of(world).failover.revives_on == ()


def test_a_typo_shows_while_the_job_waits_in_a_queue():
    world = begun(2, "desk", entry("batch", 2, failover=True))

    use_up_tries(world, "g-0")

    [warning] = world.cluster.status().warnings
    assert warning.startswith("g has had no success, and 1 task failed on desk")
    assert "`max_failures`" in warning
    assert task_of(world).failover.awaits == ("batch",)


def test_the_entries_say_why_a_queue_is_not_left_after_only_failures():
    entries = entry("desk", 3), entry("batch", 1), entry("spot", 1, wait=100)
    world = Several(sweep(4, *entries, retries=0), desk=3)
    world.run(1)
    world.exit(*world.on("desk"), code=1)

    world.run(60)
    assert line_of(world, 0).endswith("only failed here; `hosts resume desk` allows moves again")
    world.run(60)

    assert line_of(world, 2).endswith("only failed; `failover = true` lets it rent")


def test_an_entry_says_that_it_shows_no_room_or_was_visited_in_vain():
    world = begun(1, entry("batch", 1), "lab", lab=0)
    world.run(120)
    assert line_of(world, 1).endswith("queue until a check finds capacity here")

    world.at["lab"].room_for = lambda *_: Room.FREE
    world.run(1200)

    assert "one got no machine here; `hosts resume lab`" in line_of(world, 1)


def test_a_failing_entry_says_when_it_gets_one_more_task_and_is_announced_once():
    world = begun(9, "desk", entry("lab", 1))
    for _ in range(3):
        use_up_tries(world, *world.on("desk"))
    assert "and it gets one more task in" in line_of(world, 0)

    world.run(120)

    assert line_of(world, 0).startswith(
        "set aside: tasks have failed on it, so it gets one task at"
    )
    [text] = (text for text in said(world, EventKind.WARNING) if "hosts resume" in text)
    assert text.startswith("desk pauses, and then gets a single task of g")


def test_an_entry_that_has_closed_again_names_the_machines_that_boot():
    world = Several(sweep(3, "desk", entry("spot", 2, wait=60)), desk=1)
    world.at["spot"].script.lookup().not_yet(looks=None)

    world.run(70)

    spot = world.cluster.status().entries[1]
    assert (spot.state, spot.billing) == (Availability.CLOSED, ("g-1", "g-2"))
    assert listed_provider_text(spot).startswith(
        "still pays for the machines of g-1, g-2; opens once"
    )


def test_an_entry_that_is_open_for_lack_of_an_alternative_is_not_announced_again():
    world = begun(20, "desk", "lab")
    for _ in range(3):
        use_up_tries(world, *world.on("desk"))
    states = [world.entries[0]]

    world.at["lab"].slots = 0
    use_up_tries(world, *world.on("lab"))
    world.run(60)
    states.append(world.entries[0])
    world.at["lab"].slots = 1
    world.run(600)

    assert [*states, world.entries[0]] == ["failing", "full", "failing"]
    assert sum("hosts resume" in text for text in said(world, EventKind.WARNING)) == 1
