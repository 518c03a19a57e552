"""`RunningCluster`: changes, watches and closes a cluster that has been started.

Calls come from any thread.  They become messages to the driver, which alone changes the state, and
wait for its answer with a timeout.
"""

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from math import inf
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import StatusQuery, UpdateRetry
from cluster_reconciler.actors.driver.moment import Moment
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.reports.details import described
from cluster_reconciler.actors.reports.events import ClusterEvent
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.reports.unlisted import EXAMPLES, NONE_UNLISTED, Unlisted
from cluster_reconciler.actors.runtime.arguments import (
    boot_options_of,
    refuse_unable_providers,
    refuse_wrong_kind,
)
from cluster_reconciler.actors.runtime.assembly import Assembly, ClusterSettings
from cluster_reconciler.actors.runtime.drain_time import fit_stops_to_calls
from cluster_reconciler.actors.runtime.draining import Draining
from cluster_reconciler.actors.runtime.driver_calls import DriverCalls
from cluster_reconciler.actors.runtime.errors import (
    ClusterClosed,
    ClusterError,
    DrainIncomplete,
    LeftLease,
    NotConverged,
    NotFinished,
    left_unknown,
    possibly_left,
)
from cluster_reconciler.actors.runtime.internals import ClusterInternals
from cluster_reconciler.actors.runtime.monitors.images import Images
from cluster_reconciler.actors.runtime.orders import (
    NO_JOB,
    Orders,
    abandonments,
    refuse_if_failed,
    refuse_if_spent,
    seeded,
)
from cluster_reconciler.actors.runtime.shape_edits import as_sent, in_run
from cluster_reconciler.actors.runtime.snapshots import (
    Edit,
    Snapshots,
    edits,
    with_later_steps,
    with_pinned,
)
from cluster_reconciler.actors.runtime.takeover.from_store import unattended_of
from cluster_reconciler.actors.runtime.takeover.leases import Takeover
from cluster_reconciler.actors.store.first_state import FoundMachines
from cluster_reconciler.actors.system.orders import OrderName, giving
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.outages import Unchecked
from cluster_reconciler.executors.provider import ListedLease, Provider
from cluster_reconciler.messages import (
    ClusterShape,
    LogicalNodeId,
    NodeGroupId,
    OrderNodes,
    UpdateDesired,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.spec_changes import code_that_stays


class RunningCluster(Orders):
    """A cluster that is running.  Its methods may be called from any thread.

    `PreparedStart.begin` makes one.  `up` uses it as it is, and programs use its subclass
    `Cluster`.
    """

    def __init__(
        self,
        assembly: Assembly,
        providers: Sequence[Provider],
        takeover: Takeover,
        settings: ClusterSettings,
        snapshots: Snapshots,
    ) -> None:
        """Create a cluster from its components."""
        self.leftovers: tuple[ListedLease, ...] = takeover.leftovers
        """The machines that an earlier reconciler of this run had left when this one started."""
        self.found = takeover.resumed.first.found if takeover.resumed else FoundMachines()
        """A summary of the machines that an earlier reconciler left, and of what this one did with
        them at startup.  It is empty without a `store`.  `str()` formats it as one line.
        """
        self._left = takeover.resumed.left if takeover.resumed else ()
        self._unattended = {p.kind: t for p in providers if (t := unattended_of(p)) is not None}
        self._assembly = assembly
        self._actor = assembly.actor
        self._news = assembly.host.news
        self._providers = tuple(providers)
        self._snapshots = snapshots
        self._images = Images(providers, lambda: self._view.desired.shape, self._snapshots.images)
        self._seed = settings.retry.seed
        self._ending = threading.Lock()
        """The lock held during shutdown, so that a second `close` waits for the first."""
        self._calls = DriverCalls(assembly, self.possibly_left)
        self._scaling = threading.Lock()
        self._drain = Draining(
            assembly,
            self._calls,
            self._providers,
            settings.drain_timeout,
            self.possibly_left,
            self._before_drain,
        )
        self.internals = ClusterInternals(
            assembly,
            providers,
            calls=self._calls,
            draining=self._drain,
            has_jobs=self._has_jobs,
            end=self._end,
            edits=self._edits,
            moment=self._moment,
            status_at=self._status_at,
            short_status=self._short_status,
            run_again=self._run_again,
            update_with_code=self._update_with_code,
        )
        self._actor.watch(self._calls.driver_died)

    @property
    def _view(self) -> DriverView:
        return self._assembly.view

    def _before_drain(self) -> None:
        for hook in self.internals.hooks.before_drain:
            hook()
        if self._view.desired.lives and not self.is_draining:
            with suppress(ClusterError):  # The drain meets the same error, and reports it.
                self.internals.keep_last_jobs(partial(self.status, details=False))

    def update_desired(self, shape: ClusterShape, *, restart: bool = True) -> None:
        """Change the desired shape, and return once the change is accepted.

        With `restart=False`, jobs that have begun finish as they began, and the others get the new
        settings and the latest code.  A change that would still restart a node is refused.
        For an edited shape file, serve the cluster and call `connect().apply(path, restart=False)`.

        Raises ShapeRefused, in which case nothing has changed, or DriverDied.
        """
        shape = as_sent(shape)
        if self.internals.keeps_run_id:
            shape = in_run(shape, self._view.desired.shape.run_id)
        if _needs_optional_features(shape):
            with self._snapshots.lock:
                for hook in self.internals.hooks.before_update:
                    hook(shape)
        if not restart:
            self._update_with_code(shape, edited=shape.canonical().group_ids(), restart=False)
            return
        if not _needs_optional_features(shape):
            self._calls.ask(UpdateDesired(shape))
            return
        checked = shape.canonical()
        refuse_unable_providers(checked, self._providers)
        with self._snapshots.lock:
            kept = code_that_stays(self._view.desired.shape, checked)
            self._calls.ask(
                UpdateDesired(replace(shape, code=self._snapshots.completed(checked, kept).code))
            )
            self._snapshots.prune(self._view.desired.shape, self._view.state())

    def update_retry(self, policy: RetryPolicy) -> None:
        """Replace the cluster's policy for timeouts and retries.

        Existing deadlines do not change.  If the new policy has no random seed, the current seed is
        kept.  Raises ValueError or DriverDied.
        """
        refuse_wrong_kind("policy", policy, RetryPolicy)
        policy = seeded(policy, self._seed)
        self._calls.ask(UpdateRetry(policy))
        self._seed, self.internals.updated_retry = policy.seed, policy
        fit_stops_to_calls(self._providers, policy.operation_timeout)

    def edited_code(self) -> dict[NodeGroupId, list[LogicalNodeId]]:
        """Return the groups with an edited `copy` folder or a rebuilt image, each with the nodes
        that `update_code` would restart.

        This reads the folders and queries the container engines.  Raises ShapeError or DriverDied.
        """
        return {group: edit.nodes for group, edit in self._edits().items()}

    def _edits(
        self, planned: ClusterShape | None = None, seen: Sequence[NodeStatus] = ()
    ) -> dict[NodeGroupId, Edit]:
        """Find the nodes with old code, and the jobs that have kept earlier settings.

        Settings are compared with the shape `planned`, or else with the current shape.  A caller
        that has just `seen` the nodes with their details saves a second status by passing them.
        """

        def nodes() -> Sequence[NodeStatus]:
            return seen or self._short_status(details=True)[0].nodes

        desired, state = self._view.desired, self._view.state
        same_code = self._snapshots.same_code
        edited = edits(desired.shape, state, nodes, self._images, same_code)
        shape = planned or desired.shape
        return with_pinned(edited, shape, state()) if shape.pinned else edited

    def update_code(self) -> None:
        """Restart the nodes whose code (`copy` folder) or image has changed, with the new version.

        A job that has succeeded keeps its result.
        """
        groups, lives = self.edited_code(), self._view.desired.lives
        if names := tuple(group for group in groups if group in lives):
            self._order_with_code(OrderNodes("update", names))
        if others := [node for group in groups.keys() - lives.keys() for node in groups[group]]:
            with giving(OrderName("update_code", tuple(others))):
                self.restart(others)

    def abandon_outputs(self) -> None:
        """Stop trying to fetch outputs from the nodes that are being removed, so that their
        machines can be destroyed now.

        On rented machines, those files are lost.  On machines that cost nothing, the provider
        leaves them in place.
        """
        # Wait for the driver, so that a drain that was just accepted has had its first cycle.
        self._calls.ask(StatusQuery())
        if self.is_draining:
            self._drain.limit_rescues(timedelta(0))
        for message in abandonments(self._view.state()):
            self._actor.tell(message)

    def _ask(self, message: object) -> object:
        return self._calls.ask(message)

    def _nodes(self) -> tuple[NodeStatus, ...]:
        """Return each node's status with its provider's wait, which the driver does not know."""
        return self.status(details=False).nodes

    def _order_with_code(self, order: OrderNodes) -> None:
        with self._snapshots.lock:
            shape = self._view.desired.shape
            groups = {*order.names, *map(group_of, order.names)}
            if self._view.desired.followers or self._view.desired.references:
                groups = with_later_steps(groups, shape, self.status(details=False).nodes)
            code = self._snapshots.take(shape, groups)
            with self._images.renewed(groups, lambda: self.status().nodes) as unfit:
                self._calls.ask(replace(order, code=code, unfit=order.unfit + unfit))
            self._snapshots.prune(self._view.desired.shape, self._view.state())

    def _update_with_code(
        self, shape: ClusterShape, *, edited: Collection[str] = (), restart: bool = True
    ) -> None:
        checked = shape.canonical()
        refuse_unable_providers(checked, self._providers)
        groups = [group for group in checked.groups if group.group_id in edited]
        names = tuple(group.group_id for group in groups if group.boot.lifecycle)
        # If all rows of a matrix are replaced, nothing restarts, but the new tasks need the image.
        sweeps = (group.group_id for group in checked.groups if group.matrix)
        renewed = self._images.renewed({*names, *sweeps}, lambda: self.status().nodes)
        with self._snapshots.lock, renewed as unfit:
            saved = code_that_stays(self._view.desired.shape, checked)
            code = self._snapshots.completed(checked, self._snapshots.unedited(checked, saved)).code
            is_new = shape.generation != self.internals.generation
            shape = replace(shape, code=code) if is_new else shape
            if not restart:
                self._calls.ask(OrderNodes("spare", (), code, shape=shape))
            elif names:
                self._calls.ask(OrderNodes("update", names, code, unfit, shape if is_new else None))
            elif is_new:
                self._calls.ask(UpdateDesired(shape))
            self._snapshots.prune(self._view.desired.shape, self._view.state())

    def _run_again(
        self,
        shape: ClusterShape,
        *,
        stale: Callable[[ClusterShape], Iterable[LogicalNodeId]],
        only_failed: bool,
        afresh: tuple[str, ...] = (),
    ) -> None:
        checked = shape.canonical()
        refuse_unable_providers(checked, self._providers)
        jobs = [group.group_id for group in checked.job_groups()]
        with self._snapshots.lock, self._images.renewed(jobs, list):
            latest = self._snapshots.completed(checked, {})
            order = OrderNodes("rerun" if only_failed else "anew", (*jobs,), latest.code)
            if shape.generation != self.internals.generation:  # A new group needs its code at once.
                shape = replace(shape, code=latest.code)
            self._calls.ask(replace(order, shape=shape, stale=(*stale(latest),), afresh=afresh))
            self._snapshots.prune(self._view.desired.shape, self._view.state())

    def wait_finished(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Wait until every job has ended, its outputs are fetched and its machine is gone.

        Services keep running.  `timeout` is seconds, a timedelta, or None for no limit.

        Raises JobsFailed, NotFinished or BudgetSpent, each with a `status` attribute.  Raises
        ClusterError if there are no jobs or a drain has begun, and may raise DriverDied or
        ValueError.
        """
        deadline, flag = deadline_after(timeout), self._news.may_have_finished
        with self.internals.budget_first():
            while True:
                flag.clear()
                status = self.status(details=False)
                if status.finished:
                    flag.set()  # For other threads that wait.
                    self._assembly.flush_results()
                    refuse_if_failed(status)
                    return status
                if not self._has_jobs():
                    refuse_if_spent(self.status(details=False))
                    raise ClusterError(NO_JOB)
                if monotonic() >= deadline:
                    raise NotFinished(status)
                while self.internals.may_wait_for_jobs(deadline):
                    flag.wait(min(0.2, deadline - monotonic()))

    def wait_converged(self, timeout: float | timedelta | None = None) -> ClusterStatus:
        """Wait until the cluster's nodes match its desired shape, and return its status.

        `timeout` is seconds, a timedelta, or None for no limit.  A negative value counts as 0.

        Raises:
            NotConverged: the time ran out.  The message names the nodes that do not match.
            BudgetSpent: the run has reached its spending limit.
            DriverDied: the cluster has crashed.
            ValueError: `timeout` is invalid.
        """
        deadline, generation = deadline_after(timeout), self._view.desired.shape.generation
        while True:
            with self.internals.budget_first():
                in_time = self._calls.wait_converged(generation, deadline - monotonic())
                status = self.status()  # A node may have been lost since the last cycle.
            refuse_if_spent(status)
            if not in_time:
                raise NotConverged(status)
            if status.converged:
                self._assembly.flush()
                return status

    def status(self, *, details: bool = True) -> ClusterStatus:
        """Return the current status of the cluster and its nodes.  Raises DriverDied.

        With `details`, the providers are also queried, which may take up to `DETAILS_LIMIT`.
        """
        return self._status_at(self._moment(), details=details)

    def _short_status(
        self, *, details: bool, examples: int = EXAMPLES
    ) -> tuple[ClusterStatus, Unlisted]:
        moment = self._moment()
        unlisted = moment.unlisted(examples)
        return self._status_at(moment, unlisted, details=details), unlisted

    def _status_at(
        self, moment: Moment, unlisted: Unlisted = NONE_UNLISTED, *, details: bool
    ) -> ClusterStatus:
        status = moment.status(unlisted)
        if (wall := self._actor.wall) is not None:
            status = wall.status(status)
        warnings = (*status.warnings, *self._assembly.warnings())
        nodes = described(status, self._providers) if details else status.nodes
        used = {node.provider for node in nodes} | {entry.provider for entry in status.entries}
        used &= self._unattended.keys()
        unattended = min((self._unattended[kind] for kind in used), default=None)
        status = replace(status, nodes=nodes, warnings=warnings, unattended=unattended)
        if details:
            self._assembly.usage.look()
        return self._assembly.usage.added_to(self._assembly.notices.added_to(status))

    def events(self, *, past: bool = False) -> Iterator[ClusterEvent]:
        """Iterate over new events until the cluster is closed.  `past` includes earlier events.

        Only a limited number is kept.  A reader that falls behind gets an event that says how many
        it missed.
        """
        return self._assembly.subscriptions.subscribe(past=past)

    def story(self, node: str) -> list[str]:
        """Return the latest messages and events of one node as lines of text, oldest first."""
        return self._actor.story(LogicalNodeId(node))

    def possibly_left(self) -> tuple[LeftLease, ...]:
        """Return every machine of the run that exists or may exist.

        This includes machines that a provider lists but that belong to no node.  The method works
        even after the cluster has crashed with DriverDied.
        """
        node_leases = possibly_left(self._view.state(), self._assembly.host.sent())
        return (*node_leases, *self._left, *map(left_unknown, self._assembly.unknown_leases()))

    def unchecked(self) -> tuple[Unchecked, ...]:
        """Return the hosts and provider services that could not be checked for leftover machines
        when the cluster shut down.

        Cleanup is certain only if this result and that of `possibly_left` are both empty.  This
        method also works after `close`.
        """
        return tuple(self._assembly.unchecked())

    def drain_timeout(self) -> timedelta:
        """Return how long `drain()` would wait for all nodes to stop if it were called now.

        If `start()` was given a `drain_timeout`, that is the answer.  Otherwise it is long enough
        for every node to use its grace period for stopping (`stop_time`), and at least two minutes.
        """
        return self._drain.timeout()

    def drain(self, timeout: timedelta | float | None = None) -> None:
        """Delete all nodes, and refuse any later change of the shape.

        `timeout` is seconds or a timedelta.  The default is `drain_timeout()`, extended while
        output files keep arriving.

        Raises DrainIncomplete, which names every machine that may remain, or DriverDied.  An
        invalid timeout raises ValueError before anything changes.
        """
        self._drain.finish(*self._drain.begin(timeout))

    def close(self, drain: bool = True) -> None:
        """Delete all nodes (see `drain`) and shut the cluster down.

        With `drain=False` the nodes are left running, and closing takes at most two seconds.
        Further calls only wait for the first.  Errors of `drain` are raised after the shutdown.
        """
        try:
            if drain and not self._news.closed:
                self._drain.note_closing()
                self.drain()
                for item in self.unchecked():
                    logger.warning("not checked: {}", item.text)
        except ClusterClosed:  # Another thread has closed it during the drain.
            if left := self.possibly_left():
                raise DrainIncomplete(left) from None
        finally:
            self._end()
        if drain and self._assembly.delivery is not None:
            self._assembly.delivery.finish()

    def _end(self, *, close_providers: bool = True) -> None:
        """Shut the cluster down without a drain.  A second call waits for the first."""
        with self._ending:
            if self._news.closed:
                return
            try:
                self._assembly.end(close_providers=close_providers)
            finally:
                self._calls.answer_all(ClusterClosed)
                if self._view.draining or not self._snapshots.are_stored:
                    self._snapshots.remove()
                for hook in reversed(self.internals.hooks.after_close):
                    hook()
                self.internals.has_ended = True


def deadline_after(timeout: float | timedelta | None) -> float:
    """Convert a timeout to a deadline on the monotonic clock.  Raises ValueError."""
    limit = inf if timeout is None else duration("timeout", timeout, least=None).total_seconds()
    return monotonic() + limit


def _needs_optional_features(shape: ClusterShape) -> bool:
    """Return whether the shape uses features that not every provider supports, such as jobs or a
    budget.
    """
    needs = (g.boot.lifecycle or boot_options_of(g.boot) for g in shape.groups)
    return shape.budget is not None or any(needs)
