"""A listed provider that does not work is set aside, and costs no task its result."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.messages import Budget, CommandEnded, EndCause, LifeEnd
from cluster_reconciler.messages.money import RENTALS_MAX
from tests.kits.decider.several_providers import Several, entry, sweep

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def with_desk_set_aside():
    world = Several(sweep(9, entry("desk", 3), entry("memory", 1), retries=0), desk=3)
    world.run(1)
    world.exit(*world.on("desk"), code=1)
    return world


def take_back(world, task="g-0"):
    """The cloud ends the task's machine before its command has begun."""
    node = world.node(task)
    end = LifeEnd(node.life.number, EndCause.STOPPED, "it was outbid", is_last=True)
    world.cluster.observe(task, node.attempt, CommandEnded(node.record.bootstrap.session_id, end))
    world.run(70)


@pytest.mark.parametrize(
    "keys",
    [
        {"restart_on": "same-machine"},
        {"restart_on": "new-machine"},
        {"setup": "x"},
        {"parallel": 1},
    ],
    ids=str,
)
def test_all_tasks_succeed_beside_a_provider_on_which_everything_fails(keys):
    world = Several(sweep(8, "desk", "lab", retries=1, **keys), desk=2, lab=1)

    world.work(broken={"desk"})

    assert {*world.states.values()} == {"succeeded"}


def test_a_single_refunded_try_waits_for_the_provider_that_works():
    world = Several(sweep(2, "desk", "lab", retries=1), desk=1, lab=1)

    world.work(broken={"desk"})

    assert {*world.states.values()} == {"succeeded"}


def test_a_task_gets_a_last_try_at_home_if_the_provider_that_works_stays_full():
    world = Several(sweep(2, "desk", "lab", retries=1), desk=1, lab=1)
    world.run(1)
    world.at["lab"].slots = 0
    world.exit("g-1")
    world.exit("g-0", code=1)
    world.exit("g-0", code=1)
    assert world.entries == ["open", "full"]

    world.run(1800)

    assert world.on("desk") == ["g-0"]


def test_a_provider_that_was_set_aside_is_used_once_the_other_has_spent_the_budget():
    tasks = sweep(4, entry("desk", 3), entry("spot", 1), retries=0)
    world = Several(tasks, desk=3, budget=Budget(total=1))
    world.run(1)
    world.exit(*world.on("desk"), code=1)

    world.run(3600)

    assert (world.entries, world.on("desk")) == (["open", "budget_spent"], ["g-3"])


def test_a_refund_lets_a_sweep_go_on_that_had_reached_max_failures():
    world = Several(sweep(5, "desk", "lab", retries=1, max_failures=1), desk=1, lab=1)
    world.run(1)
    world.exit("g-0", code=1)
    world.exit("g-0", code=1)

    world.work()

    assert {*world.states.values()} == {"succeeded"}


def test_a_job_that_fails_everywhere_ends():
    world = Several(sweep(8, "desk", "lab", retries=1), desk=1, lab=1)

    world.work(broken={"desk", "lab"})

    assert {*world.states.values()} == {"failed"}


@pytest.mark.parametrize("keys", [{"retries": 0}, {"final_exit_codes": (1,)}], ids=str)
def test_a_task_that_must_not_be_repeated_gets_no_refund(keys):
    world = Several(sweep(2, "desk", "lab", **keys), desk=1, lab=1)

    world.work(broken={"desk"})

    assert world.states == {"g-0": "failed", "g-1": "succeeded"}


def test_a_provider_is_set_aside_after_three_tasks_until_the_user_resumes_it():
    world = with_desk_set_aside()
    assert (world.entries, world.on("desk")) == (["failing", "at_limit"], [])
    assert any("`hosts resume desk`" in text for text in world.told("warning"))

    world.order("resume", "desk")

    assert len(world.on("desk")) == 3


@pytest.mark.parametrize(("code", "state"), [(0, "at_limit"), (1, "failing")])
def test_a_provider_that_has_worked_gets_one_more_chance_after_bad_rows_without_tries(code, state):
    world = Several(sweep(12, entry("desk", 1), entry("spot", 1), retries=0), desk=1)
    world.run(1)
    for earlier_code in (0, 1, 1, 1):
        world.exit(*world.on("desk"), code=earlier_code)
    assert world.entries[0] == "failing"

    world.exit(*world.on("spot"))
    [task] = world.on("desk")
    world.exit(task, code=code)
    world.exit(*world.on("spot"))

    assert world.entries[0] == state


def test_a_provider_that_has_never_worked_costs_no_further_task_its_only_try():
    world = with_desk_set_aside()

    world.work(broken={"desk"})

    assert [*world.states.values()].count("failed") == 3


def test_an_edit_of_its_settings_lets_a_provider_back_in():
    tasks = sweep(4, entry("desk", 1), entry("lab", 3), retries=1)
    world = Several(tasks, desk=1, lab=3)
    world.work(broken={"lab"})
    assert world.entries == ["open", "failing"]
    desk, lab = tasks.providers
    repaired = replace(lab, boot=replace(lab.boot, env={"PATH": "/opt/bin"}))

    world.change(replace(tasks, providers=(desk, repaired)))

    assert world.entries == ["open", "open"]


def test_a_provider_stays_set_aside_through_a_takeover():
    world = with_desk_set_aside()

    world.take_over()

    assert (world.entries[0], world.on("desk")) == ("failing", [])


def test_the_last_provider_of_a_list_is_never_set_aside():
    world = with_desk_set_aside()

    world.change(sweep(9, entry("desk", 3), retries=0))

    assert len(world.on("desk")) == 3


def test_unusable_rentals_fail_a_task_only_when_no_provider_is_left():
    world = Several(sweep(1, entry("spot", 1), entry("demand", 1), retries=0, setup="x"))
    world.run(1)

    for _ in range(RENTALS_MAX):
        take_back(world)
    assert world.on("demand") == ["g-0"]
    for _ in range(RENTALS_MAX):
        take_back(world)

    assert world.states == {"g-0": "failed"}


def test_each_copy_of_the_state_names_the_providers_that_were_unusable_at_its_time():
    world = Several(sweep(1, entry("spot", 1), "lab", setup="x"))
    world.run(1)
    states = [world.cluster.state.copied()]

    for _ in range(RENTALS_MAX):
        take_back(world)
    states.append(world.cluster.state.copied())
    world.order("resume", "spot")
    states.append(world.cluster.state.copied())

    assert [state.faults_of("g").unusable for state in states] == [set(), {"spot"}, set()]


def test_a_success_clears_a_provider_of_its_unusable_rentals():
    world = Several(sweep(2, entry("spot", 2), "lab", setup="x"))
    world.run(1)
    for _ in range(RENTALS_MAX):
        take_back(world)
    world.exit("g-1")  # Its setup.
    assert world.entries[0] == "failing"

    world.exit("g-1")

    assert world.on("spot") == ["g-0"]


def test_a_failed_task_gets_a_try_back_after_the_list_is_cut_to_the_working_provider():
    listed = sweep(2, "lab", "desk", retries=1, restart_on="same-machine")
    world = Several(listed, lab=1, desk=1)
    world.run(1)
    world.exit("g-1", code=1)
    world.exit("g-1", code=1)
    assert world.states["g-1"] == "failed"

    world.change(listed.on("lab"))
    world.work()

    assert {*world.states.values()} == {"succeeded"}
