"""With `apply --no-restart`, jobs that have begun keep their settings."""

import random
from functools import partial

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.messages import NEXT_GENERATION, DesiredNodeShape, OrderNodes
from tests.kits.decider.lives_kit import World, gang, grid, job, service

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]

LARGER = DesiredNodeShape(options={"memory": "8G"})
BEST = job("best", after=("g",))


def apply_no_restart(world, *groups, code=None):
    new = replace(shape(*groups, generation=NEXT_GENERATION), code=code or {})
    world.cluster.tell(OrderNodes("spare", (), code or {}, shape=new))
    world.settle()


def commands(world, count):
    return [" ".join(command for _, command in world.commands(f"g-{n}")) for n in range(count)]


def set_up(world):
    world.exit(*(node for node in world.running if ".pool" in node))


def finish(world):
    while world.running:
        world.exit(*world.running)
    assert world.status().finished


def edited_sweep():
    """Return a sweep with a new command, in which g-0 had succeeded, g-1 failed and g-2 begun."""
    world = World(grid(*"abc", retries=0))
    world.exit("g-0")
    world.exit("g-1", code=1)
    apply_no_restart(world, grid(*"abc", retries=0, command="new"))
    return world


@pytest.mark.parametrize("takes_over", [False, True])
@pytest.mark.parametrize(
    ("keys", "edit"),
    [({}, {}), ({}, {"shape": LARGER}), ({"restart_on": "new-machine"}, {}), ({"reuse": True}, {})],
)
def test_begun_jobs_and_their_retries_keep_the_command_and_the_others_get_the_new(
    keys, edit, takes_over
):
    world = World(grid(*"abcd", parallel=2, **keys))
    set_up(world)
    world.exit("g-0")

    apply_no_restart(world, grid(*"abcde", parallel=2, command="new", **keys, **edit))
    if takes_over:
        world.take_over(60)

    assert world.status().converged
    world.exit("g-1", code=1)
    world.run(120)
    finish(world)
    assert commands(world, 5) == ["run", "run run", "run", "new", "new"]


def test_new_code_alone_reaches_only_the_queued_job():
    world = World(grid(*"ab", parallel=1), code={"g": "old"})

    apply_no_restart(world, grid(*"ab", parallel=1), code={"g": "new"})

    assert (world.running["g-0"].life.code, world.cluster.desired.pinned) == ("old", ())
    world.exit("g-0")
    assert world.running["g-1"].life.code == "new"


def test_a_gang_retries_as_it_began_and_a_plain_apply_restarts_all_of_it():
    world = World(gang(count=2))
    apply_no_restart(world, gang(count=2, command="new"))
    world.exit("g-1", code=1)
    world.run(120)
    world.exit("g-0")

    world.order("update", "g")

    assert commands(world, 2) == ["run run new"] * 2


@pytest.mark.parametrize(
    ("verb", "name", "expected"),
    [
        ("update", "g", ["run", "run new", "run new"]),
        ("rerun", "g", ["run", "run new", "run"]),
        ("restart", "g-0", ["run new", "run", "run"]),
        ("evict", "g-2", ["run", "run", "run run"]),
    ],
)
def test_a_job_that_is_asked_to_start_over_gets_the_new_command(verb, name, expected):
    world = edited_sweep()

    world.order(verb, name)
    world.run(120)

    assert commands(world, 3) == expected


def test_a_job_that_was_stopped_without_saved_files_starts_with_the_new_command():
    world = edited_sweep()

    world.order("stop", "g")
    world.order("start", "g")

    assert commands(world, 3) == ["run", "run", "run new"]


@pytest.mark.parametrize("takes_over", [False, True])
@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ({"command": "new", "parallel": 2}, ["run"] * 3),
        ({"command": "run"}, ["run"] * 3),
        ({"command": "new", "shape": LARGER}, ["run", "run new", "run new"]),
        ({"command": "newer"}, ["run newer"] * 3),
    ],
)
def test_a_plain_apply_of_a_further_edit_restarts_jobs_as_usual(edit, expected, takes_over):
    world, edited = edited_sweep(), grid(*"abc", retries=0, **edit)

    if takes_over:
        world.take_over(edited=shape(edited, generation=9).canonical())
    else:
        world.change(edited)

    assert commands(world, 3) == expected


def test_each_job_keeps_its_own_version_through_several_edits():
    world = World(grid("a"))

    apply_no_restart(world, grid(*"ab", command="new"))
    apply_no_restart(world, grid(*"abc", command="newer"))

    assert commands(world, 3) == ["run", "new", "newer"]


def test_a_job_that_keeps_its_command_gets_more_retries_and_outputs_and_loses_no_output():
    world = World(job(outputs=("old",)))

    apply_no_restart(world, job(outputs=("new",), retries=9, command="new"))

    lifecycle = world.node("g-0").record.desired.boot.lifecycle
    assert (lifecycle.outputs, lifecycle.retries) == (("new", "old"), 9)
    assert commands(world, 1) == ["run"]


def test_a_removed_success_is_kept_when_its_row_returns():
    world = World(grid(*"abc"))
    world.exit("g-0")
    world.order("stop", "g-1")

    apply_no_restart(world, grid("c", command="new"))
    assert set(world.running) == {"g-2"}
    apply_no_restart(world, grid(*"abc", command="new"))

    assert commands(world, 3) == ["run", "run new", "run"]


def test_a_resume_gives_the_new_command_to_an_unseen_failure_and_no_new_code_to_a_retry():
    world = World(grid(*"ab"), code={"g": "old"})
    apply_no_restart(world, grid(*"ab", command="new"), code={"g": "new"})
    stored = world.resumed(shape(grid(*"ab", command="new")))
    world.provider.world._sessions.clear()
    assert world.provider.exit(world.identity("g-0"), 1)

    world.take_over(60, old_file=stored)
    world.run(120)
    world.exit("g-1", code=1)
    world.run(120)

    assert commands(world, 2) == ["run new", "run run"]
    assert [world.running[node].life.code for node in ("g-0", "g-1")] == ["new", "old"]


def test_a_later_step_is_not_interrupted_but_runs_again_for_new_rows_once_it_has_ended():
    world, best = World(grid("a"), BEST), job("best", after=("g",), command="new")
    world.exit("g-0")

    apply_no_restart(world, grid(*"ab"), best)
    assert "best-0 is running" in world.told("refused")[-1]
    world.exit("best-0")
    apply_no_restart(world, grid(*"ab"), best)

    finish(world)
    assert [command for _, command in world.commands("best-0")] == ["run", "new"]


@pytest.mark.parametrize(
    ("first", "then", "cause"),
    [
        (service(), service(command="new"), "the service g would have to restart"),
        (group("g"), replace(group("g"), shape=LARGER), "the service g would have to restart"),
        (job(), group("g"), "become a service"),
        (job(), grid("a"), "`matrix`"),
        (job(), gang(count=1), "`together`"),
        (gang(count=2), gang(count=3), "size of its gang"),
        (job(), job(env={"DB": "address:db-0"}), "addresses"),
        (job(), job(reuse=True), "reuses"),
        (job(reuse=True), job(reuse=True, setup="more"), "reuses"),
    ],
)
def test_an_edit_that_needs_a_restart_is_refused_and_changes_nothing(first, then, cause):
    world = World(first, service("db"))
    set_up(world)
    before = world.cluster.desired

    apply_no_restart(world, then, service("db"))

    assert cause in world.told("refused")[-1]
    assert world.cluster.desired == before


@pytest.mark.parametrize("reuse", [False, True])
def test_a_running_row_can_be_removed_without_restarts_only_after_it_is_cancelled(reuse):
    world, fewer = World(grid(*"abc", parallel=2, reuse=reuse)), grid("b", parallel=2, reuse=reuse)
    set_up(world)

    apply_no_restart(world, fewer)
    assert "first run `cancel g-0`" in world.told("refused")[-1] and "g-0" in world.running
    world.order("cancel", "g-0", "g-2")
    apply_no_restart(world, fewer)

    finish(world)
    assert "g-0" not in world.states and commands(world, 2) == ["run", "run"]


def test_undoing_a_cancellation_gives_the_job_only_the_edits_made_since_it_was_cancelled():
    world = World(grid(*"abc"))
    world.order("cancel", "g-0")
    apply_no_restart(world, grid(*"abc", command="new"))
    world.order("cancel", "g-1")

    world.order("start", "g")

    assert commands(world, 3) == ["run new", "run run", "run"]


@pytest.mark.parametrize("first_command", ["run", "older"])
@pytest.mark.parametrize(
    ("command", "code", "expected"),
    [("run", "1", "new"), ("run", "2", "old"), ("other", "1", "old")],
)
def test_a_running_job_gets_a_new_summary_unless_the_code_or_command_changes_with_it(
    first_command, command, code, expected
):
    world = World(job(command=first_command, outputs=("old",), summary="old"), code={"g": "1"})
    apply_no_restart(world, job(outputs=("old",), summary="old"))

    apply_no_restart(world, job(command=command, outputs=("new",), summary="new"), code={"g": code})

    assert world.node("g-0").record.desired.boot.lifecycle.summary == expected


@pytest.mark.parametrize("seed", range(12))
def test_random_edits_without_restarts_interrupt_no_job_and_repeat_no_success(seed):
    dice = random.Random(seed)
    keys = {"parallel": 2, "retries": 1, "outputs": ("o",), "reuse": seed % 3 == 0}
    world = World(grid(*"abc", **keys), BEST)
    starts_at_success = {}

    for step in range(30):
        tasks = [name for name in world.states if name.startswith("g-")]
        running = {name: world.commands(name) for name in world.running if ".pool" not in name}
        match action := dice.choice(["edit", "edit", "exit", "exit", "kill", "cancel", "start"]):
            case "edit":
                rows = dice.sample("abcdef", dice.randint(3, 6))
                apply_no_restart(world, grid(*rows, command=f"v{step % 3}", **keys), BEST)
            case "kill":
                world.take_over()
            case "exit":
                world.exit(*[*running][:1], code=dice.choice([0, 0, 1]))
            case _:
                world.order(action, dice.choice(tasks))
        world.run(60)
        set_up(world)

        for name in running if action in {"edit", "kill"} else ():
            assert name in world.running and world.commands(name) == running[name]
        for name in world.states.keys() & tasks:
            if world.states[name] == "succeeded":
                starts_at_success.setdefault(name, world.commands(name))
        assert starts_at_success == {name: world.commands(name) for name in starts_at_success}
    finish(world)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("is_removed", [False, True])
def test_a_job_that_comes_back_gets_the_latest_code_and_keeps_it_for_retries(is_removed, is_killed):
    rows = partial(grid, parallel=1, outputs=("o",))
    world = World(rows(*"ab"), code={"g": "old"})
    world.change(rows("b")) if is_removed else world.order("cancel", "g-0")
    world.order("update", "g", code={"g": "new"})

    world.change(rows(*"ab")) if is_removed else world.order("start", "g-0")
    if is_killed:
        world.take_over()
    world.exit("g-1")

    assert world.running["g-0"].life.code == "new"
    world.order("spare", code={"g": "newer"})
    world.exit("g-0", code=1)
    world.run(120)
    assert world.running["g-0"].life.code == "new"


@pytest.mark.parametrize("steps", ["edit cancel code start", "cancel code start edit"])
def test_a_cancelled_job_starts_again_with_both_the_new_command_and_the_new_code(steps):
    world = World(grid(*"ab", parallel=1), code={"g": "old"})

    for step in steps.split():
        if step == "edit":
            apply_no_restart(world, grid(*"ab", parallel=1, command="new"))
        elif step == "code":
            world.order("spare", code={"g": "new"})
        else:
            world.order(step, "g-0")
    world.exit("g-1")

    assert (commands(world, 1), world.running["g-0"].life.code) == (["run new"], "new")


def test_a_cancelled_gang_gets_the_latest_code_even_if_a_member_had_exited():
    world = World(gang(), code={"g": "old"})
    world.exit("g-0")
    world.order("cancel", "g")
    world.order("update", "g", code={"g": "new"})

    world.order("start", "g")

    assert {session.life.code for session in world.running.values()} == {"new"}
