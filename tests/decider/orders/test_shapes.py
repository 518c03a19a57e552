"""Which of a caller's shapes are offered to the driver."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider.notices import ShapeWanted
from cluster_reconciler.decider.orders import shapes
from cluster_reconciler.decider.revision import UNCHANGED
from cluster_reconciler.messages import (
    ContentChanged,
    GenerationRegressed,
    RunMismatch,
    ShapeError,
    ShapeRefused,
)
from tests.kits.decider.situations import empty

PRESENT = shape(generation=2)


def offer(wanted, **fields):
    return shapes.propose_shape(empty(PRESENT, **fields), wanted, {"memory"}, {})


def test_a_later_generation_is_offered_with_its_notice():
    revision = offer(shape(group(count=2), generation=3))

    assert [*revision.offer.desired.nodes] == ["g-0", "g-1"]
    assert revision.offer.notices == [ShapeWanted(revision.offer.desired.shape)]


def test_the_present_shape_changes_nothing():
    assert offer(PRESENT) is UNCHANGED


@pytest.mark.parametrize(
    ("wanted", "error", "says"),
    [
        ("cluster.toml", ShapeError, "expected a ClusterShape, found str"),
        (shape(group(run=8), generation=3, run=8), RunMismatch, "this cluster is run 7"),
        (replace(PRESENT, generation="3"), ShapeError, "must be a whole number"),
        (shape(generation=1), GenerationRegressed, "than the current generation 2"),
        (shape(group(count=2), generation=2), ContentChanged, "count the generation up"),
        (
            shape(replace(group(), provider="lab"), generation=3),
            ShapeError,
            "providers are: memory",
        ),
    ],
    ids=["no shape", "other run", "text", "older", "same generation", "unknown provider"],
)
def test_a_shape_that_cannot_follow_the_present_one_is_refused(wanted, error, says):
    with pytest.raises(error, match=says):
        offer(wanted)


def test_a_changed_default_pace_needs_a_new_generation():
    present = shape(group(), generation=2)
    rolling = shape(replace(group(), rolls_by_default=True), generation=2)

    with pytest.raises(ContentChanged):
        shapes.propose_shape(empty(present), rolling, {"memory"}, {})


def test_a_cluster_that_shuts_down_refuses_any_shape():
    with pytest.raises(ShapeRefused, match="the cluster is stopping"):
        offer(shape(generation=3), is_draining=True)
