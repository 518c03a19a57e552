"""Turns a host program's messages into calls of the cluster's methods.

The methods do more than send the driver a message: they check a shape against the providers, take
snapshots of the code, and wait for the state file.  So no shape or order goes to the driver as it
came.  Results of provider calls are refused, because a forged one could leak a machine.
"""

from msgspec.structs import asdict

from cluster_reconciler.actors.driver.admission import validate_node_message
from cluster_reconciler.actors.runtime.orders import (
    LOST,
    ClusterRequests,
    OwnerHandle,
    checked_node_or_group_names,
)
from cluster_reconciler.messages import (
    Drain,
    GetStatus,
    NodeLost,
    NodeMissing,
    NodeObserved,
    OrderNodes,
    Refusal,
    ShapeError,
    UpdateDesired,
)

HostMessage = UpdateDesired | OrderNodes | NodeObserved | GetStatus | Drain

_OPTIONS: dict[str, tuple[str, ...]] = {
    "ready": ("attempt", "restarts"),
    "lost": ("attempt", "restarts", "reason"),
    "restart": ("attempt", "restarts"),
    "stop": ("attempt",),
    "cancel": ("attempt",),
    "start": (),
    "remove": (),
    "rerun": (),
}
"""The verbs of `OrderNodes` that a host program may send, with the fields that each may have."""


class MessageRefused(ShapeError):
    """The actor takes no such message from a host program."""

    code = Refusal.MALFORMED


class UnknownMessage(MessageRefused):
    """The actor takes no message of this type."""

    code = Refusal.UNKNOWN_TYPE


def handle_host_message(cluster: ClusterRequests, handle: OwnerHandle, message: object) -> object:
    """Carry out the message.  Return the status, or else whether the message came in time.

    Raises ShapeRefused, and the other errors of the cluster's methods.
    """
    match message:
        case GetStatus(details):
            return cluster.status(details=details)
        case OrderNodes():
            return _carry_out_order(cluster, message)
        case UpdateDesired(shape):
            cluster.update_desired(shape)
            return True
        case NodeObserved(node, attempt, NodeLost(reason, None, False)):
            lost = OrderNodes("lost", (node,), attempt=attempt, reason=reason)
            return _carry_out_order(cluster, lost)
        case NodeObserved(observation=NodeMissing()):
            return _pass_on_suspicion(handle, message)
        case NodeObserved():
            raise MessageRefused(
                "a host program can report only NodeLost(reason) and NodeMissing(reason); in a "
                "test, inject other observations with the test cluster's own tell()"
            )
        case Drain(None):
            handle.begin_drain()
            return True
        case Drain():
            raise MessageRefused("Drain takes no argument; start the cluster with drain_timeout")
    found = f"the class {message.__name__}" if isinstance(message, type) else type(message).__name__
    raise UnknownMessage(
        "the cluster's actor takes an UpdateDesired, OrderNodes, NodeObserved, GetStatus or Drain, "
        f"found {found}"
    )


def _pass_on_suspicion(handle: OwnerHandle, report: NodeObserved) -> bool:
    """Tell the driver that a node may be gone, and return whether that applies to the node."""
    try:
        validate_node_message(report)
    except ValueError as error:
        raise MessageRefused(f"NodeObserved has an invalid field: {error}") from error
    return handle.ask(report) in {None, Refusal.NOTHING_NEW}


def _carry_out_order(cluster: ClusterRequests, order: OrderNodes) -> bool:
    """Call the method for the order's verb, and return whether the order came in time."""
    _check_verb_and_fields(order)
    names = checked_node_or_group_names(order.names)
    attempt, restarts = order.attempt, order.restarts
    try:
        match order.verb, names:
            case "ready", [node] if attempt is not None:
                return cluster.report_ready(node, attempt, restarts=restarts)
            case "lost", [node] if attempt is not None:
                return cluster.report_lost(node, attempt, order.reason or LOST, restarts=restarts)
            case "restart", _:
                return cluster.restart(names, attempt=attempt, restarts=restarts)
            case "stop", _:
                return cluster.stop_nodes(names, attempt=attempt)
            case "cancel", _:
                return cluster.cancel(names, attempt=attempt)
            case "start", _:
                cluster.start_nodes(names)
            case "remove", _:
                cluster.remove_nodes(names)
            case "rerun", _:
                cluster.rerun_failed(names)
            case _:
                raise MessageRefused(f'"{order.verb}" needs exactly one node, and its attempt')
    except ValueError as error:
        raise MessageRefused(str(error)) from error
    return True


def _check_verb_and_fields(order: OrderNodes) -> None:
    """Raise MessageRefused if the order has a verb or a field that is only for internal use."""
    options = _OPTIONS.get(order.verb) if isinstance(order.verb, str) else None
    if options is None:
        raise MessageRefused(f"verb: expected one of {', '.join(_OPTIONS)}, found {order.verb!r}")
    allowed = OrderNodes(order.verb, order.names, **{key: getattr(order, key) for key in options})
    if order != allowed:
        extra = (key for key, value in asdict(order).items() if value != getattr(allowed, key))
        raise MessageRefused(f'"{order.verb}" takes no {", ".join(extra)}; leave that out')
