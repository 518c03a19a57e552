"""What a target gets.  Programs rely on it: fields may be added, but not renamed or removed."""

import os
import socket
from collections.abc import Callable, Mapping
from datetime import datetime

from msgspec import Struct

from cluster_reconciler.actors.control.api.reports import RunInfo, SpendView
from cluster_reconciler.actors.shapes.schema.notify_targets import Event
from cluster_reconciler.actors.system.text import counted, one_line, printable

LISTED_MAX = 20
TEXT_MAX = 1900
"""Discord refuses a message of more than 2000 characters."""

# Slack's mentions are `<!channel>` and `<@ID>`.  Discord's are `@everyone` and `<@ID>`, and it
# knows no escape for them, so a space without width breaks them up.
_HARMLESS = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", "@": "@\u200b"})

Held = Mapping[str, int]
"""By event, how many occurrences got no notification of their own."""
_OCCURRENCES = {
    "job_failed": "failed job",
    "crash_loop": "failed start",
    "stalled": "stall",
    "no_machines": "refused rental",
    "idle": "idle node",
    "machines_left": "failed removal",
}


class Notification(Struct, frozen=True, kw_only=True, tag_field="type", tag="notification"):
    """See docs/reference/notifications.md."""

    id: str
    """The same for each try and each target."""
    event: Event
    at: datetime
    run: str
    host: str
    """Where the reconciler runs."""
    message: str
    text: str
    """`message`, escaped and shortened for a chat."""
    nodes: tuple[str, ...] = ()
    """The first of those that it is about."""
    jobs: int = 0
    succeeded: int = 0
    failed: int = 0
    outputs: tuple[str, ...] = ()
    """The folders that hold fetched outputs."""
    left: tuple[str, ...] = ()
    """The first of the machines that are left."""
    spend: SpendView | None = None
    held_back: int = 0
    """So many occurrences got no notification of their own."""


class Alert(Struct, frozen=True):
    """Something about a run that its owner should know, for as long as it holds."""

    event: Event
    lines: tuple[str, ...]
    counts: Mapping[str, int] = {}
    """What it consists of, and how often each has happened.  A new or higher one is news."""
    nodes: tuple[str, ...] = ()
    outputs: tuple[str, ...] = ()
    left: tuple[str, ...] = ()


def notification_of(
    alert: Alert,
    run: RunInfo,
    at: datetime,
    held: Held | None = None,
    mask: Callable[[str], str] = str,
) -> Notification:
    """`mask` hides secrets."""
    lines = [one_line(mask(line), 700) for line in alert.lines if line]
    held = held or {}
    if held:
        what = ", ".join(counted(n, _OCCURRENCES.get(event, event)) for event, n in held.items())
        lines.insert(1, f"not notified earlier, to limit repeats: {what}")
    message = f"{printable(run.name)}: " + "\n".join(lines)
    return Notification(
        id=os.urandom(8).hex(),
        event=alert.event,
        at=at,
        run=printable(run.name),
        host=printable(socket.gethostname()),
        message=message,
        text=for_chat(message),
        nodes=alert.nodes[:LISTED_MAX],
        jobs=run.jobs,
        succeeded=run.succeeded,
        failed=run.failed,
        outputs=tuple(map(printable, alert.outputs[:LISTED_MAX])),
        spend=run.spend,
        left=tuple(one_line(mask(one)) for one in alert.left[:LISTED_MAX]),
        held_back=sum(held.values()),
    )


def for_chat(message: str) -> str:
    """A text that mentions nobody, whatever a node has printed."""
    text = message.translate(_HARMLESS).replace("&lt;!", "&lt;\u200b!")
    units = text.encode("utf-16-le")  # A chat may count an emoji as two characters.
    if len(units) <= 2 * TEXT_MAX:
        return text
    return units[: 2 * TEXT_MAX - 2].decode("utf-16-le", errors="ignore") + "…"
