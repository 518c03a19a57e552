"""What the service and the metrics need of a `Cluster` beyond the methods that programs use."""

from collections.abc import Callable, Sequence

from cluster_reconciler.actors.driver.interfaces import BeforeDrain
from cluster_reconciler.actors.reports.money import spend_of
from cluster_reconciler.actors.reports.status import ClusterStatus
from cluster_reconciler.actors.runtime.assembly import Assembly
from cluster_reconciler.actors.runtime.snapshots import Edit
from cluster_reconciler.decider import JobResult, ManagedNode, RetryPolicy
from cluster_reconciler.decider.lives.results import results_of
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId
from cluster_reconciler.messages.money import Spend


class ClusterInternals:
    """`Cluster.internals`.  It is no promise to programs.  Any thread may use it, also after the
    cluster is closed."""

    def __init__(
        self,
        assembly: Assembly,
        providers: Sequence[Provider],
        edits: Callable[[], dict[NodeGroupId, Edit]],
        run_again: Callable[..., None],
    ) -> None:
        self.assembly = assembly
        """Only for the metrics, which count in all parts."""
        self._driver = assembly.driver
        self.providers = tuple(providers)
        self.subscriptions, self.hosts = assembly.subscriptions, assembly.hosts
        self.usage, self.notices = assembly.usage, assembly.notices
        self.state, self.kept_outputs = assembly.state, assembly.kept_outputs
        self.edits = edits
        """`Cluster.edited_code`, with what was edited.  It needs a running cluster."""
        self.run_again = run_again
        """`Cluster.update_desired`, which also takes the latest code and runs the ended jobs again.
        `stale` gets the shape with that code, and names the nodes that repeat their setup."""
        self.updated_retry: RetryPolicy | None = None
        """What `Cluster.update_retry` has set last."""
        self.keeps_run_id = False
        """The run id comes from a file or a name, so the program's shapes need not repeat it."""

    @property
    def generation(self) -> int:
        """That of the accepted shape, without the copy that `Cluster.shape` makes."""
        return self._driver.desired.shape.generation

    @property
    def before_drain(self) -> BeforeDrain | None:
        """None: no drain has begun."""
        return self._driver.before_drain

    @property
    def is_spent(self) -> bool:
        """Whether the budget has begun the drain."""
        return self.before_drain is not None and self.before_drain.status is not None

    @property
    def is_closed(self) -> bool:
        """Whether `Cluster.close` has stopped the driver."""
        return self.assembly.host.news.closed

    def node(self, name: str) -> ManagedNode | None:
        """As it was observed last."""
        return self._driver.state.nodes.get(LogicalNodeId(name))

    def providers_that_avoid(self, host: str) -> list[str]:
        """Those of the groups whose jobs have failed on this host."""
        groups, avoiding = (
            self._driver.desired.shape.groups,
            self._driver.hosts.groups_that_avoid(host),
        )
        return sorted({group.provider for group in groups if group.group_id in avoiding})

    def moment(self, status: Callable[[], ClusterStatus]) -> BeforeDrain:
        """`before_drain`, also of a drain that begins meanwhile, or else the same for now."""
        if self.before_drain is not None:
            return self.before_drain
        desired, seen = self._driver.desired, status()
        now = BeforeDrain(desired, self.state().nodes, seen.at, seen)
        return self.before_drain or now

    def succeeded(self) -> set[LogicalNodeId]:
        """The jobs that have succeeded, also if their machines are not gone yet."""
        results = results_of(self.state().nodes.values(), self._driver.desired, self._driver.now)
        return {name for name, one in results.items() if one.outcome is JobResult.SUCCEEDED}

    def last_nodes(self) -> dict[LogicalNodeId, ManagedNode]:
        """With those that a drain has removed."""
        # The present nodes are read first, because a node may yet be removed.
        return self.state().nodes | self._driver.last_seen

    def spend(self) -> Spend | None:
        """Unlike the status, it needs no running driver."""
        return spend_of(self.state(), self._driver.desired.shape, self._driver.now)
