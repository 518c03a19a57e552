"""Turns a program's calls into messages to the driver, for real clusters and test clusters."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from typing import cast

from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import AddRows, StatusQuery
from cluster_reconciler.actors.driver.moment import Moment
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.runtime.errors import BudgetSpent, JobsFailed
from cluster_reconciler.actors.runtime.shape_edits import scaled
from cluster_reconciler.actors.system.orders import OrderName, giving
from cluster_reconciler.decider import ClusterState, RetryPolicy
from cluster_reconciler.decider.state import owes_outputs, owes_result
from cluster_reconciler.messages import (
    ClusterShape,
    NodeIntent,
    NodeObserved,
    OrderNodes,
    OutputsAbandoned,
    ShapeError,
    WaitKind,
)
from cluster_reconciler.messages.matrix import rows_from
from cluster_reconciler.messages.pools import served_by
from cluster_reconciler.messages.shape import plain_time

LOST = "the program has reported it as lost"
NO_JOB = 'there is no job to wait for; a job has restart = "on-failure"'


class Orders(ABC):
    """The methods that `Cluster` and `SteppingCluster` share.  Subclasses reach the driver."""

    _scaling: threading.Lock

    @property
    @abstractmethod
    def _view(self) -> DriverView:
        """Return the read-only view of the driver."""

    @abstractmethod
    def _ask(self, message: object) -> object:
        """Send a request to the driver, and return its answer or raise its refusal."""

    @abstractmethod
    def _order_with_code(self, order: OrderNodes) -> None:
        """Send an order that starts commands, together with their latest code."""

    @abstractmethod
    def update_desired(self, shape: ClusterShape, *, restart: bool = True) -> None:
        """Change the desired shape."""

    def _nodes(self) -> tuple[NodeStatus, ...]:
        """Return the status of each node, after the messages that are already queued."""
        return self._moment().status().nodes

    def _moment(self) -> Moment:
        moment = self._ask(StatusQuery())
        assert isinstance(moment, Moment), f"the driver answered {type(moment)}"
        return moment

    @property
    def shape(self) -> ClusterShape:
        """Return a copy of the cluster's current desired shape: its groups of nodes."""
        return self._view.desired.shape.canonical()

    @property
    def is_draining(self) -> bool:
        """Return whether the cluster has begun to shut down and remove all its nodes."""
        return self._view.draining

    def scale(self, counts: Mapping[str, int] | None = None, /, **more: int) -> None:
        """Set the number of nodes of these groups, as in `scale(worker=3)` or `scale({"worker":
        3})`.

        The rest of the shape is unchanged.  Raises the same errors as `update_desired`.
        """
        wanted = {**(counts or {}), **more}
        with self._scaling:
            shape = scaled(self.shape, wanted)
            with giving(OrderName("scale", _names(wanted))):
                self.update_desired(shape)

    def remove_nodes(self, nodes: str | Iterable[str]) -> None:
        """Take these nodes out of their services, and lower the counts by as many.

        The other nodes keep their names and machines.  When a group grows again, the lowest free
        index comes back first.  Raises ShapeRefused for a job, a member of a gang, an unknown node
        or one that an `address:` names.  Nothing has changed then.
        """
        with self._scaling:  # A `scale` of another group would otherwise restore the old count.
            self._ask(OrderNodes("remove", _names(nodes)))

    def restart(
        self, nodes: str | Iterable[str], *, attempt: int | None = None, restarts: int | None = None
    ) -> bool:
        """Restart the named nodes or groups.  This returns once the request is accepted, without
        waiting for the restarts.

        Within a group, running nodes are replaced `max_unavailable` at a time (default: one).
        Nodes that are not running are replaced at once, skipping any retry delay.

        For a job, or any other node with `boot.lifecycle`, the command is restarted with the latest
        code and a fresh retry count.  That includes jobs that have succeeded.  If the provider says
        that such a node's machine will never start, the machine is replaced.

        With `attempt`, the one named node gets a new attempt with the code that it has.  If that
        attempt is over, nothing changes and the result is False.  A node that restarts on its
        machine keeps its attempt, so pass its count of `restarts` too.  Its machine then stays.

        Raises ShapeRefused, in which case nothing has changed, or DriverDied.
        """
        if attempt is not None or restarts is not None:
            return self._about(attempt, OrderNodes("restart", _names(nodes)), restarts)
        names, present = _names(nodes), self._nodes()
        # Only machines that can never start are replaced.  Others keep their queue position.
        unfit = tuple(node.node for node in present if node.wait_kind is WaitKind.NEVER_STARTS)
        self._order_with_code(OrderNodes("restart", names, unfit=unfit))
        return True

    def stop_nodes(self, nodes: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Stop the named nodes or groups and remove their machines.

        They stay stopped until `start_nodes` is called, even if the shape changes.  This returns
        once the request is accepted.  `attempt`, the result and the errors are as for `restart`.
        """
        return self._order(OrderNodes("stop", _names(nodes)), attempt)

    def cancel(self, jobs: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Give up the jobs with these names, groups or settings, such as "lr=1e-6".

        Their outputs are fetched, their machines are removed, and later steps go on without them.
        A job that has succeeded keeps its result.  `start_nodes` undoes this.  It returns once the
        request is accepted.  `attempt`, the result and the errors are as for `restart`.
        """
        return self._order(OrderNodes("cancel", _names(jobs)), attempt)

    def report_ready(self, node: str, attempt: int, *, restarts: int | None = None) -> bool:
        """Declare a node ready, with `membership="host"`.  Return False if the attempt is over.

        With `restarts`, the report also counts only if the node has restarted exactly that often.
        """
        return self._about(attempt, OrderNodes("ready", _names(node)), restarts)

    def report_lost(
        self, node: str, attempt: int, reason: str = LOST, *, restarts: int | None = None
    ) -> bool:
        """Declare a node failed, so that it is replaced.  Return False if the attempt is over.

        With `restarts`, the report also counts only if the node has restarted exactly that often.
        """
        text = str(reason).encode(errors="backslashreplace").decode()  # It must be storable.
        return self._about(attempt, OrderNodes("lost", _names(node), reason=text), restarts)

    def _order(self, order: OrderNodes, attempt: int | None) -> bool:
        if attempt is not None:
            return self._about(attempt, order)
        self._ask(order)
        return True

    def _about(self, attempt: object, order: OrderNodes, restarts: object = None) -> bool:
        count = None if restarts is None else _number("restarts", restarts)
        return bool(self._ask(replace(order, attempt=_number("attempt", attempt), restarts=count)))

    def add_rows(self, group: str, rows: Iterable[Mapping[str, str | float]]) -> list[str]:
        """Add tasks to a group with `open_matrix`, and return each row's node.

        A row that the group has already is left as it is.  The rows are stored before this returns.
        Each call, even without rows, keeps the matrix open for the group's `idle_timeout`.
        """
        name = str.__str__(group) if isinstance(group, str) else group
        return cast("list[str]", self._ask(AddRows(name, rows_from(rows))))

    def close_matrix(self, group: str) -> None:
        """Stop waiting for more rows in this group, so that the run finishes with its jobs."""
        self._ask(OrderNodes("close", _names(group)))

    def cancel_waiting(self, nodes: str | Iterable[str]) -> list[str]:
        """Cancel each named task whose setup or command has not begun, and return their names."""
        return cast("list[str]", self._ask(OrderNodes("withdraw", _names(nodes))))

    def start_nodes(self, nodes: str | Iterable[str]) -> None:
        """Start these stopped or cancelled nodes or groups.  Errors are those of `restart`."""
        self._ask(OrderNodes("start", _names(nodes)))

    def resume_hosts(self, hosts: str | Iterable[str]) -> None:
        """Allow jobs again on these hosts, which were avoided after failures."""
        self._ask(OrderNodes("resume", _names(hosts)))

    def rerun_failed(self, nodes: str | Iterable[str] | None = None) -> None:
        """Run the failed jobs again with the latest code.  `nodes` limits which jobs are chosen."""
        present = self._nodes()
        failed = {
            served_by(n.group): None
            for n in present
            if n.result == "failed" or (n.failover and n.failover.awaits)
        }
        if nodes is not None or failed:
            self._order_with_code(OrderNodes("rerun", _names(failed if nodes is None else nodes)))

    def _has_jobs(self) -> bool:
        if self._view.desired.open:
            return True
        groups = self._view.desired.lives.values()
        return any(group.count and group.boot.is_job for group in groups)


def abandonments(state: ClusterState) -> Iterator[NodeObserved]:
    """Yield the messages that give up the outputs of all nodes that are being removed."""
    for node_id, node in state.nodes.items():
        if node.intent is NodeIntent.DELETING and (owes_outputs(node) or owes_result(node)):
            yield NodeObserved(node_id, node.attempt, OutputsAbandoned())


def refuse_if_failed(status: ClusterStatus) -> None:
    """Raise JobsFailed if a job of this finished run has failed, or if all were cancelled."""
    results = {node.result for node in status.nodes if node.is_job}
    if status.failure is not None or results == {"cancelled"}:
        raise JobsFailed(status)


def seeded(policy: RetryPolicy, seed: int) -> RetryPolicy:
    """Return a copy of the policy that a trace can hold, with `seed` filled in if it has none."""
    fields = {name: getattr(policy, name) for name in RetryPolicy.__struct_fields__}
    fields |= {name: plain_time(v) for name, v in fields.items() if isinstance(v, timedelta)}
    fields |= {"jitter": float(policy.jitter), "seed": int(policy.seed or seed)}
    return RetryPolicy(**fields)


def refuse_if_spent(status: ClusterStatus) -> None:
    """Raise BudgetSpent if the run has reached its spending limit."""
    if status.spend is not None and status.spend.is_spent:
        raise BudgetSpent(status)


def _number(name: str, value: object) -> int:
    if type(value) is not int:
        raise ValueError(f"{name}: expected a whole number, found {value!r}")
    return value


def _names(nodes: object) -> tuple[str, ...]:
    names = tuple(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, str) else (nodes,)
    if not all(isinstance(name, str) for name in names):
        raise ShapeError(f"expected names of nodes or groups, found {nodes!r}")
    return tuple(map(str.__str__, names))  # `str` would give "Class.member" for some enums.
