"""Creates the parts of a running cluster, and starts and stops them in order.

Messages from other threads go through here into the driver's mailbox.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, cast

from msgspec import Struct

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.job_ends import JobEnds
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.records.recorder import Recorder
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runtime.drain_time import fit_stops_to_calls
from cluster_reconciler.actors.runtime.driver_actor import DriverActor
from cluster_reconciler.actors.runtime.errors import named_leftover
from cluster_reconciler.actors.runtime.host import RuntimeHost
from cluster_reconciler.actors.runtime.monitors.checkpoints import RunCheckpoints
from cluster_reconciler.actors.runtime.monitors.demand import RunDemand
from cluster_reconciler.actors.runtime.monitors.host_drain import HostDrain
from cluster_reconciler.actors.runtime.monitors.leases import (
    Known,
    LeaseCheck,
    watch_name_collisions,
)
from cluster_reconciler.actors.runtime.monitors.live import RunLiveFiles
from cluster_reconciler.actors.runtime.monitors.notices import ProviderNotices
from cluster_reconciler.actors.runtime.monitors.provider_faults import ProviderFaults
from cluster_reconciler.actors.runtime.monitors.spend import RunSpending, paid_among
from cluster_reconciler.actors.runtime.monitors.usage import RunUsage
from cluster_reconciler.actors.runtime.provenance import Provenance
from cluster_reconciler.actors.runtime.receiver import EventDelivery, Receiver
from cluster_reconciler.actors.runtime.snapshots import with_left_out
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions
from cluster_reconciler.actors.runtime.takeover.first_contact import POLL, FirstContact, forget_used
from cluster_reconciler.actors.runtime.takeover.leases import Resumed, Takeover
from cluster_reconciler.actors.runtime.wall_clock import WallClock
from cluster_reconciler.actors.store.file import RunStore
from cluster_reconciler.actors.store.tracker import StoredStateTracker
from cluster_reconciler.actors.store.writer import WAIT_S, StoreWriter
from cluster_reconciler.actors.swarm.listener import SwarmListener, SwarmSource
from cluster_reconciler.actors.system.actor import ActorSystem
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.actors.system.describe import OPERATIONS
from cluster_reconciler.actors.system.spawning import ThreadSpawner
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.actors.system.timers import ThreadTimers
from cluster_reconciler.decider import ManagedNode, RetryPolicy, later
from cluster_reconciler.decider.state import is_live, lifecycle_of
from cluster_reconciler.executors import Executors
from cluster_reconciler.executors.backlog import BackgroundQueue
from cluster_reconciler.executors.capabilities import Capabilities, by_kind
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.node.keeper.recent_output import REDRAWN
from cluster_reconciler.executors.operations.checked_provider import checked, describe_error
from cluster_reconciler.executors.operations.ledger import RunningOperation
from cluster_reconciler.executors.operations.provisioner import Provisioner
from cluster_reconciler.executors.outages import Unchecked
from cluster_reconciler.executors.provider import (
    GAP_NUMBER,
    LeaseState,
    ListedLease,
    Provider,
    Stream,
)
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionId,
    ClusterShape,
    CommandEnded,
    CreateDeferred,
    CreateLease,
    ExecutorResult,
    LeaseDestroyed,
    LogicalNodeId,
    NodeLost,
    NodeManagerCommand,
    NodeMissing,
    NodeObservation,
    NodeObserved,
    OperationOutcome,
    ProviderKind,
    SafetyTick,
    Step,
    SwactorId,
    SwactorJoined,
)
from cluster_reconciler.messages.ids import identity_in

if TYPE_CHECKING:
    from cluster_reconciler.actors.runtime.monitors.pruning import Pruning
    from cluster_reconciler.actors.runtime.monitors.room import RoomMonitor
    from cluster_reconciler.actors.runtime.monitors.withdrawals import Withdrawals
    from cluster_reconciler.actors.runtime.results_files import ResultsFiles, TableSource

if TYPE_CHECKING:  # Most runs write no trace.
    from cluster_reconciler.actors.trace.writer import TraceWriter

CLOSE_TIMEOUT = timedelta(seconds=1.5)
"""The time allowed for stopping a cluster's threads and providers, chosen so that
`Cluster.close(drain=False)` takes less than two seconds.
"""
RUNNING_NAMED = 5
"""The maximum number of unfinished provider calls to list in the warning when a cluster closes."""


SAFETY_TICK = timedelta(seconds=30)
LEASE_CHECK = timedelta(seconds=30)


class ClusterSettings(Struct, frozen=True):
    """The checked settings of `Cluster.start`.  Those with a default are not set by `up`."""

    retry: RetryPolicy
    trace: Path | None
    drain_timeout: timedelta
    standby: frozenset[str]
    safety_tick: timedelta = SAFETY_TICK
    lease_check: timedelta = LEASE_CHECK
    check_invariants: bool = False
    reclaim_leftovers: bool = False
    on_event: Receiver | None = None
    host_judges: bool = False
    trace_limit: int | None = None
    records: RunStore | None = None
    """The name and the place under which jobs are recorded, if not those of the store."""


def _dead_leftovers(takeover: Takeover) -> dict[AttemptIdentity, ListedLease]:
    """Return the dead machines of the previous reconciler process that can safely be cleaned up.

    Machines whose disks may still hold outputs or a result, such as those of jobs, are left out.
    """
    earlier = takeover.resumed.first.attempts if takeover.resumed else ()
    in_use = {attempt.identity for attempt in earlier if attempt.node.life is not None}
    return {
        lease.identity: lease
        for lease in takeover.leftovers
        if lease.state is LeaseState.DEAD and lease.identity not in in_use
    }


class Assembly:
    """Creates, connects and stops a cluster's components: its driver, executors and monitors.

    Any thread may call its methods.  Only the setup and `_handled` use `driver`.  All other code
    reads `view`, which tests/project/test_structure.py checks.
    """

    delivery: EventDelivery | None = None
    _room: "RoomMonitor | None" = None
    """The monitor that looks for room, from the first time that an entry of a list is watched."""
    _results_files: "ResultsFiles | None" = None

    def __init__(
        self,
        shape: ClusterShape,
        providers: Sequence[Provider],
        swarm: SwarmSource,
        takeover: Takeover,
        settings: ClusterSettings,
    ) -> None:
        self._providers = tuple(providers)
        self._know_exit_codes = by_kind(providers, lambda can: can.exit_codes)
        self._hear_amendments = by_kind(providers, lambda can: can.amendments)
        self._swarm, self._takeover, self._settings = swarm, takeover, settings
        self._contact = takeover.contact or FirstContact(providers, shape.run_id)
        self._first_providers = shape.provider_names()
        self.clock = SystemClock()
        self._wall = WallClock(self.clock)
        resumed, now = takeover.resumed, self.clock.now()
        # First, because it may fail, and nothing has been started yet.
        self._trace = self._open_trace(shape, now)
        self._system = ActorSystem(f"run-{shape.run_id}", self.clock)
        self._timers = ThreadTimers(self.clock)
        self.subscriptions = Subscriptions(shown=self._wall.event)
        # The swarm may be the program's own, and block.
        self._over: BackgroundQueue[AttemptIdentity] = BackgroundQueue(
            "swarm-retire", self._retire, 1
        )
        self.host = RuntimeHost(
            self.clock,
            self._timers,
            self.subscriptions,
            lambda identity: self._over.put(identity, size=0),
            settings.retry.stable_after,
        )
        self.driver = _new_driver(shape, providers, settings, takeover)
        self.actor = DriverActor(self._system, self.driver, self.host, self._handled, self._wall)
        self.view = DriverView(self.driver)
        self._faults = ProviderFaults(self.clock, self.host.happened)
        self._executors = Executors(
            shape.run_id,
            self._providers,
            ThreadSpawner(self._system),
            reply=self._reply,
            now=self.clock.now,
            ticket=swarm.ticket,
            output=self._output,
            dropped=self._faults.dropped,
        )
        self._follow_jobs(resumed.store if resumed else None, now)
        self.call_counts = self._executors.counts
        self._spending = RunSpending(
            providers, self.clock, lambda: self.view.desired.shape, self.view.state, self._observed
        )
        self._writer = self._resume(resumed, now) if resumed else None
        self._ends = JobEnds(self.driver)
        self._withdrawals = _withdrawals_for(self.view, providers)
        self.host.connect(self.actor, self.driver, self._executors, self._trace)
        self._lock, self._closed = threading.Lock(), threading.Event()
        self._warnings: dict[str, str] = {
            f"leftover {lease.identity}": f"left by an earlier process: {named_leftover(lease)}"
            for lease in takeover.remaining
        }
        self._dead = _dead_leftovers(takeover)
        self._make_monitors(providers)

    def _make_monitors(self, providers: Sequence[Provider]) -> None:
        self._lease_checks: dict[ProviderKind, LeaseCheck] = {}
        self.notices = ProviderNotices(self.clock, self._warn, self.host.happened, self.lost)
        self.hosts = HostDrain(providers, self.view, self.actor.tell, self._warn)
        self.copies = RunCheckpoints(
            providers, self.view, self._provenance, self._observed, self._warn
        )
        self.usage = RunUsage({p.kind: p for p in providers}, self.view.nodes)

    def _follow_jobs(self, store: RunStore | None, now: datetime) -> None:
        self._provenance = Provenance(self.view, store, now)
        linking = by_kind(self._providers, lambda can: can.links_inputs or None)
        self.recorder = Recorder(
            self.view,
            self._settings.records or store,
            self._provenance.origin_of,
            self._wall.moment,
            self._warn,
            linking,
        )
        self._live = RunLiveFiles(self._providers, self.view, self._wall.moment)
        self._pruning: Pruning | None = None
        self._shape_without_prune: ClusterShape | None = None
        self._results: BackgroundQueue[ClusterEvent] = BackgroundQueue(
            "results", self._publish_when_stored, 1
        )
        self.table_source: Future[TableSource] = Future()
        self._provenance.input_check = self.recorder.input_check
        self._executors.carry_out, self.actor.changed = self._carry_out, self._changed

    def _carry_out(self, provisioner: Provisioner, command: NodeManagerCommand) -> OperationOutcome:
        if type(command) is CreateLease and self._awaits_contact(provisioner, command):
            return CreateDeferred(POLL, command.price_max)
        node = self.view.node(provisioner.identity.node)
        if node and node.life and lifecycle_of(node).results_file:
            command = self._tables().before_call(node, command)
        self.recorder.before_call(provisioner.identity.node, command)
        command = with_left_out(command, self.view.desired.shape)
        outcome = self._provenance.carry_out(provisioner, command)
        self.recorder.after_call(provisioner.identity.node, outcome)
        return outcome

    def _tables(self) -> "ResultsFiles":
        from cluster_reconciler.actors.runtime.results_files import ResultsFiles  # noqa: PLC0415

        with self._lock:
            if self._results_files is None:
                self._results_files = ResultsFiles(self.view, self.recorder, self.table_source)
            return self._results_files

    def _awaits_contact(self, provisioner: Provisioner, create: CreateLease) -> bool:
        """Return whether a new order must wait for its provider's answer.  Raises CallFailed."""
        provider = create.spec.provider
        has_list = self.view.desired.has_list(create.spec.group_id)
        is_newly_listed = has_list and provider not in self._first_providers
        only_looks = create.adopt_only or provisioner.lease.unresolved or provisioner.lease.known
        if only_looks or not (self._takeover.contact or is_newly_listed):
            return False
        return not self._contact.may_order(provider, provisioner.identity)

    def _changed(self, touched: set[LogicalNodeId]) -> None:
        self.recorder.look(touched)  # First, because the store may forget what has changed.
        self._live.look(touched)
        self._prune_if_wanted()
        if self._writer is not None:
            self._writer.look(touched)

    def _prune_if_wanted(self) -> None:
        """Start the monitor for `prune` once a shape has that key."""
        shape = self.view.desired.shape
        if self._pruning is not None or shape is self._shape_without_prune:
            return
        if not any(group.boot.lifecycle and group.boot.lifecycle.prune for group in shape.groups):
            self._shape_without_prune = shape
            return
        from cluster_reconciler.actors.runtime.monitors import pruning  # noqa: PLC0415  # slow

        self._pruning = pruning.Pruning(self.view, self.recorder, self.actor.tell, self._warn)
        self._pruning.start()

    def _open_trace(self, shape: ClusterShape, now: datetime) -> "TraceWriter | None":
        settings, resumed = self._settings, self._takeover.resumed
        if settings.trace is None:
            return None
        from cluster_reconciler.actors.trace import writer  # noqa: PLC0415  # slow

        return writer.TraceWriter(
            settings.trace,
            shape=shape,
            policy=settings.retry,
            started_at=now,
            first_attempt=self._takeover.first_attempt,
            providers=[provider.kind for provider in self._providers],
            paid=paid_among(self._providers),
            check_invariants=settings.check_invariants,
            inherited=resumed.first.inherited if resumed else None,
            host_judges=settings.host_judges,
            limit=settings.trace_limit,
        )

    def _resume(self, resumed: Resumed, now: datetime) -> StoreWriter:
        self.driver.inherit(resumed.first.inherited, now)
        record = StoredStateTracker(
            self.view, resumed.first, self._wall.moment, keeps_pauses=resumed.store.keeps_pauses
        )
        writer = StoreWriter(resumed.store, record, resumed.aside, partial(self._warn, "store"))
        writer.before_write = self.recorder.before_store
        self._executors.inherited, self._executors.before = resumed.first.leases, writer.before
        return writer

    def flush(self) -> None:
        """Wait briefly until the run's latest state has been written to its state file."""
        if self._writer is not None:
            self._writer.flush()

    def flush_results(self) -> None:
        """Wait briefly until the jobs' results are stored, and their events are published."""
        self.flush()
        self._results.settle(WAIT_S)

    def _publish_when_stored(self, events: list[ClusterEvent]) -> None:
        self.flush()
        self.recorder.flush()
        for event in events:
            self.subscriptions.publish(event)

    def is_stored_within(self, seconds: float) -> bool:
        """Wait for the state file, if there is one.  Return False if it cannot be written."""
        return self._writer is None or self._writer.is_stored_within(seconds)

    def begin(self) -> None:
        """Start the cluster's background components, and queue the first planning cycle.

        The components include the driver, the tracking of nodes that join or are lost, and the
        monitors of spending, hosts and resource usage.
        """
        if self._settings.on_event is not None:
            self.delivery = EventDelivery(self.subscriptions, self._settings.on_event)
        fit_stops_to_calls(self._providers, self._settings.retry.operation_timeout)
        self._make_lease_checks()
        for provider in self._providers:
            can = Capabilities.of(provider)
            if can.notices is not None:
                can.notices.send_notices_to(self.notices)
            if can.avoidance is not None:
                can.avoidance.watch_avoided_hosts(self.view.hosts_avoided_by)
            if can.name_collisions is not None and can.is_paid:
                shape = self.view.desired.shape
                warn = partial(self._warn, step=Step.NAME_COLLISION)
                watch_name_collisions(can.name_collisions, shape, warn, self._closed)
        self._spending.begin()
        demand = RunDemand(
            self.clock, lambda: self.view.desired, self.view.state, self._ends.barred
        )
        demand.tell(self._providers)
        if isinstance(self._swarm, SwarmListener):
            self._swarm.report_doubts(self._missing)
        self._swarm.start(self._joined, self.lost)
        self.recorder.begin(self.clock.now())
        if self._writer is not None and (resumed := self._takeover.resumed) is not None:
            for text in resumed.warnings:
                self._warn(text, text)
            self._writer.start()
        self._live.look(self.view.nodes())
        self._prune_if_wanted()
        self.actor.start_contained()
        for check in self._lease_checks.values():
            check.start()
        self.hosts.start(self._closed)
        self.usage.start(self._closed)
        self._tick()
        if self.delivery is not None:
            self.delivery.start()

    def _make_lease_checks(self) -> None:
        remaining = {lease.identity for lease in self._takeover.remaining}
        for provider in self._providers:
            kind = ProviderKind(provider.kind)
            check = LeaseCheck(
                provider,
                self.view.desired.shape.run_id,
                self._settings.lease_check,
                self.clock,
                known=partial(self._known_leases, kind),
                is_alive=self._swarm.is_alive,
                missing=self._missing,
                warn=self._warn,
                named=partial(self._faults.named, kind),
                reported=remaining,
                counts=self.call_counts[kind],
                stands_by=kind in self._settings.standby,
            )
            self._lease_checks[kind] = check
            for lease in self._takeover.leftovers:
                if lease.identity not in remaining and self._takeover.resumed is None:
                    check.ended(lease.identity, lease.lease.lease_id)

    def _tick(self) -> None:
        self.actor.tell(SafetyTick())
        at = later(self.clock.now(), self._settings.safety_tick)
        self._timers.schedule("safety", at, self._tick)

    # -- reading ----------------------------------------------------------------------------------

    def warnings(self) -> tuple[str, ...]:
        """Return the current warnings about the cluster as a whole."""
        with self._lock:
            shown = tuple(self._warnings.values())
        if isinstance(self._swarm, SwarmListener):
            shown += self._swarm.warnings()
        return (*shown, *self._faults.warnings(self.view.node))

    def unknown_leases(self) -> list[ListedLease]:
        """Return the run's leaked machines: those that a provider lists for this run, but that no
        node owns.
        """
        return [lease for check in self._lease_checks.values() for lease in check.unknown]

    def unchecked(self) -> list[Unchecked]:
        """Return the hosts and provider services that could not be checked for leftover machines
        when the cluster shut down.
        """
        return [item for check in self._checks_at_the_end() for item in check.unchecked()]

    def _checks_at_the_end(self) -> list[LeaseCheck]:
        """Return the checks of all providers at which a machine may be left."""
        contact = self._takeover.contact
        return [
            check
            for kind, check in self._lease_checks.items()
            if contact is None or not contact.is_unused(kind) or check.unknown
        ]

    def kept_outputs(self) -> list[str]:
        """Return the folders in which providers keep outputs that were not fetched."""
        return [folder for check in self._lease_checks.values() for folder in check.kept]

    def list_once_more(self, seconds: float) -> None:
        """Make a final check for leaked machines at shutdown, by asking every provider to list its
        machines.

        A short run may have ended before the first periodic check.  This waits up to about
        `seconds` for the lists.  Afterwards, `unknown_leases` reports any leaked machines.
        """
        for wait in [check.begin_last(seconds) for check in self._checks_at_the_end()]:
            wait()

    def _known_leases(self, kind: ProviderKind) -> Known:
        return {
            identity_in(node.record.run_id, node_id, node.attempt): (
                node.record.lease.lease_id if node.record.lease and is_live(node) else None
            )
            for node_id, node in self.view.nodes().items()
            if node.record.desired.provider == kind
        }

    # -- messages from other threads --------------------------------------------------------------

    def _handled(self, message: object) -> None:
        """Update the trace, the state file and the monitors after the driver has handled a message.

        This runs in the driver's thread.
        """
        self.host.handled(message)
        if self.driver.took_answer or self.actor.raised:  # Otherwise all changes are known.
            self._changed(self.driver.touched)
        for event in self._ends.look() + self.host.held:
            self._results.put(event, size=0)
        self.host.held.clear()
        if self._withdrawals:
            self._withdrawals.look(self.driver.touched, self._ends.halted)
        self._faults.look(self.view.node, self.driver.touched)
        self.copies.look(self.driver.touched)
        self._spending.note_lag(self._wall.lag)
        self._follow_watched_entries()
        for node_id in self.driver.amended:
            self._send_amendment(self.driver.state.nodes[node_id])

    def _follow_watched_entries(self) -> None:
        if self._room is None:
            if not any(backlog.watched for backlog in self.view.backlogs.values()):
                return
            from cluster_reconciler.actors.runtime.monitors import room  # noqa: PLC0415

            self._room = room.RoomMonitor(
                lambda: self.view, self._providers, self.clock, self._timers, tell=self.actor.tell
            )
        self._room.follow()

    def _send_amendment(self, node: ManagedNode) -> None:
        record, lifecycle = node.record, lifecycle_of(node)
        kind = record.desired.provider
        provider = self._hear_amendments.get(kind)
        if provider is not None:
            identity = identity_in(record.run_id, record.logical_node_id, node.attempt)
            try:
                provider.amend_lifecycle(identity, lifecycle)
            except Exception as error:  # noqa: BLE001 - the other nodes must be updated
                logger.warning("provider {}, amend_lifecycle: {}", kind, describe_error(error))

    def _reply(self, message: ExecutorResult | NodeObserved) -> None:
        if type(message) is ExecutorResult:
            outcome = message.outcome
            if type(outcome) is LeaseDestroyed and outcome.confirmed:
                self._note_end(message)
        elif type(message) is NodeObserved and type(message.observation) is SwactorJoined:
            self._warn_if_swarm_is_bypassed(message.node)
        elif type(message) is NodeObserved and type(message.observation) is CommandEnded:
            self.recorder.take_software(message.node, message.observation.end)
        self.actor.tell(message)

    def _warn_if_swarm_is_bypassed(self, joined: LogicalNodeId) -> None:
        """Warn if a provider reports a service's join, although the program has its own swarm."""
        if self._settings.host_judges or isinstance(self._swarm, SwarmListener):
            return
        node = self.view.node(joined)
        if node is not None and not lifecycle_of(node).is_job:
            cause = "a provider declares nodes ready without asking your `swarm`"
            self._warn("swarm", f'{cause}; to decide that alone, pass membership="host"')

    def _note_end(self, result: ExecutorResult) -> None:
        """Tell the check for leaked machines that the operation in `result` has destroyed a
        machine.

        A provider may keep listing a destroyed machine for a while, and the check would otherwise
        treat it as leaked.
        """
        node = self.view.node(result.node)
        if node is not None and node.attempt == result.operation.attempt and node.record.lease:
            record = node.record
            identity = identity_in(record.run_id, result.node, node.attempt)
            self._lease_checks[record.desired.provider].ended(identity, node.record.lease.lease_id)
            if dead := self._dead.pop(identity, None):
                logger.warning("left by an earlier process, reclaimed: {}", named_leftover(dead))

    def _observed(self, identity: AttemptIdentity, observation: NodeObservation) -> None:
        self.actor.tell(NodeObserved(identity.node, identity.attempt, observation))

    def _joined(
        self, identity: AttemptIdentity, session: BootstrapSessionId, swactor: SwactorId
    ) -> None:
        named = SwactorId(self._executors.masked(identity.attempt, str(swactor)))
        self._observed(identity, SwactorJoined(session, named))

    def lost(self, identity: AttemptIdentity, reason: object) -> None:
        """Report a lost node to the driver.

        `reason` comes from a provider and may be of any type.
        """
        text = reason if isinstance(reason, str) else repr(reason)
        text = self._executors.masked(identity.attempt, text)
        self._observed(identity, NodeLost(text, self._exit_code(identity)))

    def _exit_code(self, identity: AttemptIdentity) -> int | None:
        node = self.view.node(identity.node)
        if node is None:
            return None
        kind = node.record.desired.provider
        if kind not in self._know_exit_codes:
            return None
        try:
            code = self._know_exit_codes[kind].exit_code_of(identity)
            return None if code is None else cast("int", checked(code, int))
        except BaseException as error:  # noqa: BLE001 - the node is lost all the same
            why = self._executors.masked(identity.attempt, describe_error(error))
            logger.warning("provider {}: exit_code_of failed: {}", kind, one_line(why))
            return None

    def _missing(self, identity: AttemptIdentity, reason: str) -> None:
        self._observed(identity, NodeMissing(reason))

    def _retire(self, attempts: list[AttemptIdentity]) -> None:
        """Clean up after node attempts whose machines are gone.

        For each attempt, remove any provider message about what it was waiting for, and bar it from
        joining the cluster later.
        """
        for identity in attempts:
            self.notices.waits(identity, None)
            try:
                self._swarm.retire(identity)
            except Exception as error:  # noqa: BLE001 - it is the program's; the others must go on
                logger.error("{}: the swarm could not retire it: {!r}", identity, error)

    def _output(self, identity: AttemptIdentity, stream: Stream, sequence: int, line: str) -> None:
        self.usage.heard(identity.node)
        name, step = str(stream), Step.OTHER
        if sequence == GAP_NUMBER:
            sequence, step = 0, Step.GAP
        elif line.endswith(REDRAWN):
            line, step = line.removesuffix(REDRAWN), Step.REDRAWN
        event = ClusterEvent(
            self.clock.now(),
            EventKind.OUTPUT,
            identity.node,
            identity.attempt,
            f"{name}[{sequence}] {line}",
            stream=name,
            line_number=sequence,
            line=line,
            step=step,
        )
        self.subscriptions.publish(event)

    def _warn(self, topic: str, text: str | None, step: Step = Step.OTHER) -> None:
        with self._lock:
            before = self._warnings.pop(topic, None)
            if text is not None:
                self._warnings[topic] = text
        if text is not None and text != before:
            now = self.clock.now()
            self.host.happened(ClusterEvent(now, EventKind.WARNING, None, None, text, step=step))

    # -- the end ----------------------------------------------------------------------------------

    def _forget_used_providers(self) -> None:
        """Let the next run with this state file begin with no used provider."""
        resumed = self._takeover.resumed
        is_over = self.view.draining and not self.view.nodes()
        if resumed and self._takeover.contact and is_over:
            forget_used(resumed.store.path)

    def end(self, *, close_providers: bool = True) -> None:
        """Stop the cluster's components, taking at most about CLOSE_TIMEOUT in total.

        Components that send messages are stopped before those that receive them.  Pass
        `close_providers=False` after a failed start, since the caller may reuse the providers.
        """
        deadline = monotonic() + CLOSE_TIMEOUT.total_seconds()

        def close_recorder() -> None:
            nonlocal deadline
            # It has its own limit, which is long after a drain.
            self.recorder.close(self.view.state())
            deadline = monotonic() + CLOSE_TIMEOUT.total_seconds()

        def publish_results() -> None:
            nonlocal deadline
            if self.view.draining:  # No takeover will repeat the events, so outlast a slow disk.
                begun = monotonic()
                self._results.settle(3 * WAIT_S)
                deadline += monotonic() - begun
            else:
                self._results.settle(left(0.5).total_seconds())

        def left(share: float = 1.0) -> timedelta:
            return timedelta(seconds=max(0.05, (deadline - monotonic()) * share))

        providers = self._providers if close_providers else ()
        steps: list[Callable[[], object]] = [
            self._closed.set,
            lambda: self._room.close() if self._room else None,
            lambda: self._pruning.close() if self._pruning else None,
            self._live.close,
            close_recorder,
            self.copies.close,
            *(check.stop for check in self._lease_checks.values()),
            lambda: self._timers.close(left(0.3)),
            lambda: _report_calls(self._executors.close(left(0.3))),
            lambda: _report_actors(self._system.stop(left(0.5))),
            self.host.news.close,
            lambda: self._writer.close(left(0.5).total_seconds()) if self._writer else None,
            publish_results,
            lambda: self._over.settle(left(0.2).total_seconds()),
            lambda: self._swarm.close(left(0.5)),
            *(lambda provider=provider: _close_within(provider, left()) for provider in providers),
            self._provenance.close,
            self.subscriptions.close,
            self._forget_used_providers,
            self._takeover.locks.close,
            lambda: self.delivery.settle(left(0.2).total_seconds()) if self.delivery else None,
        ]
        if self._trace is not None:
            trace = self._trace
            steps.append(lambda: trace.close(left().total_seconds()))
        steps.append(lambda: logger.complete(left().total_seconds()))
        interrupted: BaseException | None = None
        for step in steps:
            try:
                step()
            except Exception as error:  # noqa: BLE001 - the other steps must run too
                logger.error("closing: a step failed, the others go on: {!r}", error)
            except BaseException as error:  # noqa: BLE001 - raised below, after the other steps
                interrupted = error
        if interrupted is not None:
            raise interrupted


@contextmanager
def assembled(
    shape: ClusterShape,
    providers: Sequence[Provider],
    swarm: SwarmSource | None,
    takeover: Takeover,
    settings: ClusterSettings,
) -> Iterator[Assembly]:
    """Create a cluster's driver, executors and monitors, and yield them as an `Assembly`.

    They are closed if the `with` block raises an exception.
    """
    listener: SwarmListener | None = None
    assembly: Assembly | None = None
    try:
        if swarm is None:
            swarm = listener = SwarmListener()
        assembly = Assembly(shape, providers, swarm, takeover, settings)
        yield assembly
    except BaseException:
        with suppress(Exception):  # The first error is the one to raise.
            if assembly is not None:
                assembly.end(close_providers=False)
            elif listener is not None:
                listener.close(CLOSE_TIMEOUT)
        raise


def _report_calls(running: Iterable[RunningOperation]) -> None:
    """Log one warning that names the provider calls still running when the cluster closes."""
    named = [f"{operation.identity.node} ({OPERATIONS[operation.kind]})" for operation in running]
    if not named:
        return
    more = f", and {len(named) - RUNNING_NAMED} more" if len(named) > RUNNING_NAMED else ""
    logger.warning(
        "the run ends with unfinished work: {}{}", ", ".join(named[:RUNNING_NAMED]), more
    )


def _report_actors(names: Sequence[str]) -> None:
    """Log which actors were still running when the cluster closed.

    This is only a debug message, because the user gets a separate warning about unfinished provider
    calls.
    """
    if names:
        logger.debug("closed before these actors had ended: {}", ", ".join(names))


def _close_within(provider: Provider, timeout: timedelta) -> None:
    """Call `provider.close()`, and wait at most `timeout` for it to return.

    The call runs on a daemon thread, because it may hang.  A timeout or an exception is logged as a
    warning.
    """

    def run() -> None:
        try:
            provider.close()
        except BaseException as error:  # noqa: BLE001 - the other providers must be closed too
            logger.warning(
                "provider {} could not close: {}", provider.kind, one_line(describe_error(error))
            )

    thread = threading.Thread(target=run, name=f"close-{provider.kind}", daemon=True)
    thread.start()
    thread.join(timeout.total_seconds())
    if thread.is_alive():
        seconds = f"{timeout.total_seconds():.2g} s"
        logger.warning("provider {} has not closed within {}: left alone", provider.kind, seconds)


def _withdrawals_for(view: DriverView, providers: Sequence[Provider]) -> "Withdrawals | None":
    """Return the monitor that takes back queued jobs, if one of the providers has a queue."""
    if not by_kind(providers, lambda can: can.withdraw_start):
        return None
    from cluster_reconciler.actors.runtime.monitors import withdrawals  # noqa: PLC0415

    return withdrawals.Withdrawals(view, providers)


def _new_driver(
    shape: ClusterShape,
    providers: Sequence[Provider],
    settings: ClusterSettings,
    takeover: Takeover,
) -> Driver:
    return Driver(
        shape,
        settings.retry,
        first_attempt=takeover.first_attempt,
        check_invariants=settings.check_invariants,
        providers=frozenset(provider.kind for provider in providers),
        paid=paid_among(providers),
        host_judges=settings.host_judges,
    )
