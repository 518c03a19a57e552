"""The content of a notification.  Fields may be added, but not renamed or removed."""

import os
import socket
from collections.abc import Callable, Mapping
from datetime import datetime

from msgspec import Struct

from cluster_reconciler.actors.runs.control.api.reports import RunInfo, SpendView
from cluster_reconciler.actors.runs.shape_files.schema.notify_targets import Event
from cluster_reconciler.actors.system.text import counted, one_line, printable
from cluster_reconciler.executors.redaction.login_prompts import hide_prompts

LISTED_MAX = 20
TEXT_MAX = 1900
"""The maximum length of a notification's chat text.  Discord rejects more than 2000 characters."""

# Disable chat mentions: `<!channel>` and `<@ID>` in Slack, `@everyone` and `<@ID>` in Discord.
# Discord has no escape for them, so a zero-width space is put after each `@`.
_CHAT_ESCAPES = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", "@": "@\u200b"})

SuppressedCounts = Mapping[str, int]
"""Maps each kind of notification to the number of occurrences that rate limiting has suppressed."""
_OCCURRENCES = {
    "job_failed": "failed job",
    "crash_loop": "failed start",
    "stalled": "stall",
    "no_machines": "refused rental",
    "idle": "idle node",
    "machines_left": "failed removal",
}


class Notification(Struct, frozen=True, kw_only=True, tag_field="type", tag="notification"):
    """The JSON object that webhooks and commands receive.  See docs/reference/notifications.md."""

    id: str
    """The notification's id, which is the same for every retry and every target."""
    event: Event
    at: datetime
    run: str
    host: str
    """The name of the host on which the reconciler runs."""
    message: str
    text: str
    """The `message`, escaped and shortened for chat services."""
    nodes: tuple[str, ...] = ()
    """The nodes that the notification is about, up to `LISTED_MAX`."""
    jobs: int = 0
    succeeded: int = 0
    failed: int = 0
    cancelled: int = 0
    outputs: tuple[str, ...] = ()
    """The folders that hold fetched outputs."""
    left: tuple[str, ...] = ()
    """The machines that could not be removed, up to `LISTED_MAX`."""
    spend: SpendView | None = None
    held_back: int = 0
    """The number of earlier problems, such as failed jobs, that got no notification because of rate
    limiting.
    """


class Alert(Struct, frozen=True):
    """A current condition of a run that the user should be notified of."""

    event: Event
    lines: tuple[str, ...]
    counts: Mapping[str, int] = {}
    """How often the problem has occurred for each subject, such as a node.  The alert is sent again
    when a subject is added or a count rises.
    """
    nodes: tuple[str, ...] = ()
    outputs: tuple[str, ...] = ()
    left: tuple[str, ...] = ()


def notification_of(
    alert: Alert,
    run: RunInfo,
    at: datetime,
    suppressed: SuppressedCounts | None = None,
    mask: Callable[[str], str] = str,
) -> Notification:
    """Build the notification for an alert, using `mask` to hide secrets.

    Login prompts are always left out, because they may hold a one-time code.
    """
    lines = [one_line(mask(hide_prompts(line)), 700) for line in alert.lines if line]
    suppressed = suppressed or {}
    if suppressed:
        counts = ", ".join(
            counted(n, _OCCURRENCES.get(event, event)) for event, n in suppressed.items()
        )
        lines.insert(1, f"not notified earlier, to limit repeats: {counts}")
    message = f"{printable(run.name)}: " + "\n".join(lines)
    return Notification(
        id=os.urandom(8).hex(),
        event=alert.event,
        at=at,
        run=printable(run.name),
        host=printable(socket.gethostname()),
        message=message,
        text=escape_for_chat(message),
        nodes=alert.nodes[:LISTED_MAX],
        jobs=run.jobs,
        succeeded=run.succeeded,
        failed=run.failed,
        cancelled=run.cancelled,
        outputs=tuple(map(printable, alert.outputs[:LISTED_MAX])),
        spend=run.spend,
        left=tuple(one_line(mask(hide_prompts(machine))) for machine in alert.left[:LISTED_MAX]),
        held_back=sum(suppressed.values()),
    )


def escape_for_chat(message: str) -> str:
    """Escape and shorten a message for chat, so that node output cannot @-mention anyone."""
    text = message.translate(_CHAT_ESCAPES).replace("&lt;!", "&lt;\u200b!")
    # Measure in UTF-16 units, because a chat service may count an emoji as two characters.
    units = text.encode("utf-16-le")
    if len(units) <= 2 * TEXT_MAX:
        return text
    return units[: 2 * TEXT_MAX - 2].decode("utf-16-le", errors="ignore") + "…"
