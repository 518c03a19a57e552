"""Turns a host program's messages into calls of the cluster's methods.

The methods do more than send the driver a message: they check a shape against the providers, take
snapshots of the code, and wait for the state file.  So no shape or order goes to the driver as it
came.  Results of provider calls are refused, because a forged one could leak a machine.
"""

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
    ShapeRefused,
    UpdateDesired,
)

_ORDERS = (
    "the verbs ready and lost need one node and its attempt, and may have restarts; restart may "
    "have attempt and restarts; stop and cancel may have attempt; start, remove and rerun have "
    "only names; only lost has a reason"
)


class MessageRefused(ShapeRefused):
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
        case NodeObserved():
            return _pass_on_report(handle, message)
        case Drain(None):
            handle.begin_drain()
            return True
        case Drain():
            raise MessageRefused("Drain takes no argument; start the cluster with drain_timeout")
    raise UnknownMessage(
        f"the cluster's actor takes no message of type {type(message).__name__}; send "
        "UpdateDesired, OrderNodes, NodeObserved, GetStatus or Drain"
    )


def _pass_on_report(handle: OwnerHandle, report: NodeObserved) -> bool:
    """Give the driver a report that a node is lost or missing, and return whether it applies."""
    match report.observation:
        case NodeMissing() | NodeLost(exit_code=None, is_unfit=False):
            refusal = handle.ask(report)
        case _:
            raise MessageRefused(
                "a host program can report only NodeLost(reason) and NodeMissing(reason); in a "
                "test, inject other observations with the test cluster's own tell()"
            )
    if refusal is Refusal.MALFORMED:
        raise MessageRefused(
            "NodeObserved needs a node's name, its attempt as a whole number, and a reason as text"
        )
    return refusal in {None, Refusal.NOTHING_NEW}


def _carry_out_order(cluster: ClusterRequests, order: OrderNodes) -> bool:
    """Call the method for the order's verb, and return whether the order came in time."""
    verb, attempt, restarts = order.verb, order.attempt, order.restarts
    reason = order.reason if verb == "lost" else ""
    if order != OrderNodes(verb, order.names, attempt=attempt, restarts=restarts, reason=reason):
        raise MessageRefused(f"OrderNodes has a field that a host program cannot set: {_ORDERS}")
    names = checked_node_or_group_names(order.names)
    try:
        match verb, names, attempt, restarts:
            case "ready", [node], int(number), _:
                return cluster.report_ready(node, number, restarts=restarts)
            case "lost", [node], int(number), _:
                return cluster.report_lost(node, number, reason or LOST, restarts=restarts)
            case "restart", _, _, _:
                return cluster.restart(names, attempt=attempt, restarts=restarts)
            case "stop", _, _, None:
                return cluster.stop_nodes(names, attempt=attempt)
            case "cancel", _, _, None:
                return cluster.cancel(names, attempt=attempt)
            case "start", _, None, None:
                cluster.start_nodes(names)
            case "remove", _, None, None:
                cluster.remove_nodes(names)
            case "rerun", _, None, None:
                cluster.rerun_failed(names)
            case _:
                raise MessageRefused(f"a host program cannot send this {verb!r} order: {_ORDERS}")
    except ValueError as error:
        raise MessageRefused(str(error)) from error
    return True
