"""Keeps the driver's recent messages, events and waits, and lists those of one node."""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.node_waits import ORDINARY_STEPS, NodeWait
from cluster_reconciler.actors.system.describe import describe_message_safely
from cluster_reconciler.actors.system.mailbox import Delivery, MessageIds, message_ids
from cluster_reconciler.actors.system.orders import RequestName, request_name_of, unwrap_request
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.messages import LogicalNodeId
from cluster_reconciler.messages.addresses import group_of

REMEMBERED_MAX = 10_000
"""The number of recent entries that are kept for `Cluster.story`."""


class MessageSummary(Struct, frozen=True):
    """What a node's history shows of a message, without the message itself."""

    at: datetime
    type_name: str
    about: MessageIds
    order: RequestName | None
    description: str
    is_refused: bool


class History:
    """The cluster's recent past.  Appending and copying are atomic, so any thread may use it."""

    def __init__(self) -> None:
        self._latest: deque[Delivery | MessageSummary | ClusterEvent | NodeWait] = deque(
            maxlen=REMEMBERED_MAX
        )
        self.add = self._latest.append
        self._waits: dict[tuple[LogicalNodeId, bool], NodeWait] = {}
        """The present waits, which may have begun before the oldest entry of `_latest`."""

    def add_wait(self, wait: NodeWait) -> None:
        """Remember a change of a node's wait, unless the events show that step anyway."""
        key = wait.node, wait.by_provider
        before = self._waits.get(key)
        if wait.by_provider and before and (wait.attempt or 0) < (before.attempt or 0):
            # Late news about an old attempt must not replace the present attempt's wait.
            return
        if wait.cause is None or wait.cause in ORDINARY_STEPS:
            self._waits.pop(key, None)
            # The end of a provider's wait need not be followed by any event, so show it.
            if before and wait.by_provider:
                self.add(replace(wait, cause=None))
        elif before is None or replace(before, at=wait.at) != wait:
            self._waits[key] = wait
            self.add(wait)

    def story(self, node: LogicalNodeId, wall_time: Callable[[datetime], datetime]) -> list[str]:
        """Return one node's history as lines of text, oldest first.

        They include requests, such as a restart, for the node, its group or the whole cluster.  The
        lines contain no secrets.
        """
        return [f"{wall_time(at):%H:%M:%S.%f}"[:-3] + text for at, text in self._entries(node)]

    def _entries(self, node: LogicalNodeId) -> Iterator[tuple[datetime, str]]:
        """Yield the time and the text of each entry about the node."""
        present = [self._waits.get((node, by_provider)) for by_provider in (False, True)]
        latest = self._latest.copy()
        for entry in (*(wait for wait in present if wait and wait not in latest), *latest):
            if isinstance(entry, ClusterEvent | NodeWait):
                if entry.node == node:
                    yield entry.at, f"     {one_line(entry.text)}"
                continue
            # Leave out a message that is too malformed to name its node.
            with suppress(Exception):
                summary = summarize_message(entry) if isinstance(entry, Delivery) else entry
                if line := _history_heading(summary, node):
                    line += " (refused)" if summary.is_refused else ""
                    line += f": {summary.description}" if summary.description else ""
                    yield summary.at, f" {line}"


def summarize_message(delivery: Delivery, *, is_refused: bool = False) -> MessageSummary:
    """Return the time, type and description of a driver's message, for a node's history."""
    message = delivery.message
    request = unwrap_request(message)
    return MessageSummary(
        delivery.at,
        type(request).__name__,
        message_ids(message),
        request_name_of(message),
        describe_message_safely(request),
        is_refused,
    )


def _history_heading(summary: MessageSummary, node: LogicalNodeId) -> str | None:
    """Return a message's heading in the node's history, such as "restart worker-1".

    Return None if the message does not concern this node.
    """
    about = summary.about
    order = summary.order
    if about.node == node:
        name = order.method if order else summary.type_name
        return f"{name} {node}" + ("" if about.attempt is None else f" attempt {about.attempt}")
    if order is None:
        return None
    named = [name for name in (node, group_of(node)) if name in order.names]
    return " ".join((order.method, *named)) if named or not order.names else None
