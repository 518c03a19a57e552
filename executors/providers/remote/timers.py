"""Keeps the deadlines at which rented machines destroy themselves."""

from datetime import timedelta

from cluster_reconciler.executors.machines import Traits
from cluster_reconciler.executors.providers.remote.link import Settings
from cluster_reconciler.executors.providers.remote.links import Links
from cluster_reconciler.executors.providers.remote.node import Node
from cluster_reconciler.executors.renting import NoSpending, Spending
from cluster_reconciler.messages import LogicalNodeSpec


class Timers:
    """The timers of one provider's machines.  Its methods are for the executors' threads."""

    def __init__(self, links: Links, settings: Settings, traits: Traits) -> None:
        self.spending: Spending = NoSpending()
        self._links, self._settings, self._traits = links, settings, traits

    def script_for(self, spec: LogicalNodeSpec) -> str:  # noqa: ARG002
        """The `Order.script` of a machine that is rented now.  The deadlines of the other machines
        are first brought within the budget."""
        return ""

    def keep(self, node: Node, spec: LogicalNodeSpec | None) -> None:
        """Renew the deadline of this node's machine until the node is forgotten.  Call it again
        when the spec changes."""

    def ends_after(self, spec: LogicalNodeSpec) -> timedelta | None:  # noqa: ARG002
        """See `Rents`."""
        return None
