"""Names the order that a message carries, for the mailbox log and the nodes' stories."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from cluster_reconciler.messages import NodeObserved, OrderNodes, OutputsAbandoned

_METHOD_OF_VERB = {
    "stop": "stop_nodes",
    "start": "start_nodes",
    "remove": "remove_nodes",
    "ready": "report_ready",
    "lost": "report_lost",
    "rerun": "rerun_failed",
    "update": "update_code",
    "resume": "resume_hosts",
    "spare": "update_desired",
    "withdraw": "cancel_waiting",
    "close": "close_matrix",
}
"""The method of a cluster that sends each verb of `OrderNodes`.  Other verbs name themselves."""

_METHOD_OF_TYPE = {
    "UpdateDesired": "update_desired",
    "UpdateRetry": "update_retry",
    "AddRows": "add_rows",
    "Drain": "drain",
}
"""The method that sends each other order.  Some of these types belong to the driver, which imports
this package, so they are known by name.
"""


class OrderName(NamedTuple):
    """Names an order as its sender knows it: the method that gave it, and what that call named."""

    method: str
    names: tuple[str, ...] = ()
    """The nodes, groups or hosts.  An order without any concerns the whole cluster."""


current_order: ContextVar[OrderName | None] = ContextVar("current_order", default=None)
"""The order that the caller is giving through another method, as `scale` does."""


@contextmanager
def giving(order: OrderName) -> Iterator[None]:
    """Let the orders that this thread sends within the block appear as `order`."""
    token = current_order.set(order)
    try:
        yield
    finally:
        current_order.reset(token)


def unwrapped(message: object) -> object:
    """Return the request inside a message whose sender waits for a reply, or else the message."""
    is_request = "reply" in getattr(type(message), "__struct_fields__", ())
    return getattr(message, "message", message) if is_request else message


def order_in(message: object) -> OrderName | None:
    """Return the order that a message carries, or None if it is no order or is malformed."""
    request = unwrapped(message)
    match request:
        case OrderNodes(str() as verb, tuple() | list() as names):
            order = OrderName(_METHOD_OF_VERB.get(verb, verb), tuple(map(str, names)))
        case NodeObserved(node, observation=OutputsAbandoned()):
            order = OrderName("abandon_outputs", (node,))
        case _ if method := _METHOD_OF_TYPE.get(type(request).__name__):
            group = getattr(request, "group", None)
            order = OrderName(method, (group,) if isinstance(group, str) else ())
        case _:
            return None
    return getattr(message, "given_as", None) or order
