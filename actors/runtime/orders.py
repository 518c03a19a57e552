"""Turns a program's calls into messages to the driver, for real clusters and test clusters."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import timedelta
from typing import NamedTuple, cast

from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import AddRows, StatusQuery
from cluster_reconciler.actors.driver.moment import ClusterSnapshot
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.runtime.errors import BudgetSpent, JobsFailed
from cluster_reconciler.actors.runtime.shape_edits import scaled_shape
from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.orders import RequestName, label_requests
from cluster_reconciler.decider import ClusterState, RetryPolicy
from cluster_reconciler.decider.state import has_unfetched_outputs, has_unread_result
from cluster_reconciler.messages import (
    ClusterShape,
    NodeIntent,
    NodeObserved,
    OrderNodes,
    OutputsAbandoned,
    ShapeError,
    WaitKind,
)
from cluster_reconciler.messages.matrix import normalize_rows
from cluster_reconciler.messages.pools import group_of_pool
from cluster_reconciler.messages.shape import to_builtin_timedelta

LOST = "the program has reported it as lost"
NO_JOB = 'there is no job to wait for; a job has restart = "on-failure"'


class OwnerHandle(NamedTuple):
    """What a `ClusterActor` needs of its cluster, besides the public methods."""

    system: ActorSystem
    is_test: bool
    ask: Callable[[object], object]
    """Sends the driver a request, and returns the answer."""
    begin_drain: Callable[[], object]
    """Begins to delete all nodes, without waiting for them to go."""
    call_at_end: Callable[[Callable[[], None]], None]
    """Registers a function to call when the cluster has closed or crashed."""
    is_receiver: Callable[[threading.Thread], bool]
    """Returns whether a thread is the one that handles the cluster's events."""
    close: Callable[[bool, bool], None]
    """Takes `drain`, and whether the receiver of the events has asked for the close.  That receiver
    may be blocked until the close ends, so the cluster then does not wait for it.
    """


class ClusterRequests(ABC):
    """Turns calls such as `scale` and `restart` into requests to the driver.

    This is the common base of `Cluster` and `SteppingCluster`, which implement the sending.
    """

    _scaling: threading.Lock
    owner_handle: Callable[[], OwnerHandle]
    """A function that returns what a `ClusterActor` needs.  It is not public API."""

    @property
    @abstractmethod
    def _view(self) -> DriverView:
        """Return the read-only view of the driver."""

    @abstractmethod
    def _ask(self, message: object) -> object:
        """Send a request to the driver, and return its answer or raise its refusal."""

    @abstractmethod
    def _request_with_latest_code(self, order: OrderNodes) -> None:
        """Send a request such as a restart to the driver, with the latest code for its nodes."""

    @abstractmethod
    def update_desired(self, shape: ClusterShape, *, restart: bool = True) -> None:
        """Ask the driver to make the cluster's nodes match `shape` from now on."""

    @abstractmethod
    def status(self, *, details: bool = True) -> ClusterStatus:
        """Return the status of the cluster and its nodes."""

    def _node_statuses(self) -> tuple[NodeStatus, ...]:
        """Return each node's status, once the driver has handled all earlier messages."""
        return self._query_cluster_state().status().nodes

    def _query_cluster_state(self) -> ClusterSnapshot:
        """Ask the driver for the cluster's current state, from which a status can be built."""
        moment = self._ask(StatusQuery())
        assert isinstance(moment, ClusterSnapshot), f"the driver answered {type(moment)}"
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
            shape = scaled_shape(self.shape, wanted)
            with label_requests(RequestName("scale", checked_node_or_group_names(wanted))):
                self.update_desired(shape)

    def remove_nodes(self, nodes: str | Iterable[str]) -> None:
        """Remove these nodes from their services, and lower each service's `count` accordingly.

        The other nodes keep their names and machines.  When a group grows again, it reuses the
        lowest free index first.  Raises ShapeRefused, and changes nothing, for a job, a member of a
        gang, an unknown node or a node that an `address:` value refers to.
        """
        # `scale` reads the whole shape and writes it back.  Hold its lock, so that it cannot
        # overwrite the count that this removal lowers.
        with self._scaling:
            self._ask(OrderNodes("remove", checked_node_or_group_names(nodes)))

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

        A service gets the latest code and image only if all of its nodes restart.

        With `attempt`, the one named node gets a new attempt with the code that it has.  If that
        attempt is over, nothing changes and the result is False.  A node that restarts on its
        machine keeps its attempt, so pass its count of `restarts` too.  Its machine then stays.

        Raises ShapeRefused, in which case nothing has changed, or DriverDied.
        """
        if attempt is not None or restarts is not None:
            return self._request_for_attempt(
                attempt, OrderNodes("restart", checked_node_or_group_names(nodes)), restarts
            )
        names, present = checked_node_or_group_names(nodes), self._node_statuses()
        # Replace only the machines that a scheduler can never start (`unfit`).  Other waiting nodes
        # keep their place in the scheduler's queue.
        unfit = tuple(node.node for node in present if node.wait_kind is WaitKind.NEVER_STARTS)
        self._request_with_latest_code(OrderNodes("restart", names, unfit=unfit))
        return True

    def stop_nodes(self, nodes: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Stop the named nodes or groups and remove their machines.

        They stay stopped until `start_nodes` is called, even if the shape changes.  This returns
        once the request is accepted.  `attempt`, the result and the errors are as for `restart`.
        """
        return self._send_request(OrderNodes("stop", checked_node_or_group_names(nodes)), attempt)

    def cancel(self, jobs: str | Iterable[str], *, attempt: int | None = None) -> bool:
        """Give up the jobs with these names, groups or settings, such as "lr=1e-6".

        Their outputs are fetched, their machines are removed, and later steps go on without them.
        A job that has succeeded keeps its result.  `start_nodes` undoes this.  It returns once the
        request is accepted.  `attempt`, the result and the errors are as for `restart`.
        """
        return self._send_request(OrderNodes("cancel", checked_node_or_group_names(jobs)), attempt)

    def report_ready(self, node: str, attempt: int, *, restarts: int | None = None) -> bool:
        """Declare a node ready.  Return False if the attempt is over.

        This is for clusters with `membership="host"`, in which your program decides when a node is
        ready.  With `restarts`, the report counts only if the node has restarted exactly that
        often.
        """
        return self._request_for_attempt(
            attempt, OrderNodes("ready", checked_node_or_group_names(node)), restarts
        )

    def report_lost(
        self, node: str, attempt: int, reason: str = LOST, *, restarts: int | None = None
    ) -> bool:
        """Declare a node failed, so that it is replaced.  Return False if the attempt is over.

        With `restarts`, the report also counts only if the node has restarted exactly that often.
        """
        # Escape characters that UTF-8 cannot encode, so that the reason can be stored.
        text = str(reason).encode(errors="backslashreplace").decode()
        return self._request_for_attempt(
            attempt, OrderNodes("lost", checked_node_or_group_names(node), reason=text), restarts
        )

    def _send_request(self, order: OrderNodes, attempt: int | None) -> bool:
        """Send a request to the driver.  Return False if it came after `attempt` had ended."""
        if attempt is not None:
            return self._request_for_attempt(attempt, order)
        self._ask(order)
        return True

    def _request_for_attempt(
        self, attempt: object, order: OrderNodes, restarts: object = None
    ) -> bool:
        """Send a request that applies only to this attempt, and return whether it took effect."""
        count = None if restarts is None else _checked_int("restarts", restarts)
        return bool(
            self._ask(replace(order, attempt=_checked_int("attempt", attempt), restarts=count))
        )

    def add_rows(self, group: str, rows: Iterable[Mapping[str, str | float]]) -> list[str]:
        """Add tasks to a group with `open_matrix`, and return each row's node.

        A row that the group has already is left as it is.  The rows are stored before this returns.
        Each call, even without rows, keeps the matrix open for the group's `idle_timeout`.
        """
        name = str.__str__(group) if isinstance(group, str) else group
        return cast("list[str]", self._ask(AddRows(name, normalize_rows(rows))))

    def close_matrix(self, group: str) -> None:
        """Stop waiting for more rows in this group, so that the run finishes with its jobs."""
        self._ask(OrderNodes("close", checked_node_or_group_names(group)))

    def cancel_waiting(self, nodes: str | Iterable[str]) -> list[str]:
        """Cancel each named task whose setup or command has not begun, and return their names."""
        return cast(
            "list[str]", self._ask(OrderNodes("withdraw", checked_node_or_group_names(nodes)))
        )

    def start_nodes(self, nodes: str | Iterable[str]) -> None:
        """Start these stopped or cancelled nodes or groups.  Errors are those of `restart`."""
        self._ask(OrderNodes("start", checked_node_or_group_names(nodes)))

    def resume_hosts(self, hosts: str | Iterable[str]) -> None:
        """Allow jobs again on these hosts, which were avoided after failures."""
        self._ask(OrderNodes("resume", checked_node_or_group_names(hosts)))

    def rerun_failed(self, nodes: str | Iterable[str] | None = None) -> None:
        """Run the failed jobs again with the latest code.  `nodes` limits which jobs are chosen."""
        present = self._node_statuses()
        failed = {
            group_of_pool(n.group): None
            for n in present
            if n.result == "failed" or (n.is_job and n.failover and n.failover.awaits)
        }
        if nodes is not None or failed:
            self._request_with_latest_code(
                OrderNodes("rerun", checked_node_or_group_names(failed if nodes is None else nodes))
            )

    def _has_jobs(self) -> bool:
        """Return whether the cluster has jobs, or an open matrix that may get some."""
        return expects_jobs(self._view)


def expects_jobs(view: DriverView) -> bool:
    """Return whether the cluster has jobs, or an open matrix that may get some."""
    if view.desired.open:
        return True
    return any(group.count and group.boot.is_job for group in view.desired.lives.values())


def messages_to_abandon_outputs(state: ClusterState) -> Iterator[NodeObserved]:
    """Yield the messages that abandon the outputs of all nodes that are being removed."""
    for node_id, node in state.nodes.items():
        if node.intent is NodeIntent.DELETING and (
            has_unfetched_outputs(node) or has_unread_result(node)
        ):
            yield NodeObserved(node_id, node.attempt, OutputsAbandoned())


def raise_if_jobs_failed(status: ClusterStatus) -> None:
    """Raise JobsFailed if a job of this finished run has failed, or if all were cancelled."""
    results = {node.result for node in status.nodes if node.is_job}
    if status.failure is not None or results == {"cancelled"}:
        raise JobsFailed(status)


def policy_with_seed(policy: RetryPolicy, seed: int) -> RetryPolicy:
    """Return a copy of the retry policy, with `seed` filled in if it has none.

    The fields are converted to plain types, so that a trace can store them.
    """
    fields = {name: getattr(policy, name) for name in RetryPolicy.__struct_fields__}
    fields |= {
        name: to_builtin_timedelta(v) for name, v in fields.items() if isinstance(v, timedelta)
    }
    fields |= {"jitter": float(policy.jitter), "seed": int(policy.seed or seed)}
    return RetryPolicy(**fields)


def raise_if_budget_spent(status: ClusterStatus) -> None:
    """Raise BudgetSpent if the run has reached its spending limit."""
    if status.spend is not None and status.spend.is_spent:
        raise BudgetSpent(status)


def _checked_int(name: str, value: object) -> int:
    if type(value) is not int:
        raise ValueError(f"{name}: expected a whole number, found {value!r}")
    return value


def checked_node_or_group_names(nodes: object) -> tuple[str, ...]:
    """Return one or several node or group names as a tuple.  Raise ShapeError for a non-string."""
    names = tuple(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, str) else (nodes,)
    if not all(isinstance(name, str) for name in names):
        raise ShapeError(f"the names of nodes or groups must be strings, found {nodes!r}")
    # Use `str.__str__`, because `str()` returns "Class.member" for some string enums.
    return tuple(map(str.__str__, names))
