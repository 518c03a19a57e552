"""A drain counts with the stop times of its nodes, and says whom it waits for."""

from datetime import timedelta

import pytest
from loguru import logger
from msgspec.structs import replace

from cluster_reconciler import BootSpec, ProviderLimits
from cluster_reconciler.actors.interfaces.cli.formatting import describe_drain_waits
from cluster_reconciler.actors.testing.words import cluster, group, ready, shape
from cluster_reconciler.messages import Drain
from tests.kits.runtime.cluster_kit import started


def slow(stop_s, count=1, name="g"):
    boot = BootSpec(start_swactor_command="serve", stop_time=timedelta(seconds=stop_s))
    return replace(group(name, count), boot=boot)


@pytest.fixture
def warnings():
    lines = []
    sink = logger.add(lines.append, level="WARNING", format="{message}")
    yield lines
    logger.remove(sink)


@pytest.mark.parametrize(
    ("groups", "limit_s"),
    [
        ([slow(20)], 120),
        ([slow(600, 2)], 604 + 60),
        ([slow(600, 4)], 2 * 604 + 60),
        ([slow(600), slow(10, 4, "quick")], 2 * 14 + 604 + 60),
    ],
    ids=["short", "long", "two rounds", "one slow node"],
)
def test_the_default_drain_timeout_grows_with_node_stop_times(groups, limit_s, warnings):
    wanted = replace(shape(*groups), limits={"memory": ProviderLimits(2)})

    with started(shape=wanted) as running:
        assert running.drain_timeout() == timedelta(seconds=limit_s)

    assert warnings == []


def test_a_configured_drain_timeout_that_is_too_short_is_kept_with_a_single_warning(warnings):
    with started(shape=shape(slow(600)), drain_timeout=timedelta(minutes=2)) as running:
        assert running.drain_timeout() == timedelta(minutes=2)

    [warning] = warnings
    assert warning.startswith("the drain timeout is 2m, but the nodes may need 10m to stop")


def test_drain_warns_when_its_timeout_argument_is_too_short_for_nodes_to_stop(warnings):
    with started(shape=shape(slow(600))) as running:
        running.drain(30)

    assert "the drain timeout is 30s" in warnings[0]


@pytest.mark.parametrize(("left_s", "shown"), [(100, "18s"), (3, "3s")])
def test_shutdown_progress_counts_down_to_the_nodes_stop_timeout_or_the_overall_timeout_if_sooner(
    left_s, shown
):
    stepped = cluster(shape(slow(20)))
    ready(stepped)
    stepped.tell(Drain())
    stepped.drive()
    stepped.advance(2)

    line = describe_drain_waits(stepped.status(), timedelta(seconds=left_s))

    assert line == f"waiting for g-0: the end of its command, at most {shown}"
