"""The words for what a node is doing, which people read everywhere."""

import re
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.cli.formatting import event_line, node_table_lines
from cluster_reconciler.actors.reports.events import (
    ClusterEvent,
    EventKind,
    state_word,
)
from cluster_reconciler.messages import NodeIntent, NodeStage, WaitKind
from tests.kits.cli.live_words import T0, failing, leaving, ready, starting
from tests.kits.driver.random_life import Life

DELETED = {"stage": NodeStage.DESTROYED, "intent": NodeIntent.DELETING, "ready": False}
SOON = {"waits_for": "its restart after a failure", "until": T0 + timedelta(seconds=4)}


@pytest.mark.parametrize(
    ("node", "word"),
    [
        (ready("w-0"), "running"),
        (replace(ready("w-0"), restarts=3), "running"),
        (starting("w-0"), "starting"),
        (replace(starting("w-0"), attempt=None, stage=NodeStage.NEW), "starting"),
        (replace(starting("w-0"), restarts=1), "restarting"),
        (replace(starting("w-0"), stage=NodeStage.FAILED), "restarting"),
        (replace(ready("w-0"), intent=NodeIntent.DELETING), "restarting"),
        (replace(ready("w-0"), **DELETED, **SOON), "restarting"),
        (replace(ready("w-0"), **DELETED, wait_kind=WaitKind.ATTEMPT_ID), "failed"),
        (replace(ready("w-0"), desired=False), "stopping"),
        (leaving("w-0"), "stopping"),
        (replace(leaving("w-0"), **DELETED), "stopped"),
    ],
)
def test_the_cli_shows_the_expected_label_for_each_node_state(node, word):
    assert state_word(node) == word


def test_the_node_table_lists_troubled_nodes_first_and_counts_rows_that_do_not_fit():
    torch = "exited with code 1: No module named 'torch'; its command: 'python -m w'; its last ..."
    nodes = [*(ready(f"w-{n}") for n in range(1000)), starting("x-0"), failing("x-1", error=torch)]
    lines = [line for line, _ in node_table_lines(nodes, T0 + timedelta(seconds=9), height=8)]
    assert lines == [
        "NODE  STATE     RESTARTS  AGE  WAITS FOR",
        "x-1   starting  0         9s   its checks, at most 9m51s",
        "    exited with code 1: No module named 'torch'",
        "x-0   starting  0         9s   its checks, at most 9m51s",
        "w-0   running   0         9s",
        "w-1   running   0         9s",
        "and 998 more nodes",
    ]


@pytest.mark.parametrize(
    ("verbose", "end"), [(False, ""), (True, "; its command: 'exit 3'; it printed nothing")]
)
def test_a_failure_event_shows_the_command_only_when_verbose(verbose, end):
    cause = "exited with code 3 (restart 1 in 2 s)"
    details = "; its command: 'exit 3'; it printed nothing"
    event = ClusterEvent(T0, EventKind.FAILED, "w-0", 4, cause + details, details=details)
    line = event_line(event, verbose=verbose)
    assert line.partition(" ")[2] == f"w-0 {cause}{end}"


@pytest.mark.slow
@pytest.mark.usefixtures("quiet_log")
def test_event_texts_contain_no_internal_terms():
    told = set()
    for seed in range(8):
        life = Life(seed)
        life.live(60)
        told |= {event.text for event in life.world.cluster.events}
    own = re.compile(
        r"\b(lease|endpoint|bootstrap|session|swactor|attempt|converged?|drain|effect|dormant)\b(?!-)"
    )
    assert len(told) > 100
    assert [text for text in told if own.search(text)] == []
