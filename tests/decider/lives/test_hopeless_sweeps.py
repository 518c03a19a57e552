"""`require_outputs` and `max_failures` stop a sweep that makes nothing."""

import re
from collections import Counter

import pytest
from msgspec.structs import replace

from cluster_reconciler import EventKind
from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.lives.presumed import is_rerun_decided
from cluster_reconciler.messages import CommandEnded, EndCause, Fetched, Lifecycle, LifeEnd
from cluster_reconciler.messages.conflicts import find_conflicts
from tests.kits.decider.fleet import Fleet
from tests.kits.decider.lives_kit import World, gang, job, service

pytestmark = pytest.mark.usefixtures("quiet_log")


def sweep(**keys):
    return job(**{"count": 4, "parallel": 2, "retries": 0, "max_failures": 1, **keys})


def states(world):
    return " ".join(state for node, state in sorted(world.states.items()) if "pool" not in node)


def makes_nothing(world):
    world.provider.fetch_outputs = lambda _who, _lease, paths, _to: Fetched(missing=tuple(paths))


@pytest.mark.parametrize(
    ("outputs", "missing", "by_default", "with_the_key"),
    [
        ("a b", "b", "b", "b"),
        ("a b*", "b*", "", ""),
        ("a* b*", "a* b*", "", "a* b*"),
        ("a b[*]", "b[*]", "b[*]", "b[*]"),
        ("a saves numbers", "saves numbers", "", ""),
        ("a* saves", "a*", "", "a*"),
        ("saves", "saves", "", "saves"),
        ("numbers", "numbers", "numbers", "numbers"),
        ("a hydra-job", "hydra-job", "", "hydra-job"),
    ],
)
def test_plain_names_are_required_and_the_key_also_asks_for_at_least_one_result(
    outputs, missing, by_default, with_the_key
):
    keys = Lifecycle(
        "never", outputs=tuple(outputs.split()), checkpoints=("saves",), summary="numbers"
    )

    lacking = [
        " ".join(replace(keys, require_outputs=key).lacking(tuple(missing.split())))
        for key in (None, True, "written", False)
    ]

    assert lacking == [by_default, with_the_key, with_the_key, ""]


def test_a_job_without_its_required_output_fails_for_good_and_no_later_step_runs():
    world = World(job(outputs=("model.pt",)), job("h", after=("g",)))
    makes_nothing(world)

    world.exit("g-0")
    world.take_over(down=600)

    assert states(world) == "failed skipped"
    assert "without making model.pt" in world.status("g-0").verdict
    assert "as a glob, or set `require_outputs = false`" in world.status("g-0").verdict
    assert len(world.commands()) == len(world.told(EventKind.GIVEN_UP)) == 1
    assert not world.told(EventKind.SUCCEEDED)


def test_a_failure_for_lack_of_outputs_outlasts_the_key():
    world = World(job(outputs=("a",), require_outputs=True))
    makes_nothing(world)
    world.exit("g-0")

    world.change(job(outputs=("a",), require_outputs=False))

    assert states(world) == "failed"


@pytest.mark.parametrize(
    ("key", "state", "noted"),
    [
        (None, "failed", ()),
        ("written", "failed", ()),
        (True, "succeeded", ("a",)),
        (False, "succeeded", ("a",)),
    ],
)
def test_an_unwritten_output_fails_a_job_unless_the_key_is_a_boolean(key, state, noted):
    world = World(job(outputs=("a",)))
    world.provider.fetch_outputs = lambda *_: Fetched(1, unwritten=("a",))
    world.change(job(outputs=("a",), require_outputs=key))

    world.exit("g-0")
    world.take_over(down=600)

    assert (states(world), world.status("g-0").unwritten_outputs) == (state, noted)
    assert len(world.commands()) == 1


NONE, OLD = Fetched(missing=("a", "b")), Fetched(2, unwritten=("a", "b"))
ONLY_A, ONLY_B = Fetched(1, missing=("b",)), Fetched(2, unwritten=("a",))


@pytest.mark.parametrize(
    ("key", "fetches", "lacking"),
    [
        (None, (Fetched(2), NONE, OLD), ""),
        (None, (NONE, ONLY_A, ONLY_B), ""),
        (None, (ONLY_A, NONE, OLD), "b"),
        (None, (NONE, NONE, NONE), "a, b"),
        ("written", (OLD, ONLY_B, NONE), "a"),
        (True, (NONE, OLD, NONE), ""),
        (False, (NONE, NONE, NONE), ""),
    ],
)
def test_some_member_of_a_gang_must_write_each_output(key, fetches, lacking):
    world = World(gang(outputs=("a", "b"), require_outputs=key), job("h", after=("g",)))
    world.provider.fetch_outputs = lambda who, *_: fetches[int(who.node[-1])]

    world.exit("g-0", "g-1", "g-2")
    world.take_over(down=600)

    verdicts = [world.status(f"g-{rank}").verdict for rank in range(3)]
    causes = [re.search("(?:making|writing to) (a, b|.)", text)[1] for text in verdicts if text]
    assert causes == [lacking] * bool(lacking)
    assert world.states["h-0"] == ("skipped" if lacking else "running")


def test_a_gang_that_lacked_an_output_runs_again_as_a_whole():
    world = World(gang(outputs=("a",)))
    makes_nothing(world)
    world.exit("g-0", "g-1", "g-2")
    world.provider.fetch_outputs = lambda *_: Fetched(1)

    world.order("restart", "g")
    world.exit("g-0", "g-1", "g-2")

    assert states(world) == "succeeded succeeded succeeded"


def test_adding_the_keys_restarts_nothing():
    world = World(job(count=2, outputs=("a",)))
    world.exit("g-0")

    world.change(job(count=2, outputs=("a",), require_outputs=True, max_failures=1))
    world.exit("g-1")

    assert states(world) == "succeeded succeeded"
    assert len(world.provider.lives.started) == len(world.told(EventKind.SUCCEEDED)) == 2


@pytest.mark.parametrize("reuse", [False, True])
def test_at_the_limit_running_tasks_go_on_and_the_rest_are_skipped(reuse):
    world = World(sweep(reuse=reuse), job("h", after=("g",)))
    world.exit(*(node for node in world.running if "pool" in node))

    world.exit("g-0", code=1)
    results = Counter(event.result for event in world.cluster.events if event.result)
    world.take_over()
    assert not world.status().finished
    world.exit("g-1")

    assert results == {"failed": 1, "skipped": 3}
    assert states(world) == "failed succeeded skipped skipped skipped"
    assert "max_failures = 1" in world.status("g-3").verdict
    assert world.status().finished
    assert not world.provider.world.live


def test_a_task_that_has_begun_keeps_its_tries_on_new_machines():
    world = World(sweep(retries=1, final_exit_codes=(2,), restart_on="new-machine"))
    world.exit("g-0", code=2)

    world.exit("g-1", code=1)
    world.take_over()
    assert not world.status().finished
    world.run(60)

    assert states(world) == "failed running skipped skipped"


@pytest.mark.parametrize("queues", [False, True])
def test_tasks_that_wait_for_a_host_are_skipped(queues):
    world = Fleet(sweep(parallel=None), fails=lambda *_: True, hosts="a", queues=queues)

    world.work(until=lambda: world.status().finished)

    assert world.results == {"failed": 1, "skipped": 3}


def test_failures_that_are_blamed_on_a_host_do_not_count():
    world = Fleet(sweep(retries=1), fails=lambda _, host: host == "a", hosts="ab", seconds=60)

    world.work(until=lambda: world.status().finished)

    assert world.results == {"succeeded": 4}


def test_a_start_that_is_withdrawn_from_the_queue_is_skipped():
    world = World(sweep(outputs=("a",)))
    world.exit("g-0", code=1)
    queued = world.identity("g-1")
    end = LifeEnd(1, EndCause.STOPPED, is_unfit=True)

    context = world.provider.world.session(queued).context
    context.report(CommandEnded(context.session_id, end))
    world.settle()
    world.take_over(down=600)

    assert states(world) == "failed skipped skipped skipped"
    assert queued not in world.provider.lives.fetched


@pytest.mark.parametrize(
    ("act", "expected"),
    [
        (lambda world: world.order("cancel", "g-0"), "cancelled running running queued"),
        (lambda world: world.order("restart", "g-0"), "running running queued queued"),
        (lambda world: world.change(sweep(max_failures=2)), "failed running running queued"),
        (lambda world: world.order("restart", "g-1"), "failed running skipped skipped"),
    ],
)
def test_the_sweep_goes_on_only_once_it_is_below_its_limit(act, expected):
    world = World(sweep())
    world.exit("g-0", code=1)

    act(world)

    assert states(world) == expected
    assert len(world.commands("g-1")) == 1


def test_no_later_step_waits_for_the_files_of_a_skipped_repeat():
    world = World(sweep(), replace(service("s"), boot=replace(service().boot, lifecycle=None)))
    world.exit("g-0", code=1)
    driver = world.cluster._driver

    groups = GroupCounts.of(driver.state, driver.desired, world.now)

    assert is_rerun_decided("g-3", driver.state.nodes, driver.desired, groups)
    assert not groups.has_reached_max_failures("s", driver.desired)


@pytest.mark.parametrize(
    ("group", "key"),
    [
        (job(max_failures=0), "max_failures"),
        (gang(max_failures=1), "max_failures"),
        (service(max_failures=1), "max_failures"),
        (job(require_outputs=True), "require_outputs"),
        (service(require_outputs=True, outputs=("a",)), "require_outputs"),
    ],
)
def test_a_key_that_cannot_work_is_refused(group, key):
    assert [conflict.key for conflict in find_conflicts([group])] == [key]
