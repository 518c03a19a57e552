"""The log stays small while nodes fail for a long time.

In full, 500 nodes for 24 hours of virtual time: `python -m tests.proofs.checks log`.
"""

from datetime import timedelta

import pytest
from loguru import logger

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runtime.event_log import RepeatedEventFilter
from cluster_reconciler.actors.testing.words import at
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.messages.uncoded import cause_in_event
from tests.kits.runtime.growing_log import WAYS, FailingNodes

NODES = 2
BYTES_MAX = 10_000_000 * NODES // 500
"""The limit for 500 nodes and a day is 10 MB."""


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_nodes_that_fail_the_same_way_for_hours_leave_a_small_log(way):
    nodes = FailingNodes(WAYS[way], NODES, RetryPolicy(seed=29), tick=timedelta(seconds=30))
    nodes.run(timedelta(hours=8))
    logger.remove()
    assert nodes.failures > 300 * NODES
    assert nodes.bytes < BYTES_MAX, f"{nodes.lines} lines"


TOKEN = "token {}-77de-4b1a-9c0d-0123456789ab: exit code {}"
LONG = "what the cloud says " * 100


@pytest.mark.parametrize(
    ("texts", "written"),
    [
        (
            ["request 00004711: full", "request 00004712: full", "request 00004713: full"],
            ["request 00004711: full", "request 00004712: full (seen 2 times)", None],
        ),
        (
            [TOKEN.format("3f2a9c11", 3), TOKEN.format("77de9c11", 3), TOKEN.format("3f2a9c11", 4)],
            [TOKEN.format("3f2a9c11", 3), TOKEN.format("77de9c11", 3) + " (seen 2 times)",
             TOKEN.format("3f2a9c11", 4)],
        ),
        (
            ["ended (restart 1 in 1 s)", "ended (restart 2 in 2 s)"],
            ["ended (restart 1 in 1 s)", "ended (restart 2 in 2 s) (seen 2 times)"],
        ),
        (
            ["sold out, next try in 1 s", "sold out, next try in 2 s"],
            ["sold out, next try in 1 s", "sold out, next try in 2 s (seen 2 times)"],
        ),
        ([LONG, LONG], [LONG, f"{LONG[:200]}... (seen 2 times)"]),
    ],
    ids=["numbers", "exit codes", "restarts", "next try", "long"],
)  # fmt: skip
def test_the_log_merges_failures_that_differ_only_in_numbers(texts, written):
    folding = RepeatedEventFilter(timedelta(seconds=60))
    assert written == [
        folding.text_to_log(
            ClusterEvent(at(second), EventKind.RETRY, "g-0", 1, text, cause=cause_in_event(text))
        )
        for second, text in enumerate(texts)
    ]
