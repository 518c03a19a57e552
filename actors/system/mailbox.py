"""Metadata about the messages that actors handle, including the node that each concerns."""

import re
from datetime import datetime
from typing import NamedTuple, final

from msgspec import Struct

from cluster_reconciler.actors.system.orders import OrderName, order_in, unwrapped
from cluster_reconciler.messages import (
    AttemptIdentity,
    ExecutorResult,
    LogicalNodeId,
    NodeAttemptId,
    NodeObserved,
    OperationFailed,
    OperationId,
    OperationSucceeded,
    OrderNodes,
    PlannedEffect,
)

_NODE_NAME = re.compile(r"[^=]+-\d+")


class Correlation(NamedTuple):
    """The node, attempt and operation that a message concerns, each None if it does not apply."""

    node: LogicalNodeId | None = None
    attempt: NodeAttemptId | None = None
    operation: OperationId | None = None


class MailboxRecord(Struct, frozen=True, gc=False):
    """A log entry saying that an actor handled a message.  The message's content is left out,
    because it may contain secrets.
    """

    sequence: int
    """The message's position among all messages that the system's actors have handled."""
    at: datetime
    actor: str
    message_type: str
    sender: str
    """The name of the sending actor, or empty if the sender was not an actor."""
    node: LogicalNodeId | None
    attempt: NodeAttemptId | None
    operation: OperationId | None
    depth: int
    """The number of messages that were waiting behind this one."""
    latency: float
    """The seconds between sending and handling the message, or 0.0 if unknown."""
    order: str = ""
    """The method that gives this order, such as "report_ready", or empty for other messages."""
    names: tuple[str, ...] = ()
    """The nodes, groups or hosts that the order names.  Settings, as in "lr=0.1", are left out."""


@final
class Delivery(Struct, frozen=True):
    """A message being handled, with its sequence number, time, sender and queue statistics."""

    message: object
    sequence: int
    at: datetime
    actor: str
    sender: str = ""
    depth: int = 0
    latency: float = 0.0

    def record(self) -> MailboxRecord:
        """Return the message's metadata without its content, so that it is safe to log."""
        order = order_in(self.message) or OrderName("")
        return MailboxRecord(
            self.sequence,
            self.at,
            self.actor,
            type(unwrapped(self.message)).__name__,
            self.sender,
            *correlate(self.message),
            self.depth,
            self.latency,
            order.method,
            tuple(name for name in order.names if "=" not in name),
        )


def correlate(message: object) -> Correlation:
    """Extract the node, attempt and operation ids from an actor message, for logging.  Ids that do
    not apply are None.

    If the message has an `effect` or `identity` field, the ids are taken from that field.  An order
    has ids if it names exactly one node.
    """
    fields = getattr(type(message), "__struct_fields__", ())
    about = unwrapped(message)
    if "effect" in fields or "identity" in fields:
        about = getattr(message, "effect" if "effect" in fields else "identity")
    try:
        match about:
            case ExecutorResult() | PlannedEffect():
                return Correlation(about.node, about.operation.attempt, about.operation)
            case NodeObserved(observation=OperationSucceeded() | OperationFailed() as result):
                return Correlation(about.node, about.attempt, result.operation)
            case NodeObserved() | AttemptIdentity():
                return Correlation(about.node, about.attempt)
            case OrderNodes(verb, [str() as name]) if verb not in ("resume", "close"):
                if _NODE_NAME.fullmatch(name):
                    attempt = None if about.attempt is None else NodeAttemptId(about.attempt)
                    return Correlation(LogicalNodeId(name), attempt)
    except AttributeError:  # A malformed message, which its receiver will refuse.
        pass
    return Correlation()
