"""Reads and writes the changes that bring the `status.json` of a large sweep up to date.

Each line has the run's status with only those nodes that have changed since the line before.
Older releases ignore this file, and read only `status.json` and the state file.
"""

from contextlib import suppress
from datetime import datetime
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.executors.providers.state_dir import private

FILE = "status-changes.jsonl"


class _ChangeLine(Struct, frozen=True):
    base: datetime
    """The time of the `status.json` that this line adds to.  Any other one ignores the line."""
    status: RunStatus


def append(folder: Path, base: datetime, changed: RunStatus) -> None:
    """Add a status with only the changed nodes to the whole one of `base`.  Raises OSError."""
    with open(folder / FILE, "ab", opener=private) as file:
        file.write(msgspec.json.encode(_ChangeLine(base, changed)) + b"\n")


def lines_in(folder: Path) -> list[bytes]:
    """Return the changes.  Read them before `status.json`, whose next version removes them."""
    with suppress(OSError):
        return (folder / FILE).read_bytes().splitlines()
    return []


def applied(whole: RunStatus, lines: list[bytes]) -> RunStatus:
    """Return the status after these changes."""
    latest, changed = whole, {}
    for text in lines:
        with suppress(ValueError, msgspec.DecodeError, RecursionError):  # A kill cuts a line off.
            if (line := msgspec.json.decode(text, type=_ChangeLine)).base == whole.at:
                latest = line.status
                changed.update({node.node: node for node in latest.nodes})
    if latest is whole:
        return whole
    return replace(latest, nodes=tuple(changed.get(node.node, node) for node in whole.nodes))
