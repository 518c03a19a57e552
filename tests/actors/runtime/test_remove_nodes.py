"""A host chooses which node leaves a service."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group, ShapeRefused
from cluster_reconciler.actors.runs.manager.stored_run import _skipped_node_indexes
from cluster_reconciler.actors.testing.world import SteppingWorld


def group(name, **keys):
    return Group(name, provider="memory", **{"command": "true", **keys})


def workers(count, *others, **keys):
    return ClusterShape(groups=[group("w", count=count, **keys), *others])


def settled(shape):
    world = SteppingWorld(shape)
    world.settle()
    return world


def machines(world):
    world.cluster.wait_converged()
    return {identity.node: identity.attempt for identity in world.live}


@pytest.mark.parametrize("keys", [{}, {"restart_on": "same-machine"}])
def test_the_named_node_leaves_and_the_others_keep_their_machines(keys):
    world = settled(workers(3, **keys))
    before = machines(world)

    world.cluster.remove_nodes("w-0")

    assert machines(world) == {name: before[name] for name in ("w-1", "w-2")}
    assert world.cluster.shape.groups[0].count == 2


@pytest.mark.parametrize(
    ("count", "indexes"),
    [(0, []), (1, [1]), (2, [1, 3]), (3, [0, 1, 3]), (4, [0, 1, 2, 3]), (5, [0, 1, 2, 3, 4])],
)
@pytest.mark.parametrize("by_scale", [False, True])
def test_growth_fills_the_lowest_gap_and_shrinking_takes_the_highest_node(count, indexes, by_scale):
    world = settled(workers(4))
    world.cluster.remove_nodes(["w-2", "w-0", "w-2"])

    if by_scale:
        world.cluster.scale(w=count)
    else:
        world.cluster.update_desired(workers(count))

    assert sorted(machines(world)) == [f"w-{index}" for index in indexes]


def test_a_rolling_update_keeps_the_gap():
    world = settled(workers(3, max_unavailable=1))
    world.cluster.remove_nodes("w-1")
    before = machines(world)

    world.cluster.update_desired(workers(2, max_unavailable=1, command="other"))

    after = machines(world)
    assert after.keys() == {"w-0", "w-2"}
    assert all(after[name] > before[name] for name in after)


def test_a_stopped_node_that_was_removed_comes_back_running():
    world = settled(workers(3))
    world.cluster.stop_nodes(["w-0", "w-2"])

    world.cluster.remove_nodes("w-0")
    world.cluster.scale(w=3)

    assert machines(world).keys() == {"w-0", "w-1"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "why"),
    [
        ([], "nothing to remove"),
        ("w", "w is a group"),
        (["w-0", "w-9"], "no node 'w-9'"),
        ("w-00", "no node 'w-00'"),
        ("job-0", "it is a job"),
        ("gang-0", "in a gang"),
        ("w-1", "env PEER of group client refers to its address"),
        (["w-0", "w-2"], "the count of w must stay above 1"),
    ],
)
def test_a_refused_removal_changes_nothing(names, why):
    job, gang = group("job", restart="on-failure"), group("gang", count=2, together=True)
    world = settled(workers(3, job, gang, group("client", env={"PEER": "address:w-1"})))
    before = world.cluster.shape

    with pytest.raises(ShapeRefused, match=why):
        world.cluster.remove_nodes(names)

    assert world.cluster.shape == before


def test_a_later_shape_gets_the_address_of_a_removed_node_only_by_bringing_it_back():
    world, client = settled(workers(3)), group("client", env={"PEER": "address:w-0"})
    world.cluster.remove_nodes("w-0")

    with pytest.raises(ShapeRefused, match="w-0, which was removed"):
        world.cluster.update_desired(workers(2, client))
    world.cluster.update_desired(workers(3, client))

    assert "w-0" in machines(world)


@pytest.mark.parametrize("count", ["2", -1, 10**12])
def test_a_wrong_count_is_still_refused_after_a_removal(count):
    world = settled(workers(3))
    world.cluster.remove_nodes("w-0")
    shape = workers(2)

    with pytest.raises(ShapeRefused):
        world.cluster.update_desired(replace(shape, groups=[replace(shape.groups[0], count=count)]))


def test_a_service_that_becomes_a_gang_loses_its_gaps():
    world = settled(workers(3))
    world.cluster.remove_nodes("w-0")

    world.cluster.update_desired(workers(2, together=True))

    assert machines(world).keys() == {"w-0", "w-1"}


def test_the_last_status_shows_the_gaps_if_the_store_is_lost():
    states = {"w-0": "stopping", "w-1": "running", "w-3": "running"}
    status = SimpleNamespace(
        groups=[SimpleNamespace(group="w", count=2, is_job=False)],
        nodes=[SimpleNamespace(node=n, group="w", state=state) for n, state in states.items()],
    )

    assert _skipped_node_indexes(status) == {"w": (0, 2)}
