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

from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.executors.providers.state_dir import private_opener

FILE = "status-changes.jsonl"


class _ChangeLine(Struct, frozen=True):
    """One line in the log of changes since `status.json` was written."""

    base: datetime
    """The time of the `status.json` that this line adds to.  Any other one ignores the line."""
    status: RunStatus


def append_changes(folder: Path, base: datetime, changed: RunStatus) -> None:
    """Append the nodes in `changed` to the run's log of status changes.  Raises OSError.

    `base` is the timestamp of the `status.json` to which the changes apply.
    """
    with open(folder / FILE, "ab", opener=private_opener) as file:
        file.write(msgspec.json.encode(_ChangeLine(base, changed)) + b"\n")


def read_change_lines(folder: Path) -> list[bytes]:
    """Return the lines of the run's log of status changes.

    Call this before reading `status.json`, because the log is deleted when that file is rewritten.
    """
    with suppress(OSError):
        return (folder / FILE).read_bytes().splitlines()
    return []


def apply_status_changes(whole: RunStatus, lines: list[bytes]) -> RunStatus:
    """Return the full status `whole`, updated with these lines from the log of status changes."""
    latest, changed = whole, {}
    for text in lines:
        # Skip a line that was cut off when the reconciler was killed.
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            if (line := msgspec.json.decode(text, type=_ChangeLine)).base == whole.at:
                latest = line.status
                changed.update({node.node: node for node in latest.nodes})
    if latest is whole:
        return whole
    return replace(latest, nodes=tuple(changed.get(node.node, node) for node in whole.nodes))
