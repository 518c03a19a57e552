"""The machine source for a scheduler, which is a `Machines` with `Traits.lists_ends`.

No call waits for a listing that the rate limit does not allow soon.  Instead it answers from the
newest listing, which `QueuePoller` keeps recent, and says when to ask again.
"""

from collections.abc import Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.executors.machines import ENDED_AFTER_SUCCESS, Throttled
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    ListedLease,
    ProviderError,
    Wait,
    scheduler_wait,
)
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.agent.runner import Lookup, Runner
from cluster_reconciler.executors.providers.remote.batch.queue_poller import (
    NEXT_LISTING,
    UNLISTED,
    QueuePoller,
    QueueRecord,
    wait_in_queue,
)
from cluster_reconciler.executors.providers.remote.batch.stored_starts import StoredStarts
from cluster_reconciler.executors.providers.remote.clock import monotonic, wait_with
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.machines.expiry import listed_end
from cluster_reconciler.executors.providers.remote.machines.leases import Leases
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.executors.providers.remote.transport.channel import PYTHON_S
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    CreateDeferred,
    Disposition,
    EndCause,
    EndpointLookup,
    HostEndpoint,
    LeaseAbsent,
    LeaseCreated,
    LifeEnd,
    LogicalNodeSpec,
    RunId,
    WaitKind,
)

AWAY = scheduler_wait("an answer of its server", WaitKind.SCHEDULER)
AWAY_PAUSE = timedelta(seconds=2)
DESTROY_AGAIN_S = 10.0
SHARED_S = 10.0
"""The seconds for which one listing serves all stops that cannot reach their machines."""
CONFIRM_S, CONFIRM_MOST = 1.5, 16
"""Destroying a machine waits up to CONFIRM_S seconds for the scheduler to list it as gone.  With
more than CONFIRM_MOST machines there is no wait, because it would hold up the others and cause
extra polls.
"""


class Scheduler:
    """Gets machines from a batch scheduler such as Slurm or Kubernetes.  Implements
    `MachineSource`.
    """

    def __init__(self, machines: CheckedMachines, runner: Runner) -> None:
        self._machines, self._runner = machines, runner
        self.records = LeaseRecords(QueueRecord, machines, runner)
        self._poller = poller = QueuePoller(self.records)
        self._listing = poller.listing
        self.leases = leases = Leases(self.records, poller.listing)
        leases.excuse = poller.excuse
        leases.is_being_ended = lambda record: bool(record.cause) or record.exit.was_signalled()
        poller.on_listing = partial(leases.take, may_be_lifted=True)
        runner.links.broke, runner.links.warns = poller.wake, False
        self.fetch, self.take_back = leases.fetch, leases.take_back
        self._stored: StoredStarts | None = None
        if leases.disk is not None and machines.can.create_with_starter:
            self._stored = stored = StoredStarts(leases, leases.disk)
            leases.orders.starter, leases.configure = stored.starter, stored.configure
            poller.on_judged, poller.report_end = stored.follow, stored.report_end

    def _waits(self, identity: AttemptIdentity, wait: Wait) -> None:
        self._runner.links.notices.waits(identity, wait)
        if wait not in {AWAY, UNLISTED}:  # AWAY has its own warning, and UNLISTED is brief.
            self._poller.news.waits(identity, wait.what)

    # -- orders -----------------------------------------------------------------------------------

    def prepare_lease(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """Prepare to request a machine.  Return None if the request can be made now, or
        `CreateDeferred` if it must wait, as when the scheduler's server is down.
        """
        if self._listing.is_watched(identity.run_id) and self._listing.trouble(identity.run_id):
            self._waits(identity, AWAY)
            return CreateDeferred(AWAY_PAUSE, is_full=True)
        deferred = self.leases.prepare(identity, spec, price_max)
        if deferred and (reason := self.leases.orders.refusals.wait_reason(identity)):
            self._poller.news.waits(identity, reason)
        return deferred

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """Request a machine for this node from the batch scheduler."""
        with self._poller.changing(identity):
            created = self.leases.create(identity, spec, partial(self.find_lease, identity))
        self._warn_of_idle_start(self.records.of(identity))
        return created

    def _warn_of_idle_start(self, record: QueueRecord) -> None:
        links = self._runner.links
        could_start_alone = self._stored is not None and record.lifecycle.is_job
        if could_start_alone and self._listing.is_slow and not links.settings.finishes_jobs:
            links.notices.warn(
                f"idle starts at {self._runner.kind}",
                "a job's command starts only after the next listing, so the job may hold its GPUs "
                'idle for one poll_interval; with unattended = "finish" at the top of the file, '
                "it starts at once",
            )

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """After a restart, resume tracking a node for which the previous reconciler requested a
        machine.

        `lease_id` is the machine's id, or None if no id was saved.  The machine may exist even
        then, because the scheduler may have accepted the request just before that reconciler
        exited.
        """
        self.leases.expect(identity, spec, lease_id)
        record = self.records[identity]
        if lease_id is None:
            record.is_unconfirmed = True
            record.settled_at = monotonic() + self._machines.settle_time.total_seconds()
        self._poller.inherit(record)

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Look up the machine that was requested for this node, or return None if none is found.

        Raises Throttled while it is unknown whether the batch scheduler accepted the request.
        """
        record = self.records.of(identity)
        if not (record.machine or record.is_unconfirmed):
            return self.leases.find(identity)
        if record.machine is not None:
            listed = self._listing.newest(identity.run_id)
            is_gone = record.has_died and not (listed and identity in listed.machines)
            return None if is_gone else LeaseCreated(self.records.lease(record.machine, record))
        listed = self._listing.recent(identity.run_id)
        entry = listed.find(identity) if listed is not None else None
        if entry is not None:
            record.machine, record.is_unconfirmed = entry.id, False
            self.records.note(record, entry)
            return LeaseCreated(self.records.lease(entry.id, record))
        if not record.is_unconfirmed:  # That listing has settled it.
            return None
        what = "a listing that shows whether its order was accepted"
        record.waits(scheduler_wait(what, WaitKind.SCHEDULER))
        if monotonic() < record.settled_at:
            return None  # The caller asks again until the settle time has passed.
        raise Throttled(f"it needs {what}")

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """List the run's batch machines.  This includes those submitted so recently that the last
        poll of the scheduler does not show them.
        """
        asked_at = monotonic()
        leases = self.leases.of_run(run_id)
        listed = self._listing.newest(run_id)
        if listed is None or listed.began >= asked_at:
            return leases
        later = (
            ListedLease(record.identity, self.records.lease(record.machine, record))
            for record in self.records.of_run(run_id)
            if record.identity not in listed.machines
            if record.machine is not None and not record.is_due(listed.began)
        )
        return [*leases, *later]

    # -- the wait in the queue --------------------------------------------------------------------

    def lookup_endpoint(self, identity: AttemptIdentity, machine: str) -> Lookup:
        """Look up the network address of a batch machine.  If it has none yet, the answer says why.

        Raises ProviderError if the machine has ended.  If its job succeeded, the error has the
        message `ENDED_AFTER_SUCCESS`, so that it is not shown as a failure.
        """
        if (record := self.records.get(identity)) is None:
            record = self.records.new(identity, machine=machine)
            return self.leases.look_up(record, machine) or self._without_login(record)
        self.leases.expiry.verdicts.recall(record, machine)
        if self._begins_unreached(record, machine):
            record.was_looked_up = True
            return EndpointLookup(HostEndpoint("", self.records.name_of(machine)))
        try:
            return self._look_up(record, machine)
        except ProviderError as error:
            if not record.cause or not self.leases.expiry.has_succeeded(record, machine):
                is_unused = record.cause and record.is_new and not record.has_had_login
                if is_unused and self.leases.orders.blame_host(record):
                    error.error = replace(error.error, is_unfit=True)
                raise
            raise ProviderError(ENDED_AFTER_SUCCESS, Disposition.ATTEMPT_ENDING) from error

    def _begins_unreached(self, record: QueueRecord, machine: str) -> bool:
        """Return whether to handle this node's start through files on the shared disk, because we
        have not connected to its machine.

        There are two such cases.  The machine is still queued or very new, and can pick up its
        command from the disk.  Or the machine has already ended, and may have left its result
        there.
        """
        if self._stored is None or record.has_had_login or self._stored.has_session(record):
            return False
        if record.cause:
            return self._stored.had_stored_start(record, machine)
        if record.starts_alone and record.listed is None:
            run_id = record.identity.run_id
            if not self._listing.is_near(run_id):  # The job could hold its GPUs idle until then.
                return self._stored.prepare(record, machine)
            self._poller.wait_for_near_listing(run_id)
        # Wait for a listing, which may show that the machine will never start.
        entry = record.listed if record.starts_alone else None
        if entry is None or not entry.alive:
            return False
        is_early = (entry.is_queued or record.is_new) and not entry.never_starts
        return is_early and self._stored.prepare(record, machine)

    def _look_up(self, record: QueueRecord, machine: str) -> Lookup:
        if record.cause:  # A machine that is being ended gets no command, although it answers.
            raise ProviderError(record.cause, Disposition.ATTEMPT_ENDING)
        if record.listed and record.listed.is_queued and record.node is None:
            self._poller.wait_for_near_listing(record.identity.run_id)
        answer = self.leases.look_up(record, machine) or self._in_queue(record)
        if answer.endpoint is not None:
            self._poller.news.waits(record.identity, None)
            return answer
        was_queued, record.was_queued = record.was_queued, answer.is_queued
        if was_queued and not answer.is_queued:  # The time since the last look-up does not count.
            answer = EndpointLookup(is_queued=True, is_placed=True)
        return replace(answer, wait=timedelta(seconds=self._poller.seconds_to_next_lookup(record)))

    def _without_login(self, record: QueueRecord) -> Lookup:
        """Report whether a batch machine is queued, starting or gone, without connecting to it.

        The answer comes from the last poll of the scheduler, or from a new one if the machine is
        not being watched.  Raises ProviderError if the machine still exists but has stopped.
        """
        if record.identity in self.records:
            return self._in_queue(record)
        entry = self._listing.fresh(record.identity.run_id).find(record.identity, record.machine)
        if entry is None or entry.is_over:
            return LeaseAbsent()
        if not (entry.alive or entry.never_starts):
            raise ProviderError(self.records.why_stopped(entry), Disposition.ATTEMPT_ENDING)
        return EndpointLookup(is_queued=entry.is_queued)

    def _in_queue(self, record: QueueRecord) -> EndpointLookup:
        """Answer an address look-up for a batch machine that is not reachable yet, and show the
        reason in the node's status.

        The answer has no address, but says whether the machine is still in the scheduler's queue.
        """
        identity, entry, boots = record.identity, record.listed, self.leases.boots
        if record.cause:
            raise ProviderError(record.cause, Disposition.ATTEMPT_ENDING)
        if entry is not None and entry.never_starts and not record.has_had_login:
            return boots.never_starts(record, entry)
        if boots.raised.get(identity) == WaitKind.NEVER_STARTS:
            del boots.raised[identity]
        if self._listing.trouble(identity.run_id):
            boots.refused_since.pop(identity, None)
            self._waits(identity, AWAY)
        elif entry is not None and entry.is_queued:
            self._waits(identity, wait_in_queue(entry))
        elif entry is None or (record.node is None and self._listing.is_slow):
            self._waits(identity, NEXT_LISTING if self._listing.is_slow else UNLISTED)
        else:
            boots.show_wait(record, entry)
            link = record.node.link if record.node and record.node.session is None else None
            if link and link.fault and monotonic() > link.down_since + PYTHON_S:
                self._poller.news.waits(identity, f"a login to {link.trouble()}")
            return EndpointLookup()
        is_placed = entry is not None and (entry.is_placed or not entry.is_queued)
        return EndpointLookup(is_queued=True, is_placed=is_placed)

    # -- commands ---------------------------------------------------------------------------------

    def start(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node's command.  If the machine is still queued, leave the command on the
        shared disk, where the machine will pick it up.

        The command's end is reported through `context`.  That report may be delayed until the
        scheduler has shown whether it killed the command.
        """
        # Store the record if this is the first call, so that the guard set below is not lost.
        record = self.records.setdefault(context.identity, self.records.of(context.identity))
        should_hold = partial(self._poller.should_hold_end, record)
        guarded = record.exit.guard(context, should_hold)
        record.exit_code = None
        if self._stored is None or not self._stored.start(record, session, guarded):
            self.leases.start(session, guarded)
        elif record.cause:
            self._stored.report_end(record, context, record.cause)

    def stop(self, identity: AttemptIdentity, machine: str, life: int) -> LifeEnd | None:
        """Stop a node's command, and return how it ended, or None if that is unknown.

        The commands started on a node are numbered, and `life` says which is meant.  If the machine
        cannot report the result, the shared disk or the batch scheduler may supply it.
        """
        record = self.records.of(identity)
        self.leases.expiry.verdicts.recall(record, machine)
        with self.leases.noting_outage(identity):
            if self._stored is not None and (end := self._stored.stop(record, machine, life)):
                return end if end.is_last else None
            self._locate(record)
            end = self._stop(record, machine, life) or listed_end(record)
            record.exit_code, record.sought_since = self._exit_code(identity, end), None
            if end is None and (node := self._cut_off_by_server(record)) is not None:
                cause = f"its result cannot be read: {node.link.trouble()}"
                raise ProviderError(cause, retry_after=0)
            return end

    def _locate(self, record: QueueRecord) -> None:
        """Find the host of a job that may have started by itself since the last listing.

        That listing cannot show that the job's command has ended, and until the next one the
        command would go on using its GPUs.  So one listing is made out of turn, for all such jobs.
        Raises ProviderError if the job is still not listed.
        """
        if (
            not record.has_stored_start
            or record.has_had_login
            or record.identity not in self.records
        ):
            return
        is_unplaced = record.listed is None or record.listed.is_queued
        if is_unplaced and not record.cause:
            record.sought_since = record.sought_since or monotonic()
            self._listing.refresh_out_of_turn(record.identity.run_id, record.sought_since)
        if record.is_new and record.listed is None and not record.cause:
            record.waits(NEXT_LISTING if self._listing.is_slow else UNLISTED)
            raise ProviderError("its machine is not listed yet", retry_after=0)

    def _exit_code(self, identity: AttemptIdentity, end: LifeEnd | None) -> int | None:
        """Choose the exit code that the batch scheduler should show for this machine's job, or None
        if there is none to show.

        Normally it is the command's own code, from `end`.  A machine that is reused for several
        tasks always gets 0.
        """
        if (
            identity in self._runner.task_machines.tasks
        ):  # A pool's machine has done its work anyway.
            return 0
        session = self._runner.session(identity)
        is_setup = session is not None and session.spec.get("is_setup", False)
        return None if end is None or (is_setup and end.is_success) else end.exit_code

    def _stop(self, record: QueueRecord, machine: str, life: int) -> LifeEnd | None:
        """Stop a node's command and return how it ended, or None if that is unknown.

        If the command died because the scheduler shut its machine down, report it as lost, with the
        scheduler's reason.
        """
        leases, links = self.leases, self._runner.links
        try:
            end = leases.stop(record, machine, life)
            if end is not None and end.cause is EndCause.LOST:
                end = replace(end, is_last=True)  # A scheduler ends a machine with TERM.
            end = leases.expiry.explain(record, machine, end)
        except ProviderError as error:
            listed, node = record.listed, record.node
            if node is not None and not (record.answers or record.cause):
                # Only a listing can tell the next try that the machine has ended.
                record.sought_since = record.sought_since or monotonic()
                since = max(node.link.down_since, record.sought_since - SHARED_S)
                self._listing.refresh_out_of_turn(record.identity.run_id, since)
            if listed is None or not (listed.alive and listed.is_queued):
                raise
            why = listed.waiting or "its machine is suspended"
            # Its gang must not start again beside a member that may wake up.
            if leases.disk is None or record.lifecycle.together:
                record.waits(scheduler_wait(why, WaitKind.QUEUE, unreachable=True))
                raise ProviderError(f"its command cannot be stopped now: {why}") from error
            # Whatever follows ends the command first: the destroy, or the next life.
            record.waits(None)
            links.notices.progress(f"{record.identity.node} is not waited for: {why}")
            return links.run(leases.expiry.end_on_disk(leases.disk, record, machine))
        if end is None or not (reason := record.cause):
            return end
        if end.cause is EndCause.LOST or record.exit.is_unreliable(end):
            return replace(end, cause=EndCause.LOST, reason=reason, exit_code=None, is_last=True)
        return end

    def _cut_off_by_server(self, record: QueueRecord) -> RemoteNode | None:
        """Return the job's `RemoteNode` if an outage of the scheduler has made the job unreachable,
        and otherwise None.

        A job counts as cut off until it reconnects, even after the outage.  The caller should wait
        for it: it may have succeeded, and no replacement can be submitted during an outage.
        """
        if self.leases.disk or record.answers or record.has_died or not record.lifecycle.is_job:
            return None
        if self._listing.trouble(record.identity.run_id):
            record.cut_off = record.node
        return record.cut_off if record.cut_off is record.node else None

    # -- the end ----------------------------------------------------------------------------------

    def destroy(self, identity: AttemptIdentity, machine: str) -> bool:
        """Remove the node and end its machine.  Return whether the machine is gone."""
        record = self.records.setdefault(identity, self.records.new(identity))
        if record.machine not in {machine, None}:
            return self.leases.destroy_extra(identity, machine)
        if not record.is_ending:
            if self.leases.rescues(record, machine):
                return False
            record.exits = self._lets_exit(record)
            record.is_quiet = self.leases.remove_node(record, machine)
            if record.exits:  # Destroy the machine only if it fails to exit by itself.
                with self._poller.changing(identity):
                    record.destroyed_at = monotonic()
                    record.destroy_again_at = monotonic() + DESTROY_AGAIN_S
        self.leases.destroy_extra_machines(record)
        record.machine = machine
        if not (self._poller.has_ended(record) or self._request_end(record, machine)):
            ending = scheduler_wait("the end of its machine", WaitKind.SCHEDULER)
            record.waits(AWAY if self._listing.trouble(identity.run_id) else ending)
            return False
        self._listing.mark_gone(identity.run_id, machine)
        self._poller.news.waits(identity, None)
        self.leases.orders.refusals.retry_longest_waiting()
        record.waits(None)
        if self._stored is not None:
            self._stored.forget(identity)
        return self.leases.finish(record, machine)

    def _lets_exit(self, record: QueueRecord) -> bool:
        """Ask the batch job to end with the same exit code as the node's command.  Return whether
        the request was accepted.

        The job exits once the connection to it is closed.  The scheduler's accounting and emails
        then show the command's real result.
        """
        code, node = record.exit_code, record.node
        if self.leases.disk is None or code is None or node is None:
            return False
        with suppress(ProviderError):
            request = node.link.ask_within(CONFIRM_S, "exit", code=code)
            return bool(self._runner.links.run(request)["exits"])
        return False

    def _request_end(self, record: QueueRecord, machine: str) -> bool:
        """Ask the scheduler to end the machine, and return whether the machine counts as gone."""
        if monotonic() < record.destroy_again_at:
            return self._listing.is_slow and self._is_as_good_as_gone(record)
        poller = self._poller
        run_id = record.identity.run_id
        is_first = record.destroyed_at is None and not record.has_ended_for_good
        try:
            with poller.changing(record.identity) if is_first else nullcontext():
                if self._machines.destroy_now(machine):
                    return True
        except ProviderError as error:
            if isinstance(error, Throttled) or self._listing.trouble(run_id):
                return False  # An absent server has one warning for all nodes.
            raise
        record.destroyed_at = record.destroyed_at or monotonic()
        record.destroy_again_at = monotonic() + DESTROY_AGAIN_S
        has_ended = partial(poller.has_ended, record)
        if self._listing.is_slow:
            return has_ended() or self._is_as_good_as_gone(record)
        if is_first and len(self.records) <= CONFIRM_MOST and self._listing.is_near(run_id):
            with poller.listed:
                wait_with(partial(poller.listed.wait_for, has_ended), CONFIRM_S)
        return has_ended()

    def _is_as_good_as_gone(self, record: QueueRecord) -> bool:
        """Return whether a machine can be treated as gone before the scheduler confirms its
        removal.  That is safe only if the machine certainly runs no command.

        Call this after the scheduler has accepted the removal request.  Waiting for the
        confirmation could delay the `down` command or the node's replacement for minutes.
        """
        is_unheard = record.has_died and not record.exit.was_signalled()
        return record.is_quiet and not (is_unheard and record.has_had_login)
