"""Exposes the internals of a running cluster that the rest of the package needs."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from time import monotonic

from msgspec import Struct

from cluster_reconciler.actors.driver.interfaces import BeforeDrain
from cluster_reconciler.actors.driver.moment import ClusterSnapshot
from cluster_reconciler.actors.reports.money import spend_of
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.reports.unlisted import Unlisted
from cluster_reconciler.actors.runtime.assembly import Assembly
from cluster_reconciler.actors.runtime.draining import ClusterDrainer
from cluster_reconciler.actors.runtime.driver_calls import DriverCalls
from cluster_reconciler.actors.runtime.errors import ClusterClosed
from cluster_reconciler.actors.runtime.orders import expects_jobs, raise_if_budget_spent
from cluster_reconciler.actors.runtime.snapshots import CodeOrImageChange
from cluster_reconciler.decider import JobResult, ManagedNode, RetryPolicy
from cluster_reconciler.decider.lives.results import results_of
from cluster_reconciler.decider.state import TrackRecord, life_of
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import (
    ClusterShape,
    LogicalNodeId,
    NodeGroupId,
    OrderNodes,
    ProviderKind,
)
from cluster_reconciler.messages.money import Spend


class ClusterHooks(Struct, frozen=True):
    """Callbacks that run before a shape update, before a drain, and after the cluster closes."""

    before_update: list[Callable[[ClusterShape], None]] = []
    """Functions that are called with each new shape that has jobs or a budget, before the driver
    gets it.
    """
    before_drain: list[Callable[[], None]] = []
    after_close: list[Callable[[], None]] = []
    """These are called in reverse order, so that what was attached last ends first."""


class ClusterInternals:
    """Exposes a cluster's internal state to other modules of this package.  It is not public API.

    Any thread may use it, even after the cluster is closed.
    """

    def __init__(
        self,
        assembly: Assembly,
        providers: Sequence[Provider],
        *,
        calls: DriverCalls,
        draining: ClusterDrainer,
        order_with_code: Callable[[OrderNodes], None],
        end: Callable[..., None],
        edits: Callable[..., dict[NodeGroupId, CodeOrImageChange]],
        moment: Callable[[], ClusterSnapshot],
        status_at: Callable[..., ClusterStatus],
        short_status: Callable[..., tuple[ClusterStatus, Unlisted]],
        run_again: Callable[..., None],
        update_with_code: Callable[..., None],
    ) -> None:
        self.assembly = assembly
        """The cluster's executors and monitors, exposed only for the metrics collector."""
        self.view = assembly.view
        self.providers = tuple(providers)
        self.subscriptions, self.hosts = assembly.subscriptions, assembly.hosts
        self.usage, self.notices = assembly.usage, assembly.notices
        self.state, self.kept_outputs = (
            assembly.view.state,
            assembly.machines.unfetched_output_folders,
        )
        self.recorder = assembly.jobs.recorder
        self.versions = assembly.jobs.versions
        self.copies = assembly.jobs.copies
        self.background = assembly.background
        self.calls = calls
        self.draining = draining
        self.order_with_code = order_with_code
        """A function that sends a request to start commands, together with their latest code."""
        self.hooks = ClusterHooks()
        self.has_ended = False
        """Whether the cluster has closed, and has called all its hooks."""
        self.last_jobs: BeforeDrain | None = None
        """The state and the status of a cluster with jobs, just before its drain removed them."""
        self.ask = calls.ask
        """A function that sends a request to the driver, and returns the answer."""
        self.end = end
        """A function that shuts the cluster down without a drain, and can leave its providers open.
        """
        self.edits = edits
        """A function that finds the groups with outdated code, because their `copy` folder was
        edited or their image was rebuilt.  It works only while the cluster runs.
        """
        self.take_snapshot = moment
        """A function that asks the driver for the present `ClusterSnapshot`."""
        self.status_at = status_at
        """A function that builds the status of a `ClusterSnapshot`, as `Cluster.status` does."""
        self.short_status = short_status
        """A function that returns a status which only counts most tasks that are queued or have
        succeeded, and those tasks.
        """
        self.update_with_code = update_with_code
        """A function that applies a shape and the latest code in one step, so that no new node
        starts with old code.  In the groups named by its argument `edited`, unfinished nodes with
        old code restart, unless `restart` is False.  The caller must restart those that have no
        `boot.lifecycle`.
        """
        self.run_again = run_again
        """A function that reruns the finished jobs, using a new shape and the latest code.

        Reused machines normally skip their `setup` command.  The function's `stale` callback
        returns those that must repeat it.
        """
        self.updated_retry: RetryPolicy | None = None
        """The policy that was last passed to `Cluster.update_retry`, if any."""
        self.keeps_run_id = False
        """Whether a program may update the cluster with a shape that has no run id.  The current id
        is then filled in.

        This is True if the program did not choose the id, because it came from a shape file or a
        run name.
        """

    def set_results_source(
        self, folder: Path, read: Callable[[Mapping[str, str | None]], bytes]
    ) -> None:
        """Register how to build each `results_file`, a pipeline step's table of earlier results.

        `read` builds the content, and the files are stored under `folder`.  The writer of the run's
        logs calls this once, because the table has metrics from the logs.
        """
        self.assembly.jobs.table_source.set_result((folder, read))

    @property
    def generation(self) -> int:
        """Return the version number of the current desired shape, without copying the shape."""
        return self.view.desired.shape.generation

    @property
    def shape(self) -> ClusterShape:
        """Return the desired shape without copying it.  The caller must not change the shape."""
        return self.view.desired.shape

    @property
    def before_drain(self) -> BeforeDrain | None:
        """Return the cluster's state just before it began to shut down, or None if it has not begun
        to.
        """
        return self.view.before_drain

    @property
    def is_budget_spent(self) -> bool:
        """Return whether the cluster began to shut down because its budget was spent."""
        return self.before_drain is not None and self.before_drain.status is not None

    @property
    def has_state_file(self) -> bool:
        """Return whether the cluster saves its state, so that another process can take it over."""
        return self.assembly.has_state_file

    @property
    def is_closed(self) -> bool:
        """Return whether `Cluster.close` has stopped the driver."""
        return self.assembly.host.news.closed

    def node(self, name: str) -> ManagedNode | None:
        """Return the node's last observed state, or None if there is no such node."""
        return self.view.node(LogicalNodeId(name))

    def providers_that_avoid(self, host: str) -> list[str]:
        """Return the names of the providers that are keeping a group off `host`, because the
        group's jobs failed there.
        """
        groups = self.view.desired.shape.on_each_provider()
        avoiding = self.view.groups_that_avoid_host(host)
        return sorted({group.provider for group in groups if group.group_id in avoiding})

    def may_avoid_provider(self, provider: str) -> bool:
        """Return whether tasks may be avoiding this provider because it has failed or refused
        requests.
        """
        name = ProviderKind(provider)
        for backlog in self.view.backlogs.values():
            record = backlog.records.get(name, TrackRecord())
            was_refused = name in backlog.visits or name in backlog.rests
            if record.has_failure or record.is_unusable or record.set_aside_until or was_refused:
                return True
        return any(life_of(node).false_starts_on(name) for node in self.view.nodes().values())

    def state_before_drain(self, status: Callable[[], ClusterStatus]) -> BeforeDrain:
        """Return the desired shape, nodes and status from before the cluster began to shut down.

        If no shutdown has begun, this is the current state.  Otherwise the state saved by
        `save_final_job_status` is preferred to the driver's, because it includes the status.
        """
        if self.before_drain is not None:
            return self.last_jobs or self.before_drain
        desired, seen = self.view.desired, status()
        now = BeforeDrain(desired, self.view.nodes(), seen.at, seen)
        # Another thread might have begun a drain since the check above.  A drain sets `last_jobs`
        # first, so read `last_jobs` last.  Otherwise we could see only `before_drain`.
        before_drain = self.before_drain
        return self.last_jobs or before_drain or now

    def save_final_job_status(self, status: Callable[[], ClusterStatus]) -> BeforeDrain:
        """Save and return the jobs' state and status, so that they can be read after a drain.

        Later calls return what the first call saved in `last_jobs`.
        """
        self.last_jobs = self.last_jobs or self.state_before_drain(status)
        return self.last_jobs

    def should_wait_for_jobs(self, deadline: float) -> bool:
        """Return whether to keep waiting for the jobs to finish.

        The wait ends at `deadline`, when the jobs may all have finished, or if there are no jobs.
        """
        self.calls.raise_if_stopped()
        is_news = self.assembly.host.news.may_have_finished.is_set() or not expects_jobs(self.view)
        return not is_news and monotonic() < deadline

    @contextmanager
    def reporting_spent_budget(self) -> Iterator[None]:
        """Turn ClusterClosed from the `with` block into BudgetSpent, if the cluster was closed
        because it had reached its spending limit.
        """
        try:
            yield
        except ClusterClosed:
            raise_if_budget_spent(self.view.final_status())
            raise

    def succeeded_jobs(self) -> set[LogicalNodeId]:
        """Return the jobs that have succeeded, including those still being cleaned up."""
        results = results_of(self.view.nodes().values(), self.view.desired, self.view.now)
        return {name for name, result in results.items() if result.outcome is JobResult.SUCCEEDED}

    def last_known_node_states(self) -> dict[LogicalNodeId, ManagedNode]:
        """Return the last known state of every node, even of those that the cluster's shutdown has
        already removed.
        """
        # Read the current nodes before the removed ones (`nodes_removed_by_shutdown`).  In the
        # other order, a node that is removed between the two reads would be in neither.
        return self.view.nodes() | self.view.nodes_removed_by_shutdown()

    def spend(self) -> Spend | None:
        """Return the run's estimated spend.  This works even after the driver has stopped."""
        return spend_of(self.state(), self.view.desired.shape, self.view.now)
