"""A service runs with the applied results of its steps, whatever those steps do later."""

from datetime import timedelta

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from cluster_reconciler.decider.lives.groups import GroupCounts
from cluster_reconciler.decider.lives.step_results import newer_results, results_to_take
from cluster_reconciler.messages import Fetched, OrderNodes
from cluster_reconciler.messages.service_version import UNKNOWN_VERSION, ServiceVersion
from tests.kits.decider.lives_kit import World, grid, job, service

pytestmark = pytest.mark.usefixtures("quiet_log")

TRAIN = job("train", outputs=("model",), restart="never")
WEB = service("web", after=("train",))


class Pipeline(World):
    """Each fetch gets an id, and the content that `finish` names."""

    def __init__(self, *groups):
        self._content, self._fetches = UNSET, 0
        super().__init__(*groups)

    def deliver(self, result):
        if type(getattr(result, "outcome", None)) is Fetched:
            self._fetches += 1
            ids = {"origin": f"fetch{self._fetches}", "result_id": self._content}
            result = replace(result, outcome=replace(result.outcome, **ids))
        return super().deliver(result)

    def finish(self, node="train-0", content="a", code=0):
        self._content = content
        self.wait(1)
        self.exit(node, code=code)

    def repeat(self, node="train-0", content="b", code=0):
        self.order("restart", node)
        self.finish(node, content, code)

    def wait(self, seconds):
        self.cluster.sleep(timedelta(seconds=seconds))
        self.settle()

    def has(self, node="web-0"):
        """The content and the fetch of each result that the running node was started with."""
        assert node in self.running
        results = self.cluster._driver.state.nodes[node].version.results
        return [(output.content, output.fetch) for output in results.outputs]

    def to_take(self, *groups):
        """The results that a request may take if it changes the shape to these groups."""
        state, desired = self.cluster._driver.state, self.cluster._driver.desired
        shape = replace(desired.shape, groups=groups or desired.shape.groups)
        return results_to_take(state, desired, shape, self.now)

    def newer(self):
        state, desired = self.cluster._driver.state, self.cluster._driver.desired
        found = newer_results(state.nodes, desired, GroupCounts.of(state, desired, self.now))
        return {name: (newer.steps, newer.stale) for name, newer in found.items()}


def serving(*groups):
    world = Pipeline(TRAIN, *(groups or [WEB]))
    world.finish()
    return world


@pytest.mark.parametrize("code", [None, 0, 1], ids=["running", "succeeded", "failed"])
def test_a_further_replica_gets_the_applied_result_whatever_the_second_training_does(code):
    world = serving()
    world.order("restart", "train") if code is None else world.repeat(code=code)

    world.change(TRAIN, replace(WEB, count=2))

    assert world.has("web-1") == [("a", "fetch1")]
    assert world.running["web-1"].life.inputs == ("/results/train-0",)
    assert len(world.commands("web-0")) == 1
    assert world.newer() == ({"web": (("train",), ())} if code == 0 else {})


def test_an_update_brings_the_newer_result():
    world = serving()
    world.repeat()

    versions = {"web": ServiceVersion(results=world.to_take()["web"])}
    world.cluster.tell(OrderNodes("update", ("web",), versions=versions))
    world.settle()

    assert world.has() == [("b", "fetch2")]
    assert not world.newer() and not world.to_take(TRAIN)


@pytest.mark.parametrize("name", ["web", "web-0"])
def test_a_restart_keeps_the_applied_result(name):
    world = serving(replace(WEB, count=2))
    world.repeat()

    world.order("restart", name)

    assert len(world.commands("web-0")) == 2
    assert world.has("web-0") == [("a", "fetch1")]


def test_a_repeat_with_the_same_content_restarts_nothing_and_supplies_later_replicas():
    world = serving()

    world.repeat(content="a")
    world.change(TRAIN, replace(WEB, count=2))

    assert len(world.commands("web-0")) == 1
    assert world.has("web-1") == [("a", "fetch2")]


def test_with_a_results_file_every_repeat_is_a_newer_result():
    world = Pipeline(job("train"), service("web", after=("train",), results_file="t.json"))
    world.finish()

    world.repeat(content="a")

    assert [*world.newer()] == ["web"]


def test_a_service_no_longer_waits_for_a_step_without_outputs():
    world = Pipeline(job("train"), WEB)
    world.finish()
    world.order("restart", "train")

    world.change(job("train"), replace(WEB, count=2))

    assert world.has("web-1") == []


def test_a_step_between_a_sweep_and_the_service_must_run_again_before_its_result_is_newer():
    later = replace(TRAIN, after=("g",)), WEB
    world = Pipeline(grid("a", outputs=("score",)), *later)
    world.finish("g-0"), world.finish(), world.repeat()

    assert world.to_take() and not world.to_take(grid("a", "b", outputs=("score",)), *later)
    world.change(grid("a", "b", outputs=("score",)), *later)
    assert not world.newer()

    world.finish("g-1"), world.finish(content="c")
    assert [*world.newer()] == ["web"]


def test_a_result_is_held_back_by_a_step_of_the_service_that_ran_before_it():
    world = serving(job("check", after=("train",)), service("web", after=("train", "check")))
    world.finish("check-0")

    world.repeat()
    assert not world.to_take()
    assert world.newer() == {"web": (("train",), ("check",))}
    assert world.has() == [("a", "fetch1")]

    world.repeat("check-0")
    assert world.newer() == {"web": (("train",), ())}


@pytest.mark.parametrize("before", [(), ("train",)])
def test_an_edit_of_after_restarts_the_service_once_the_new_step_has_succeeded(before):
    tune = job("tune", outputs=("model",))
    world = serving(tune, service("web", after=before))

    world.change(TRAIN, tune, service("web", after=("tune",)))
    assert len(world.commands("web-0")) == 1

    world.finish("tune-0", "t")
    assert len(world.commands("web-0")) == 2
    assert world.running["web-0"].life.inputs == ("/results/tune-0",)


@pytest.mark.parametrize("is_retrained", [False, True])
def test_a_takeover_from_a_release_without_versions_restarts_no_replica(is_retrained):
    world = serving()
    if is_retrained:
        world.repeat()
    stored = world.stored()
    attempts = tuple(replace(one, version=UNKNOWN_VERSION) for one in stored.attempts)
    old = replace(stored, attempts=attempts, shape=replace(stored.shape, versions={}))

    world.take_over(old_file=old, edited=old.shape)

    assert world.states["web-0"] == "running"
    assert len(world.commands("web-0")) == 1
    assert bool(world.newer()) == is_retrained
