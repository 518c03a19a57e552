"""What the status says about a service with more nodes than its list of providers allows."""

from tests.kits.decider.listed_services import MINUTE, Workers, entry, workers

CAUSE = "the listed providers allow only 2 of 3 nodes"


def updated_beyond_limits(max_unavailable):
    entries = entry("lab", 1), entry("spot", 1)
    world = Workers(workers(3, *entries, max_unavailable=max_unavailable))
    world.run(MINUTE)
    world.change(workers(3, *entries, max_unavailable=max_unavailable, command="new"))
    return world


def test_an_update_that_cannot_begin_names_the_limits_until_the_extra_node_is_stopped():
    world = updated_beyond_limits(max_unavailable=1)

    [warning] = world.status().warnings
    assert warning.startswith(f"the change of g is stalled until g-2 runs: {CAUSE}")
    assert any(warning in text for text in world.told("warning"))

    world.order("stop", "g-2")
    assert world.status().warnings == ()


def test_an_update_is_not_stalled_if_max_unavailable_exceeds_the_extra_nodes():
    status = updated_beyond_limits(max_unavailable=2).status()

    [warning] = status.warnings
    assert warning.startswith(f"g: {CAUSE}")
    assert status.stalled == ()
