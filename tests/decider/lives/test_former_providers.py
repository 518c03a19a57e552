"""An edit of a job's list of providers repeats and stops nothing."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.messages import NEXT_GENERATION, OrderNodes
from tests.kits.decider.lives_kit import job
from tests.kits.decider.several_providers import Several, entry, sweep

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def trials(*providers, count=3, **keys):
    """Return a job whose `env` differs by provider.  A single provider is named, not listed."""

    def with_env(alone):
        env = {"AT": alone.provider, **alone.boot.env}
        return replace(alone, boot=replace(alone.boot, env=env))

    group = sweep(count, *(entry(name, 1) for name in providers), **keys)
    group = group.changed_on_each_provider(with_env)
    return group if len(providers) > 1 else replace(group, providers=())


def begun(*groups, lab=1):
    world = Several(*groups, desk=1, lab=lab)
    world.run(5)
    return world


def starts(world, node):
    lives = ((kind, life) for kind, at in world.at.items() for life in at.lives.started)
    own = ((kind, life.session.boot) for kind, life in lives if life.identity.node == node)
    return sorted(f"{boot.start_swactor_command} on {kind}" for kind, boot in own)


def apply_no_restart(world, group):
    world.cluster.tell(OrderNodes("spare", (), shape=shape(group, generation=NEXT_GENERATION)))
    world.settle()


@pytest.mark.parametrize("edit", ["desk", "lab", "memory", "lab desk", "memory desk"])
def test_results_and_running_tasks_outlast_an_edit_of_the_list_and_its_undoing(edit):
    best = job("best", after=("g",))
    world = begun(trials("desk", "lab"), best)
    world.exit("g-1")

    world.change(trials(*edit.split()), best)
    world.work()
    world.change(trials("desk", "lab"), best)
    world.work()

    assert {*world.states.values()} == {"succeeded"}
    assert [len(starts(world, node)) for node in world.states] == [1, 1, 1, 1]


@pytest.mark.parametrize("edit", ["desk", "desk memory"])
def test_a_retry_leaves_the_removed_provider_and_keeps_its_count_of_tries(edit):
    world = begun(trials("desk", "lab", count=2))
    world.exit("g-0")
    world.change(trials(*edit.split(), count=2))

    world.exit("g-1", code=1)
    world.run(60)

    assert starts(world, "g-1") == ["run on desk", "run on lab"]
    assert world.cluster.state.nodes["g-1"].life.tries == 1


@pytest.mark.parametrize("full", ["lab", "batch"])
def test_a_task_that_only_waits_at_the_removed_provider_leaves(full):
    world = begun(trials("desk", full, count=2), lab=0)

    world.change(trials("desk", count=2))
    world.at["lab"].slots = 1
    world.work()

    assert starts(world, "g-1") == ["run on desk"]


def test_a_task_in_its_setup_goes_on_to_its_command():
    world = begun(trials("desk", "lab", setup="install"))

    world.change(trials("desk", setup="install"))
    world.work()

    assert starts(world, "g-1") == ["install on lab", "run on lab"]


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("edit", [{"command": "new"}, {"env": {"X": "1"}}])
def test_a_later_edit_of_the_job_reaches_the_work_of_a_removed_provider(edit, has_ended):
    world = begun(trials("desk", "lab"))
    world.change(trials("desk"))
    if has_ended:
        world.exit("g-1")

    world.change(trials("desk", **edit))
    world.work()

    assert starts(world, "g-1") == [f"{edit.get('command', 'run')} on desk", "run on lab"]


def test_an_edit_of_the_remaining_provider_spares_the_work_of_a_removed_one():
    world = begun(trials("desk", "lab"))

    world.change(trials("desk", env={"AT": "new"}))
    world.work()

    assert starts(world, "g-0") == ["run on desk", "run on desk"]
    assert starts(world, "g-1") == ["run on lab"]


def test_a_success_with_earlier_settings_outlasts_a_change_to_a_list():
    world = begun(trials("desk", parallel=1))
    apply_no_restart(world, trials("desk", parallel=1, command="new"))
    world.exit("g-0")

    world.change(trials("lab", "desk", command="new"))
    world.work()

    assert starts(world, "g-0") == ["run on desk"]


def test_another_name_without_any_list_still_repeats_the_job():
    world = begun(trials("desk", count=1))
    world.exit("g-0")

    world.change(trials("lab", count=1))
    world.work()

    assert starts(world, "g-0") == ["run on desk", "run on lab"]
