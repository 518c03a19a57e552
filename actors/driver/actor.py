"""Gives the driver a mailbox and a thread, and remembers what happened to each node."""

from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.driver.carry_out import execute_driver_outputs
from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.actors.driver.interfaces import Asked, DriverHost, StatusQuery
from cluster_reconciler.actors.driver.outputs import Output, Reply
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.reports.wall_clock import WallClock
from cluster_reconciler.actors.system.actor import ActorSystem, ContainedActor
from cluster_reconciler.actors.system.describe import describe_message_safely
from cluster_reconciler.actors.system.mailbox import (
    Delivery,
    MessageIds,
    ProviderCallInfo,
    message_ids,
)
from cluster_reconciler.actors.system.orders import RequestName, request_name_of, unwrap_request
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.messages import LogicalNodeId
from cluster_reconciler.messages.addresses import group_of

REMEMBERED_MAX = 10_000
"""The number of recent messages and events that are kept for `Cluster.story`."""


class _MessageSummary(Struct, frozen=True):
    """What a node's history (`story`) shows of a message, without the message itself."""

    at: datetime
    type_name: str
    about: MessageIds
    order: RequestName | None
    description: str
    is_refused: bool


class DriverActor(ContainedActor):
    """Feeds messages to the cluster's state machine (`Driver`), one at a time.

    After an exception, it goes on with the next message.
    """

    def __init__(
        self,
        system: ActorSystem,
        driver: Driver,
        host: DriverHost,
        handled: Callable[[object], None] | None = None,
        wall: WallClock | None = None,
    ) -> None:
        """Create the actor that runs `driver`.

        `host` carries out the driver's outputs, and `handled` is called after each message, both in
        this actor's thread.  `wall` converts reported times to wall-clock time.
        """
        super().__init__(system, "driver")
        self._driver = driver
        self._host = host
        self._handled = handled
        self.wall = wall
        self._latest: deque[Delivery | _MessageSummary | ClusterEvent] = deque(
            maxlen=REMEMBERED_MAX
        )
        """The recent messages and events.  Appending and copying are atomic, so there is no lock.
        """
        self.note: Callable[[ClusterEvent], None] = self._latest.append
        """A function that appends an event to the history of recent messages and events."""
        self.changed: Callable[[set[LogicalNodeId]], None] | None = None
        """A callback that receives the ids of the nodes that each message has changed.  It runs
        before any resulting provider call or reply.
        """
        self.deadline: AbstractContextManager[object] = nullcontext()
        """The context in which each message is handled."""
        self.broken: InvariantBroken | None = None
        """The latest invariant that was broken, if invariants are checked."""
        self.raised: str | None = None
        """The exception raised by the latest message, as text, or None if there was none."""

    def on_receive(self, message: object) -> None:
        """Pass a message to the cluster's state machine, and carry out the actions that result.

        The constructor's `handled` callback runs afterwards, even after an exception.
        """
        with self.deadline:
            self._handle(message)

    def _handle(self, message: object) -> None:
        self.raised = None
        assert self.delivery is not None, "a message that was not delivered"
        if type(message) is not Asked:
            self._latest.append(self.delivery)
        # Use the delivery time, which the trace records, so that a replay reaches the same state.
        now = self.delivery.at
        try:
            outputs = self._driver.handle(message, now)
            # Leave status queries out of the message history (`_latest`), which they would flood.
            if type(message) is Asked and type(message.message) is not StatusQuery:
                # Keep only a summary in the message history, because a request can hold a whole
                # shape.
                self._latest.append(
                    _summarize_message(self.delivery, is_refused=not _was_request_accepted(outputs))
                )
            if self.changed is not None:
                self.changed(self._driver.touched)
            if type(message) is Asked and self.wall is not None:
                outputs = [_with_wall_clock_times(output, self.wall) for output in outputs]
            execute_driver_outputs(outputs, self._driver, now, self._host)
        except BaseException as error:
            self.raised = f"{type(error).__name__}: {error}"
            raise
        finally:
            if self._handled is not None:
                self._handled(message)

    def context_of(self, about: MessageIds, /) -> ProviderCallInfo:
        """Look up the provider and the kind of operation that a message is about, for the log."""
        node = self._driver.state.nodes.get(about.node) if about.node else None
        pending = node.pending if node else None
        call = pending.kind if pending and pending.id == about.operation else None
        return ProviderCallInfo(self._driver.provider_of(about.node, about.attempt), call)

    def on_contained(self, message: object, error: Exception) -> None:
        """Record an exception from handling `message` in the history of the node concerned.

        An `InvariantBroken` error is also saved in `broken`, for tests to inspect.
        """
        node, attempt, _ = message_ids(message)
        text = f"failed: {error!r}"
        self.note(ClusterEvent(self._driver.now, EventKind.WARNING, node, attempt, text))
        if isinstance(error, InvariantBroken):
            self.broken = error

    def story(self, node: LogicalNodeId) -> list[str]:
        """Return one node's recent messages and events as lines of text, oldest first.

        They include requests, such as a restart, for the node, its group or the whole cluster.  The
        lines contain no secrets.
        """
        lines = []
        for entry in self._latest.copy():
            if isinstance(entry, ClusterEvent):
                if entry.node == node:
                    lines.append(f"{self._format_time(entry.at)}     {one_line(entry.text)}")
                continue
            summary = _summarize_message(entry) if isinstance(entry, Delivery) else entry
            if line := _history_heading(summary, node):
                if summary.is_refused:
                    line += " (refused)"
                if summary.description:
                    line += f": {summary.description}"
                lines.append(f"{self._format_time(summary.at)} {line}")
        return lines

    def _format_time(self, at: datetime) -> str:
        return (self.wall.to_wall_time(at) if self.wall else at).strftime("%H:%M:%S.%f")[:-3]


def _summarize_message(delivery: Delivery, *, is_refused: bool = False) -> _MessageSummary:
    """Return the time, type and description of a driver's message, for a node's history."""
    message = delivery.message
    request = unwrap_request(message)
    return _MessageSummary(
        delivery.at,
        type(request).__name__,
        message_ids(message),
        request_name_of(message),
        describe_message_safely(request),
        is_refused,
    )


def _was_request_accepted(outputs: Iterable[Output]) -> bool:
    """Return whether the driver's `outputs` contain a successful reply to the request.

    A request that its sender has cancelled gets no reply at all.
    """
    return any(isinstance(output, Reply) and output.error is None for output in outputs)


def _history_heading(summary: _MessageSummary, node: LogicalNodeId) -> str | None:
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


def _with_wall_clock_times(output: Output, wall: WallClock) -> Output:
    """Return one of the driver's outputs, with wall-clock times in any node statuses it holds."""
    # Only a reply with node statuses holds a tuple.  Convert the times in those statuses from the
    # driver's clock to the time of day.
    if isinstance(output, Reply) and isinstance(output.value, tuple):
        return replace(output, value=wall.convert_times_of_nodes(output.value))
    return output
