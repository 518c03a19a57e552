"""Counts the passes that have ended while a node was in one and the same wait.

The timeouts of a reconciler, such as `join_timeout`, count only while it runs, so each pass starts
them anew.  This count tells a pass when to stay until they expire, and when to tell the user.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.executors.support.text import join_first_few

FILE = "pass.waits"
STAY_S = 400.0
"""The seconds that a pass stays for each pass that has met a wait, including itself.  So the second
one outlasts the default timeouts of ten minutes, within the default wall time.
"""
STALLED_AFTER = 2
"""The number of passes after which a wait is reported."""


class UnfinishedWait(Struct, frozen=True):
    """What a node still waited for when a pass (a short-lived reconciler on Slurm) exited.

    No Slurm event ends such a wait.  `passes` counts the passes in a row that have seen it.
    """

    attempt: int | None
    state: str
    cause: str
    passes: int


def read_waits(folder: Path) -> dict[str, UnfinishedWait]:
    """Read what each node was still waiting for when the run's last pass exited."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder / FILE).read_bytes(), type=dict[str, UnfinishedWait])
    return {}


def waits_after_pass(
    earlier: Mapping[str, UnfinishedWait], waiting: Iterable[NodeView], *, is_counted: bool
) -> dict[str, UnfinishedWait]:
    """Return what each `waiting` node waits for, to be saved when a pass exits.

    If a node's attempt and state are as in `earlier`, its count of passes continues from there.
    """
    waits = {}
    for node in waiting:
        passes = int(is_counted)
        old = earlier.get(node.node)
        if old is not None and (old.attempt, old.state) == (node.attempt, node.state):
            passes += old.passes
        cause = node.error or f"it waits for {node.waits_for or 'Slurm'}"
        waits[node.node] = UnfinishedWait(node.attempt, node.state, cause, passes)
    return waits


def seconds_to_keep_running(waits: Mapping[str, UnfinishedWait]) -> float:
    """Return how long a pass should keep running, so that its waiting nodes can time out.

    The result is 0 unless a node has waited through 2, 4, 8, ... passes.  If every pass kept
    running, a lasting fault would occupy a CPU all night.
    """
    counts = (wait.passes for wait in waits.values() if wait.passes > 1)
    return STAY_S * max((count for count in counts if count.bit_count() == 1), default=0)


def stalled_waits(folder: Path) -> dict[str, UnfinishedWait]:
    """Return the nodes that have been stuck for `STALLED_AFTER` passes, and what each waits for."""
    return {node: wait for node, wait in read_waits(folder).items() if wait.passes >= STALLED_AFTER}


def describe_stalled_waits(waits: Mapping[str, UnfinishedWait]) -> str:
    """Return a warning about these nodes, which have been stuck for several passes, or ""."""
    if not waits:
        return ""
    newest = min(waits.values(), key=lambda wait: wait.passes)
    return (
        f"{newest.passes} passes of the reconciler in a row have changed nothing for "
        f"{join_first_few(sorted(waits))} ({newest.cause}); they keep trying, "
        "and `events` shows their errors"
    )
