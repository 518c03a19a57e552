"""Defines all that other threads may see of the driver, without sending it a message.

Nodes and shapes are frozen, so the view shares them.  The tables of nodes change in place, so the
view returns one entry or a copy.  `dict(table)` is atomic in CPython and needs no lock, but its
cost grows with the cluster.  Code that runs for each message should ask for single nodes.
"""

from collections.abc import Mapping
from datetime import datetime
from types import MappingProxyType

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import BeforeDrain
from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.decider import ClusterState, ExpandedShape, ManagedNode
from cluster_reconciler.decider.account import Account
from cluster_reconciler.decider.state import Backlog, Gathering
from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId, NodeGroupId, RetryPolicy


class DriverView:
    """Lets any thread read the driver's data, even after the driver has stopped.

    It returns frozen values, copies and read-only mappings, which the driver's later work does not
    change.  It takes no lock, so it neither waits for the driver nor delays it.

    Each node, shape and table is as it was at one instant.  That instant may be in the middle of a
    message, so two of them may disagree: a node can be newer than the account, or belong to an
    earlier shape.  For the cluster between two messages, send a `StatusQuery`.  The hooks in the
    driver's own thread always read consistent values, because the driver waits for them.

    A table is copied with `dict(table)`, which cannot meet a change.  CPython does it in one C
    call that reuses the stored hashes, so no Python code, and thus no other thread, runs meanwhile.
    Without the GIL, that call locks the table.  A loop over the table, or `[*table.items()]`, has
    no such guarantee.
    """

    __slots__ = ("_driver",)

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    # -- single values, in constant time ----------------------------------------------------------

    @property
    def desired(self) -> ExpandedShape:
        """Return the desired shape.  It is shared, so the caller must not change its dicts."""
        return self._driver.desired

    @property
    def now(self) -> datetime:
        """Return the time of the driver's latest message."""
        return self._driver.now

    @property
    def retry(self) -> RetryPolicy:
        """Return the current timeouts and backoff delays."""
        return self._driver.retry

    @property
    def draining(self) -> bool:
        """Return whether the cluster has begun to shut down."""
        return self._driver.draining

    @property
    def before_drain(self) -> BeforeDrain | None:
        """Return the shape and the nodes from just before the shutdown, if that has begun."""
        return self._driver.before_drain

    @property
    def account(self) -> Account:
        """Return what the run has spent, and what its machines cost."""
        return self._driver.state.account

    @property
    def next_attempt_id(self) -> NodeAttemptId:
        """Return the id that the next new attempt will get."""
        return self._driver.state.next_attempt_id

    @property
    def backlogs(self) -> Mapping[NodeGroupId, Backlog]:
        """Return the queue state of each group that lists several providers.

        A `Backlog` says which of the providers are available, and where the waiting nodes go next.
        """
        # No copy is needed, because the driver replaces this dict instead of changing it.
        return MappingProxyType(self._driver.state.backlogs)

    def node(self, name: LogicalNodeId) -> ManagedNode | None:
        """Return the node's latest state, or None if there is no such node."""
        return self._driver.state.nodes.get(name)

    def provider_of(self, name: LogicalNodeId, attempt: int | None) -> str | None:
        """Return the provider of a node's attempt, or None if that is not its latest attempt."""
        return self._driver.provider_of(name, attempt)

    def restarts_of(self, name: LogicalNodeId) -> int:
        """Return how often the node has been restarted."""
        return self._driver.restarts.get(name, 0)

    def cost_of(self, name: LogicalNodeId) -> float | None:
        """Return what the node's past machines have cost, or None if no cost is recorded.

        For a machine that several tasks shared, only this node's share counts.
        """
        return self._driver.costs.get(name)

    # -- copies that grow with the groups ---------------------------------------------------------

    def waiting_gangs(self) -> dict[NodeGroupId, Gathering]:
        """Return the state of each gang that waits for machines."""
        return dict(self._driver.state.gatherings)

    def event_counts_by_group(self) -> dict[tuple[NodeGroupId, EventKind], int]:
        """Return the number of restarts, failures and results in each group."""
        return dict(self._driver.totals)

    # -- copies that grow with the nodes: do not make one for each message or operation -----------

    def state(self) -> ClusterState:
        """Return a copy of the observed state."""
        return self._driver.state.copied()

    def nodes(self) -> dict[LogicalNodeId, ManagedNode]:
        """Return the latest state of every node."""
        return dict(self._driver.state.nodes)

    def nodes_removed_by_shutdown(self) -> dict[LogicalNodeId, ManagedNode]:
        """Return the last state of the nodes that the shutdown has removed.

        Only nodes with a `Lifecycle` are included, such as the tasks of jobs.
        """
        return dict(self._driver.last_seen)

    def restarts(self) -> dict[LogicalNodeId, int]:
        """Return the number of restarts of each node that has had any."""
        return dict(self._driver.restarts)

    # -- answers that are worked out in the caller's thread ---------------------------------------

    def hosts_avoided_by(self, name: LogicalNodeId) -> frozenset[str]:
        """Return the hosts on which the node should not run."""
        node = self.node(name)
        if node is None:
            return frozenset()
        return self._driver.policies.hosts.hosts_to_avoid(node, self._driver.state)

    def groups_that_avoid_host(self, host: str) -> list[NodeGroupId]:
        """Return the groups for whose jobs this host is, or may be, faulty."""
        return self._driver.policies.hosts.groups_avoiding_host(host)

    def final_status(self) -> ClusterStatus:
        """Return the status after the last message.  Call this only once the driver has stopped."""
        return self._driver.status(self._driver.now)
