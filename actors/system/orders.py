"""Names the request that a message carries, for the mailbox log and the nodes' histories."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from cluster_reconciler.messages import NodeObserved, OrderNodes, OutputsAbandoned, Refusal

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
    "GetStatus": "status",
}
"""The method that sends each other type of request.  The keys are type names, because some of the
types belong to the driver, which imports this package.
"""


class RequestName(NamedTuple):
    """Describes a request by the cluster method that sent it, and the names passed to it."""

    method: str
    names: tuple[str, ...] = ()
    """The nodes, groups or hosts.  A request without any concerns the whole cluster."""


current_order: ContextVar[RequestName | None] = ContextVar("current_order", default=None)
"""The request that the caller is making through another method, as `scale` does."""

refusal_listener: ContextVar[Callable[[Refusal], None] | None] = ContextVar(
    "refusal_listener", default=None
)
"""A function that gets the code if the driver refuses one of the caller's requests."""


@contextmanager
def label_requests(order: RequestName) -> Iterator[None]:
    """Attribute this thread's requests within the block to one cluster method, in the log.

    `order` has the method's name, such as `restart`, and the names that were passed to it.
    """
    token = current_order.set(order)
    try:
        yield
    finally:
        current_order.reset(token)


def unwrap_request(message: object) -> object:
    """Return the request inside a message whose sender waits for a reply, or else the message."""
    is_request = "reply" in getattr(type(message), "__struct_fields__", ())
    return getattr(message, "message", message) if is_request else message


def request_name_of(message: object) -> RequestName | None:
    """Return which cluster method sent this message, or None if it is no valid request."""
    request = unwrap_request(message)
    match request:
        case OrderNodes(str() as verb, tuple() | list() as names):
            order = RequestName(_METHOD_OF_VERB.get(verb, verb), tuple(map(str, names)))
        case NodeObserved(node, observation=OutputsAbandoned()):
            order = RequestName("abandon_outputs", (node,))
        case _ if method := _METHOD_OF_TYPE.get(type(request).__name__):
            group = getattr(request, "group", None)
            order = RequestName(method, (group,) if isinstance(group, str) else ())
        case _:
            return None
    return getattr(message, "given_as", None) or order
