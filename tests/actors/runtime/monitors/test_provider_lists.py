"""The monitors keep apart the entries of a job's list of providers."""

from datetime import UTC, datetime

from msgspec.structs import replace

from cluster_reconciler.actors.runtime.monitors.demand import RunDemand
from cluster_reconciler.actors.runtime.monitors.images import GroupOnProvider, PinnedImages
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.decider import ClusterState, expand_shape
from cluster_reconciler.decider.transitions import fresh_node
from cluster_reconciler.executors.fleet import job_has_several_providers
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.messages import BootSpec, ClusterShape, Lifecycle, RunNodeGroupSpec
from cluster_reconciler.messages.group import ListedProvider
from tests.kits.background import SteppedRunner

JOB = BootSpec(start_swactor_command="train", lifecycle=Lifecycle(restart="never"))
ALONE = RunNodeGroupSpec(run_id=7, group_id="t", role="t", count=2, provider="a", boot=JOB)
ENTRIES = (
    ListedProvider("a", ALONE.shape, JOB),
    ListedProvider("b", ALONE.shape, replace(JOB, env_file=("/project/b.env",))),
)
SHAPE = ClusterShape(7, groups=[replace(ALONE, providers=ENTRIES)])


def test_a_task_needs_a_slot_only_where_it_has_an_attempt():
    desired = expand_shape(SHAPE)
    task = fresh_node(1, desired.spec_on_provider(desired.nodes["t-0"], "b"), datetime.now(UTC))
    demand = RunDemand(SystemClock(), lambda: desired, lambda: ClusterState(nodes={"t-0": task}))

    needed = [(node, at) for node in desired.nodes for at in "ab" if demand.needs_slot(node, at)]

    assert needed == [("t-0", "b")]


def test_a_provider_knows_that_a_pools_job_has_other_providers():
    shared = replace(JOB, lifecycle=replace(JOB.lifecycle, reuse=True))
    alone = replace(ALONE, boot=shared, parallel=1)
    entries = ListedProvider("a", ALONE.shape, shared), ListedProvider("b", ALONE.shape, JOB)
    listed = replace(alone, group_id="u", providers=entries)
    desired = expand_shape(ClusterShape(7, groups=[alone, listed]))
    demand = RunDemand(SystemClock(), lambda: desired, lambda: ClusterState(nodes={}))

    answers = [
        job_has_several_providers(demand, node) for node in ("t.pool-0", "u.pool@a-0", "u-1")
    ]

    assert answers == [False, True, True]


def test_each_provider_keeps_its_own_image_also_when_a_job_gets_a_list():
    shapes = [ClusterShape(7, groups=[ALONE])]
    images = PinnedImages((), lambda: shapes[-1], lambda _: None, None, SteppedRunner())
    images.choose_and_pin(GroupOnProvider("t", "a"), "first", bool)
    shapes.append(SHAPE)
    images.choose_and_pin(GroupOnProvider("t", "b"), "second", bool)

    chosen = [images.choose_and_pin(GroupOnProvider("t", at), "rebuilt", bool) for at in "ab"]

    assert chosen == ["first", "second"]


def test_a_snapshot_leaves_out_the_env_file_of_every_entry():
    assert "/project/b.env" in group_copy_exclusions(SHAPE.groups[0], SHAPE)
