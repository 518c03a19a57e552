"""Counts the passes that have ended while a node was in one and the same wait.

The timeouts of a reconciler, such as `join_timeout`, count only while it runs, so each pass starts
them anew.  This count tells a pass when to stay until they expire, and when to tell the user.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.executors.text import some

FILE = "pass.waits"
STAY_S = 400.0
"""The seconds that a pass stays for each pass that has met a wait, including itself.  So the second
one outlasts the default timeouts of ten minutes, within the default wall time.
"""
STALLED_AFTER = 2
"""The number of passes after which a wait is reported."""


class LeftWait(Struct, frozen=True):
    """A wait of one node that passes have left unfinished, and that no event of Slurm ends."""

    attempt: int | None
    state: str
    cause: str
    passes: int


def read(folder: Path) -> dict[str, LeftWait]:
    """Return the waits that the last pass has left in the run's `folder`, by node."""
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((folder / FILE).read_bytes(), type=dict[str, LeftWait])
    return {}


def after_pass(
    earlier: Mapping[str, LeftWait], waiting: Iterable[NodeView], *, is_counted: bool
) -> dict[str, LeftWait]:
    """Return what a pass leaves if it has inherited `earlier`, and ends while these nodes wait."""
    waits = {}
    for node in waiting:
        passes = int(is_counted)
        old = earlier.get(node.node)
        if old is not None and (old.attempt, old.state) == (node.attempt, node.state):
            passes += old.passes
        cause = node.error or f"it waits for {node.waits_for or 'Slurm'}"
        waits[node.node] = LeftWait(node.attempt, node.state, cause, passes)
    return waits


def seconds_to_stay(waits: Mapping[str, LeftWait]) -> float:
    """Return how long a pass should sit these waits out before it leaves them to the next.

    Only the second, fourth, eighth and so on stay, or a lasting fault would hold a CPU all night.
    """
    counts = (wait.passes for wait in waits.values() if wait.passes > 1)
    return STAY_S * max((count for count in counts if count.bit_count() == 1), default=0)


def stalled(folder: Path) -> dict[str, LeftWait]:
    """Return the waits of the run in `folder` that the user should hear of."""
    return {node: wait for node, wait in read(folder).items() if wait.passes >= STALLED_AFTER}


def describe(waits: Mapping[str, LeftWait]) -> str:
    """Return a message about these stalled waits, or "" if there are none."""
    if not waits:
        return ""
    newest = min(waits.values(), key=lambda wait: wait.passes)
    return (
        f"{newest.passes} passes of the reconciler in a row have changed nothing for "
        f"{some(sorted(waits))} ({newest.cause}); they keep trying, and `events` shows their errors"
    )
