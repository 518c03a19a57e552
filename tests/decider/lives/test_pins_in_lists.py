"""With `apply --no-restart`, a begun task keeps its code and settings on each provider of a list."""

import random

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.reports.versions import CodeVersionComparer
from cluster_reconciler.actors.runs.manager.changes.no_restart import reverted_jobs
from cluster_reconciler.actors.testing.words import NO_JITTER, shape
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.lives.pins import jobs_with_old_settings
from cluster_reconciler.messages import NEXT_GENERATION, DesiredNodeShape
from cluster_reconciler.messages.shape import ShapeError
from tests.kits.decider.several_providers import Several, entry, sweep
from tests.kits.trace.replay_kit import replayed, trace_world

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("quiet_log")]


def trials(providers, rows="abc", gpus=None, failover=False, **keys):
    """Return a sweep with one place, its own `env` and a GPU on each provider.

    A single provider is named, not listed.
    """

    def with_own_keys(alone):
        gpu = (gpus or {}).get(alone.provider, "small")
        boot = replace(alone.boot, env={"AT": alone.provider, **alone.boot.env})
        return replace(alone, boot=boot, shape=replace(alone.shape, gpu_name=gpu))

    names = providers.split()
    group = sweep(
        len(rows),
        *(entry(name, 1, failover=failover) for name in names),
        restart_on="new-machine",
        **keys,
    )
    group = replace(group, matrix=tuple({"x": row} for row in rows))
    group = group.changed_on_each_provider(with_own_keys)
    return group if len(names) > 1 else replace(group, providers=(), parallel=1)


def begun(group):
    world = Several(group, desk=1, lab=1)
    world.run(5)
    return world


def apply_no_restart(world, group, code="first"):
    new = replace(shape(group, generation=NEXT_GENERATION), code={"g": code})
    world.cluster.update_desired(new, restart=False)
    world.run(5)


def starts(world, node):
    """Return the provider, command, code and GPU of each of the task's starts, by attempt."""
    found = []
    for kind, provider in world.at.items():
        for life in provider.lives.started:
            if life.identity.node == node:
                boot = life.session.boot
                assert boot.env["AT"] == kind
                words = f"{kind} {boot.start_swactor_command} {life.session.life.code}"
                found.append((life.identity.attempt, words))
    return [words for _, words in sorted(found)]


def gpu(world, node):
    return world.cluster.state.nodes[node].record.desired.shape.gpu_name


def old_commands(world):
    versions = CodeVersionComparer(expand_shape(world.cluster.desired))
    nodes = world.cluster.state.nodes
    return sorted(name for name in nodes if versions.version_fields(nodes[name])["has_old_command"])


def retry_elsewhere(world, node, provider):
    """Fail the task at a provider that then has no room, and give it time to start elsewhere."""
    world.at[provider].slots = 0
    world.exit(node, code=1)
    world.run(120)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("desk lab", "desk lab"),
        ("desk lab", "lab desk"),
        ("desk lab", "memory desk"),
        ("desk lab", "desk"),
        ("desk lab", "memory"),
        ("desk", "lab desk"),
        ("desk", "lab memory"),
    ],
)
def test_begun_tasks_finish_as_they_began_and_the_others_get_the_edit(before, after):
    world = begun(trials(before))
    running = {name: starts(world, name) for name in (*world.on("desk"), *world.on("lab"))}

    apply_no_restart(world, trials(after, "abcd", command="new"), "second")
    world.work()
    world.change(trials(after, "abcd", command="new"))
    world.work()

    assert {*world.states.values()} == {"succeeded"}
    assert old_commands(world) == sorted(running)
    for name in world.states:
        (start,) = starts(world, name)
        assert [start] == running[name] if name in running else start.endswith(" new second")


@pytest.mark.parametrize("loses_machine", [False, True])
def test_a_try_on_another_entry_has_the_settings_that_this_entry_had(loses_machine):
    world = begun(trials("desk lab", "ab", {"lab": "old"}))
    world.exit("g-1")
    apply_no_restart(world, trials("desk lab", "ab", {"lab": "new"}, command="new"), "second")

    if loses_machine:
        world.at["desk"].slots = 0
        world.lose("g-0")
        world.run(120)
    else:
        retry_elsewhere(world, "g-0", "desk")

    assert starts(world, "g-0") == ["desk run first", "lab run first"]
    assert gpu(world, "g-0") == "old"


@pytest.mark.parametrize("is_added_later", [False, True])
@pytest.mark.parametrize(
    ("before", "after"), [("desk", "desk lab"), ("desk batch", "lab"), ("desk", "lab grid")]
)
def test_an_added_entry_runs_the_old_job_on_the_machine_that_it_asks_for(
    before, after, is_added_later
):
    world = begun(trials(before, "a", env={"RATE": "1", "GONE": "1"}))
    edit = {"command": "new", "env": {"RATE": "2", "NEW": "1"}}
    apply_no_restart(world, trials(before if is_added_later else after, "a", **edit), "second")
    world.change(trials(after, "a", {"lab": "large"}, **edit))

    retry_elsewhere(world, "g-0", "desk")

    assert starts(world, "g-0") == ["desk run first", "lab run first"]
    assert gpu(world, "g-0") == "large"
    env = world.cluster.state.nodes["g-0"].record.desired.boot.env
    assert env == {"AT": "lab", "RATE": "1", "GONE": "1"}


@pytest.mark.parametrize("before", ["desk lab", "desk"])
def test_a_task_fails_over_as_it_began(before):
    world = begun(trials(before, "a", retries=1, failover=True))
    edit = trials("desk lab", "a", retries=1, failover=True, command="new")
    apply_no_restart(world, edit, "second")

    world.work(broken=["desk"])

    assert starts(world, "g-0") == ["desk run first", "desk run first", "lab run first"]
    assert world.states == {"g-0": "succeeded"}
    assert old_commands(world) == ["g-0"]


def test_a_removed_entry_gets_no_retry_and_returns_with_its_new_machine():
    world = begun(trials("desk lab", "a", {"lab": "old"}))
    apply_no_restart(world, trials("desk", "a", command="new"))
    retry_elsewhere(world, "g-0", "desk")
    assert starts(world, "g-0") == ["desk run first"]

    apply_no_restart(world, trials("desk lab", "a", {"lab": "new"}, command="new"))
    world.run(120)

    assert starts(world, "g-0") == ["desk run first", "lab run first"]
    assert gpu(world, "g-0") == "new"


def test_each_task_keeps_the_version_with_which_it_began():
    world = begun(trials("desk lab", "abcd"))
    apply_no_restart(world, trials("desk lab", "abcd", command="new"), "second")
    world.exit("g-1")
    apply_no_restart(world, trials("lab desk", "abcd", command="newest"), "third")

    world.exit("g-0", "g-2", code=1)
    world.work()

    versions = [[start.partition(" ")[2] for start in starts(world, n)] for n in world.states]
    assert versions == [["run first"] * 2, ["run first"], ["new second"] * 2, ["newest third"]]


def test_successes_on_one_entry_share_a_pin_and_are_not_repeated():
    world = begun(trials("desk lab"))
    world.exit("g-1")

    apply_no_restart(world, trials("desk lab", command="new"))
    world.work()

    assert [pin.nodes for pin in world.cluster.desired.pinned] == [("g-0", "g-1", "g-2")]
    assert starts(world, "g-1") == starts(world, "g-2") == ["lab run first"]


def test_a_stopped_task_that_cannot_keep_its_settings_gets_the_new_ones():
    world = begun(trials("desk", "a", shape=DesiredNodeShape(options={"workdir": "/project"})))
    world.order("stop", "g-0")

    apply_no_restart(world, trials("desk lab", "a", command="new"))
    world.order("start", "g-0")
    world.work()

    assert starts(world, "g-0") == ["desk run first", "desk new first"]


def test_only_a_row_that_does_not_run_can_be_removed():
    world = begun(trials("desk lab"))

    with pytest.raises(ShapeError, match="cancel g-1"):
        apply_no_restart(world, trials("desk lab", "ac", command="new"))
    apply_no_restart(world, trials("desk lab", "abd", command="new"))
    world.work()

    assert [len(starts(world, f"g-{n}")) for n in range(4)] == [1, 1, 0, 1]


@pytest.mark.parametrize("edit", ["desk memory", "memory", "lab memory"])
def test_a_takeover_keeps_the_pins_also_if_the_list_was_edited(edit):
    world = begun(trials("desk memory", "ab"))
    world.exit("g-0")
    apply_no_restart(world, trials("desk memory", "ab", command="new"), "second")

    world.take_over(60, edited=shape(trials(edit, "ab", command="new")))
    world.run(60)
    assert starts(world, "g-1") == ["memory run first"]
    world.exit("g-1", code=1)
    world.work()

    assert starts(world, "g-0") == ["desk run first"]
    assert starts(world, "g-1")[1:] == [f"{edit.split()[0]} run first"]


def test_a_plain_apply_restarts_only_the_task_whose_own_entry_was_edited():
    world = begun(trials("desk lab", "ab"))
    apply_no_restart(world, trials("desk lab", "ab", {"lab": "large"}))
    assert jobs_with_old_settings(world.cluster.state.nodes, world.cluster.desired) == ["g-1"]

    world.order("update", "g")
    world.work()

    assert [len(starts(world, node)) for node in world.states] == [1, 2]
    assert gpu(world, "g-1") == "large"


def test_undoing_the_edit_on_one_entry_restarts_only_the_task_on_the_other():
    world = begun(trials("desk lab", "ab"))
    apply_no_restart(world, trials("desk lab", "ab", {"desk": "large", "lab": "large"}))
    undone = trials("desk lab", "ab", {"desk": "huge"})
    assert reverted_jobs(world.cluster.desired, shape(undone), world.cluster.state.nodes) == {"g-1"}

    world.change(undone)
    world.work()

    assert [len(starts(world, node)) for node in world.states] == [2, 1]


def test_a_restart_ends_the_pin():
    world = begun(trials("desk lab", "ab"))
    apply_no_restart(world, trials("desk lab", "ab", command="new"), "second")

    world.order("restart", "g-1")
    world.work()

    assert starts(world, "g-0") == ["desk run first"]
    assert starts(world, "g-1") == ["lab run first", "lab new second"]


def test_a_begun_task_with_a_workdir_gets_no_further_provider():
    world = begun(trials("desk", shape=DesiredNodeShape(options={"workdir": "/project"})))

    with pytest.raises(ShapeError, match="another provider may not see its `workdir`"):
        apply_no_restart(world, trials("desk lab"))


@pytest.mark.parametrize("seed", range(5))
def test_under_random_edits_and_failures_a_task_keeps_one_version_and_succeeds_once(seed):
    rng = random.Random(seed)
    rows = "abcdef"
    world = begun(trials("desk lab", rows, retries=20))
    failures = dict.fromkeys(world.states, 0)

    for step in range(10):
        names = rng.sample(["desk", "lab", "memory"], rng.randint(1 + (step == 0), 3))
        gpus = {name: rng.choice(["small", "large"]) for name in names}
        edit = trials(" ".join(names), rows, gpus, command=f"v{step}", retries=20)
        apply_no_restart(world, edit, f"v{step}")
        if running := [node for kind in world.at for node in world.on(kind)]:
            node = rng.choice(running)
            code = rng.randint(0, 1)
            failures[node] += code
            world.exit(node, code=code)
    world.work()

    assert {*world.states.values()} == {"succeeded"}
    for node, count in failures.items():
        versions = [start.partition(" ")[2] for start in starts(world, node)]
        assert versions == versions[:1] * (count + 1)


def test_a_task_keeps_its_settings_through_an_edit_of_the_list_and_the_trace_replays(tmp_path):
    world = Several(trials("desk"), desk=1, lab=1)
    writer = trace_world(world, path := tmp_path / "trace.jsonl", NO_JITTER)
    world.run(5)
    apply_no_restart(world, trials("desk", command="new"))

    world.change(trials("desk lab", command="new"))
    world.run(60)
    apply_no_restart(world, trials("desk lab", command="newest"))
    writer.close()

    assert len(starts(world, "g-0")) == 1
    assert replayed(path)[0].difference is None


def test_a_task_that_has_failed_everywhere_is_not_tried_again_with_its_old_command():
    world = begun(trials("desk lab", "a", retries=1, failover=True))
    world.work(broken=["desk", "lab"])
    tries = starts(world, "g-0")

    apply_no_restart(world, trials("desk lab", "a", retries=1, failover=True, command="new"))
    world.work(broken=["desk", "lab"])

    assert starts(world, "g-0") == tries


def test_an_edit_reopens_the_entry_on_which_begun_tasks_have_failed():
    world = begun(trials("desk lab", "abcdefgh", retries=0))
    world.exit("g-1")
    for _ in range(3):
        world.exit(*world.on("desk"), code=1)
    assert world.entries[0] == "failing"

    apply_no_restart(world, trials("desk lab", "abcdefgh", {"desk": "large"}, retries=0))

    assert world.on("desk")


def test_a_stopped_task_does_not_hold_up_an_edit_that_it_could_not_outlast():
    world = begun(trials("desk lab", "a"))
    world.exit("g-0")
    world.order("stop", "g-0")

    apply_no_restart(world, replace(trials("desk lab", "a"), matrix=()))

    assert (world.wanted.shape.pinned, len(starts(world, "g-0"))) == ((), 1)
