"""The machine source for a scheduler, which is a `Machines` with `Traits.lists_ends`.

No call waits for a listing that the rate limit does not allow soon.  Instead it answers from the
newest listing, which `QueuePoller` keeps recent, and says when to ask again.
"""

from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.executors.machines import ENDED_AFTER_SUCCESS, Machine, Throttled
from cluster_reconciler.executors.operations.overtaking import raise_if_overtaken
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    ListedLease,
    ProviderError,
    Wait,
    scheduler_wait,
)
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.agent.runner import Lookup, RemoteRunner
from cluster_reconciler.executors.providers.remote.batch.connection_budget import (
    ConnectionBudget,
    Purpose,
    connection_wait,
)
from cluster_reconciler.executors.providers.remote.batch.queue_poller import (
    NEXT_LISTING,
    UNLISTED,
    BatchMachineRecord,
    QueuePoller,
)
from cluster_reconciler.executors.providers.remote.batch.stored_starts import (
    UnattendedStarts,
    can_start_unattended,
    queue_wait_naming_suspects,
)
from cluster_reconciler.executors.providers.remote.clock import monotonic, wait_with
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.machines.expiry import end_from_final_message
from cluster_reconciler.executors.providers.remote.machines.leases import MachineLeases
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.executors.providers.remote.transport.channel import PYTHON_START_S
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    BootstrapSessionSpec,
    CreateDeferred,
    DesiredNodeShape,
    Disposition,
    EndCause,
    EndpointLookup,
    HostEndpoint,
    LeaseAbsent,
    LeaseCreated,
    LifeEnd,
    LogicalNodeSpec,
    RunId,
    RunNodeGroupSpec,
    WaitKind,
)

SERVER_WAIT = scheduler_wait("a response from its server", WaitKind.SCHEDULER)
OUTAGE_PAUSE = CONNECTION_PAUSE = timedelta(seconds=2)
DESTROY_AGAIN_S = 10.0
SHARED_LISTING_S = 10.0
"""The seconds for which one listing serves all stops that cannot reach their machines."""
CONFIRM_S, CONFIRM_MOST = 1.5, 16
"""Destroying a machine waits up to CONFIRM_S seconds for the scheduler to list it as gone.  With
more than CONFIRM_MOST machines there is no wait, because it would hold up the others and cause
extra polls.
"""


class SchedulerMachineSource:
    """Gets machines from a batch scheduler such as Slurm or Kubernetes.  Implements
    `MachineSource`.
    """

    def __init__(self, machines: CheckedMachines, runner: RemoteRunner) -> None:
        self._machines, self._runner = machines, runner
        self.records = LeaseRecords(BatchMachineRecord, machines, runner)
        self._poller = poller = QueuePoller(self.records)
        self._listing = poller.listing
        self.leases = leases = MachineLeases(self.records, poller.listing)
        leases.excuse = poller.reason_to_wait
        leases.is_being_ended = lambda record: bool(record.cause) or record.exit.was_signalled()
        poller.on_listing = partial(leases.handle_listing, may_be_lifted=True)
        runner.links.broke, runner.links.warns = poller.request_poll, False
        self.fetch, self.take_back = leases.fetch, leases.take_back
        self.budget = ConnectionBudget(self.records)
        self.can_share_job: Callable[[DesiredNodeShape, BootSpec], bool] = lambda *_: False
        """A callback that returns whether the members of such a gang get one job together."""
        self._stored: UnattendedStarts | None = None
        if leases.disk is not None and machines.can.create_with_starter:
            self._stored = stored = UnattendedStarts(leases, leases.disk, self.budget)
            leases.orders.starter, leases.configure = (
                stored.build_unattended_starter,
                stored.register_attach_callback,
            )
            poller.on_judged, poller.report_end = stored.advance_start, stored.report_end

    def _show_wait(self, identity: AttemptIdentity, wait: Wait) -> None:
        """Show in the node's status what it waits for, and print the reason if it is new."""
        self._runner.links.notices.waits(identity, wait)
        # Two waits need no progress line.  `SERVER_WAIT` means a scheduler outage, which has its
        # own warning.  `UNLISTED` ends as soon as the scheduler lists the new machine.
        if wait not in {SERVER_WAIT, UNLISTED}:
            self._poller.news.report_wait(identity, wait.what)

    # -- creating and finding machines ------------------------------------------------------------

    def prepare_lease(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """Prepare to request a machine.  Return None if the request can be made now, or
        `CreateDeferred` if it must wait, as when the scheduler's server is down.
        """
        if self._listing.is_watched(identity.run_id) and self._listing.last_error(identity.run_id):
            self._show_wait(identity, SERVER_WAIT)
            return CreateDeferred(OUTAGE_PAUSE, is_full=True)
        is_gang = bool(spec.boot.lifecycle and spec.boot.lifecycle.together)
        may_start_alone = self._stored and self._stored.may_start_alone(identity, spec)
        is_exempt = may_start_alone and self.starts_alone(spec)
        if not is_exempt and (wait := self.budget.reserve_for_start(identity, is_gang=is_gang)):
            self._show_wait(identity, wait)
            return CreateDeferred(CONNECTION_PAUSE, is_full=True)
        deferred = self.leases.prepare(identity, spec, price_max)
        if deferred and (reason := self.leases.orders.refusals.wait_reason(identity)):
            self._poller.news.report_wait(identity, reason)
        return deferred

    def starts_alone(self, spec: LogicalNodeSpec | RunNodeGroupSpec) -> bool:
        """Return whether such nodes can start without a connection, if jobs may finish unattended.

        A gang can do so only if its members share one job.
        """
        job = spec.boot.lifecycle
        is_split = job and job.together and not self.can_share_job(spec.shape, spec.boot)
        return bool(self._stored and can_start_unattended(spec.boot) and not is_split)

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """Request a machine for this node from the batch scheduler."""
        with self._poller.postpone_polling(identity):
            created = self.leases.create(identity, spec, partial(self.find_lease, identity))
        self._warn_if_polls_delay_start(self.records.get_or_blank(identity))
        return created

    def _warn_if_polls_delay_start(self, record: BatchMachineRecord) -> None:
        """Warn if the scheduler is polled so rarely that a job's GPUs may sit idle at its start.

        Unless jobs may finish alone, a command starts only once a poll shows that its machine
        has left the queue.
        """
        links = self._runner.links
        could_start_alone = self._stored is not None and record.lifecycle.is_job
        if could_start_alone and self._listing.is_slow and not links.settings.finishes_jobs:
            links.notices.warn(
                f"idle starts at {self._runner.kind}",
                "a job's command starts only after the next poll of the scheduler, so the job "
                "may hold its GPUs idle for one `poll_interval`; to start commands at once, "
                "remove the `unattended` time",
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
        self._poller.watch_inherited_machine(record)

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Look up the machine that was requested for this node, or return None if none is found.

        Raises Throttled while it is unknown whether the batch scheduler accepted the request.
        """
        record = self.records.get_or_blank(identity)
        if not (record.machine or record.is_unconfirmed):
            return self.leases.find(identity)
        if record.machine is not None:
            listed = self._listing.cached_listing(identity.run_id)
            is_gone = record.has_died and not (listed and identity in listed.machines)
            return (
                None if is_gone else LeaseCreated(self.records.lease_facts(record.machine, record))
            )
        listed = self._listing.recent_listing(identity.run_id)
        entry = listed.find(identity) if listed is not None else None
        if entry is not None:
            record.machine, record.is_unconfirmed = entry.id, False
            self.records.update_from_listing(record, entry)
            return LeaseCreated(self.records.lease_facts(entry.id, record))
        # `recent_listing` clears `is_unconfirmed` if the scheduler's list proves that the request
        # created no machine.
        if not record.is_unconfirmed:
            return None
        what = "a listing that shows whether its request was accepted"
        record.show_wait(scheduler_wait(what, WaitKind.SCHEDULER))
        if monotonic() < record.settled_at:
            # Report no machine for now, although the scheduler might still list one.  The caller
            # does not treat this answer as final until `settle_time` has passed.
            return None
        raise Throttled(f"the node needs {what}")

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """List the run's batch machines.  This includes those submitted so recently that the last
        poll of the scheduler does not show them.
        """
        asked_at = monotonic()
        leases = self.leases.list_for_run(run_id)
        listed = self._listing.cached_listing(run_id)
        if listed is None or listed.began >= asked_at:
            return leases
        later = (
            ListedLease(record.identity, self.records.lease_facts(record.machine, record))
            for record in self.records.of_run(run_id)
            if record.identity not in listed.machines
            if record.machine is not None and not record.should_be_listed(listed.began)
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
            return self.leases.try_login(record, machine) or self._lookup_from_listing(record)
        self.leases.expiry.verdicts.update_from_accounting(record, machine)
        if self._prepare_start_via_disk(record, machine):
            record.was_looked_up = True
            return EndpointLookup(HostEndpoint("", self.records.name_of(machine)))
        try:
            return self._find_endpoint(record, machine)
        except ProviderError as error:
            if not record.cause or not self.leases.expiry.has_succeeded(record, machine):
                self.leases.orders.blame.add_verdict(record, error)
                raise
            raise ProviderError(ENDED_AFTER_SUCCESS, Disposition.ATTEMPT_ENDING) from error

    def _prepare_start_via_disk(self, record: BatchMachineRecord, machine: str) -> bool:
        """Return whether the node's command is passed through the shared disk, not a connection.

        This applies in two cases, both before any login to the machine.  A queued or very new
        machine can pick up its command from the disk, and this method creates the folder for that.
        A machine that has already ended may have left its result there.  The same holds for an
        earlier reconciler's job that ends before a connection is free.
        """
        if self._stored is None or record.has_had_login or self._stored.has_start_request(record):
            return False
        if record.cause:
            return self._stored.had_start_request_on_disk(record, machine)
        if record.starts_alone and record.listed is None:
            run_id = record.identity.run_id
            # If we cannot poll the scheduler soon, write the command to the shared disk now.
            # Otherwise the batch job could start and sit idle, without a command, until that poll.
            if not self._listing.may_list_soon(run_id):
                return self._stored.create_start_folder(record, machine)
            self._poller.wait_for_imminent_poll(run_id)
        # In the remaining cases, write the command only once the scheduler has listed the machine.
        # The listing might show that the machine can never start.
        entry = record.listed if record.starts_alone else None
        if entry is None or not entry.alive:
            return False
        is_early = (entry.is_queued or record.is_new) and not entry.never_starts
        if is_early or self.budget.refusal(record.identity, Purpose.FOLLOW):
            return self._stored.create_start_folder(record, machine)
        return False

    def _find_endpoint(self, record: BatchMachineRecord, machine: str) -> Lookup:
        """Try to log in to the machine, and return its address, or else when to ask again.

        Raises ProviderError if the machine is lost.
        """
        # `record.cause` is set once the machine counts as lost.  Start no command on such a
        # machine, even if it still answers.
        if record.cause:
            raise ProviderError(record.cause, Disposition.ATTEMPT_ENDING)
        if record.listed and record.listed.is_queued and record.node is None:
            self._poller.wait_for_imminent_poll(record.identity.run_id)
        answer = self.leases.try_login(record, machine) or self._lookup_unready_machine(record)
        if answer.endpoint is not None:
            self._poller.news.report_wait(record.identity, None)
            return answer
        was_queued, record.was_queued = record.was_queued, answer.is_queued
        # The machine has left the queue since the last lookup.  Report it as queued one last time,
        # so that the interval counts as time in the queue and not as time spent starting.
        if was_queued and not answer.is_queued:
            answer = EndpointLookup(is_queued=True, is_placed=True)
        return replace(answer, wait=timedelta(seconds=self._poller.seconds_to_next_lookup(record)))

    def _lookup_from_listing(self, record: BatchMachineRecord) -> Lookup:
        """Report whether a batch machine is queued, starting or gone, without connecting to it.

        The answer comes from the last poll of the scheduler, or from a new one if the machine is
        not being watched.  Raises ProviderError if the machine still exists but has stopped.
        """
        if record.identity in self.records:
            return self._lookup_unready_machine(record)
        entry = self._listing.fresh_listing(record.identity.run_id).find(
            record.identity, record.machine
        )
        if entry is None or entry.is_over:
            return LeaseAbsent()
        if not (entry.alive or entry.never_starts):
            raise ProviderError(self.records.why_stopped(entry), Disposition.ATTEMPT_ENDING)
        return EndpointLookup(is_queued=entry.is_queued)

    def _lookup_unready_machine(self, record: BatchMachineRecord) -> EndpointLookup:
        """Answer an address look-up for a batch machine that is not reachable yet, and show the
        reason in the node's status.

        The answer has no address, but says whether the machine is still in the scheduler's queue.
        """
        identity, entry, boots = record.identity, record.listed, self.leases.boots
        if record.cause:
            raise ProviderError(record.cause, Disposition.ATTEMPT_ENDING)
        if entry is not None and entry.never_starts and not record.has_had_login:
            return self.leases.handle_unstartable_machine(record, entry)
        if boots.raised.get(identity) == WaitKind.NEVER_STARTS:
            del boots.raised[identity]
        if self._listing.last_error(identity.run_id):
            boots.refused_since.pop(identity, None)
            self._show_wait(identity, SERVER_WAIT)
        elif entry is not None and entry.is_queued:
            self._show_wait(identity, self._queue_wait_of(record, entry))
        elif entry is None or (record.node is None and self._listing.is_slow):
            self._show_wait(identity, NEXT_LISTING if self._listing.is_slow else UNLISTED)
        else:
            boots.show_wait(record, entry)
            link = record.node.link if record.node and record.node.session is None else None
            if link and link.fault and monotonic() > link.down_since + PYTHON_START_S:
                self._poller.news.report_wait(identity, f"a login to {link.failure_message()}")
            return EndpointLookup()
        is_placed = entry is not None and (entry.is_placed or not entry.is_queued)
        return EndpointLookup(is_queued=True, is_placed=is_placed)

    def _queue_wait_of(self, record: BatchMachineRecord, entry: Machine) -> Wait:
        """Return why a machine is queued.  Raise ProviderError if it avoids hosts for too long."""
        may_leave = record.is_unused and not entry.is_placed
        if may_leave and (reason := self.leases.orders.blame.why_order_again(record)):
            raise ProviderError(reason, Disposition.ATTEMPT_ENDING)
        return queue_wait_naming_suspects(record, entry)

    # -- commands ---------------------------------------------------------------------------------

    def start(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node's command.  If the machine is still queued, leave the command on the
        shared disk, where the machine will pick it up.

        The command's end is reported through `context`.  That report may be delayed until the
        scheduler has shown whether it killed the command.
        """
        raise_if_overtaken()
        # Make sure that the record is in `self.records`.  The poller looks there for the delayed
        # report of the command's end, which `record.exit` will hold.
        record = self.records.setdefault(
            context.identity, self.records.get_or_blank(context.identity)
        )
        should_hold = partial(self._poller.should_delay_end_report, record)
        guarded = record.exit.with_delayable_exit_report(context, should_hold)
        record.exit_code = None
        if self._stored is None or not self._stored.try_start_via_disk(record, session, guarded):
            self.leases.start(session, guarded)
        elif record.cause:
            self._stored.report_end(record, context, record.cause)

    def stop(self, identity: AttemptIdentity, machine: str, life: int) -> LifeEnd | None:
        """Stop a node's command, and return how it ended, or None if that is unknown.

        The commands started on a node are numbered, and `life` says which is meant.  If the machine
        cannot report the result, the shared disk or the batch scheduler may supply it.
        """
        record = self.records.get_or_blank(identity)
        self.leases.expiry.verdicts.update_from_accounting(record, machine)
        with self.leases.flag_provider_outage(identity):
            if self._stored is not None and (
                end := self._stored.cancel_queued_command(record, machine, life)
            ):
                return end if end.is_last else None
            self._refresh_self_started_job(record)
            self._reserve_connection_for_stop(record)
            end = self._stop_command(record, machine, life) or end_from_final_message(record)
            record.exit_code, record.sought_since = self._batch_job_exit_code(identity, end), None
            if end is None and (node := self._node_cut_off_by_outage(record)) is not None:
                cause = f"the node's result cannot be read: {node.link.failure_message()}"
                raise ProviderError(cause, retry_after=0)
            if end is None and self._stored is not None:
                return self._stored.prove_unbegun(record, machine, life)
            return end

    def _reserve_connection_for_stop(self, record: BatchMachineRecord) -> None:
        """Raise ProviderError if a running job has no connection, and none is free to stop it."""
        is_running = record.listed and record.listed.alive and not record.listed.is_queued
        lacks_connection = is_running and record.starts_alone and not record.node
        if lacks_connection and (limit := self.budget.refusal(record.identity, Purpose.STOP)):
            record.show_wait(connection_wait(limit))
            raise ProviderError(f"its stop waits for a connection: {limit}", retry_after=0)

    def _refresh_self_started_job(self, record: BatchMachineRecord) -> None:
        """Poll the scheduler now if a job that was last seen queued may have started its command.

        Stopping that command requires the job's host, and until the next regular poll the command
        would keep using its GPUs.  So this poll bypasses the rate limit, and serves all such jobs.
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
            self._listing.force_refresh(record.identity.run_id, record.sought_since)
        if record.is_new and record.listed is None and not record.cause:
            record.show_wait(NEXT_LISTING if self._listing.is_slow else UNLISTED)
            raise ProviderError("the scheduler does not list the node's machine yet", retry_after=0)

    def _batch_job_exit_code(self, identity: AttemptIdentity, end: LifeEnd | None) -> int | None:
        """Choose the exit code that the batch scheduler should show for this machine's job, or None
        if there is none to show.

        Normally it is the command's own code, from `end`.  A machine that is reused for several
        tasks always gets 0.
        """
        if identity in self._runner.task_machines.tasks:
            # Report success for a pool machine, because no single task's exit code describes it.
            return 0
        session = self._runner.session(identity)
        is_setup = session is not None and session.spec.get("is_setup", False)
        return None if end is None or (is_setup and end.is_success) else end.exit_code

    def _stop_command(self, record: BatchMachineRecord, machine: str, life: int) -> LifeEnd | None:
        """Stop a node's command and return how it ended, or None if that is unknown.

        If the command died because the scheduler shut its machine down, report it as lost, with the
        scheduler's reason.
        """
        leases, links = self.leases, self._runner.links
        try:
            end = leases.stop(record, machine, life)
            if end is not None and end.cause is EndCause.LOST:
                # The command has vanished without a result, probably because the scheduler is
                # shutting the machine down.  Set `is_last`, so that the machine is not reused.
                end = replace(end, is_last=True)
            end = leases.expiry.result_given_wall_time(record, machine, end)
        except ProviderError as error:
            listed, node = record.listed, record.node
            if node is not None and not (record.is_connected or record.cause):
                # The machine does not answer, so ask the scheduler again.  Otherwise we would keep
                # retrying the stop without learning that the machine has ended.
                record.sought_since = record.sought_since or monotonic()
                since = max(node.link.down_since, record.sought_since - SHARED_LISTING_S)
                self._listing.force_refresh(record.identity.run_id, since)
            if listed is None or not (listed.alive and listed.is_queued):
                raise
            why = listed.waiting or "the node's machine is suspended"
            # The machine is suspended.  Fail, so that the stop is retried, if there is no shared
            # disk to read the result from.  Also fail for a gang, which must not restart while this
            # member could still resume.
            if leases.disk is None or record.lifecycle.together:
                record.show_wait(scheduler_wait(why, WaitKind.QUEUE, unreachable=True))
                raise ProviderError(f"the node's command cannot be stopped now: {why}") from error
            # Read the result from the shared disk instead of waiting for the suspended machine.
            # This is safe even if the machine resumes: we stop the old command before we restart it
            # or destroy the machine.
            record.show_wait(None)
            links.notices.progress(f"{record.identity.node} is not waited for: {why}")
            return links.run(leases.expiry.read_end_from_disk(leases.disk, record, machine))
        if end is None or not (reason := record.cause):
            return end
        if end.cause is EndCause.LOST or record.exit.exited_during_shutdown(end):
            return replace(end, cause=EndCause.LOST, reason=reason, exit_code=None, is_last=True)
        return end

    def _node_cut_off_by_outage(self, record: BatchMachineRecord) -> RemoteNode | None:
        """Return the job's `RemoteNode` if an outage of the scheduler has made the job unreachable,
        and otherwise None.

        A job counts as cut off until it reconnects, even after the outage.  The caller should wait
        for it: it may have succeeded, and no replacement can be submitted during an outage.
        """
        if (
            self.leases.disk
            or record.is_connected
            or record.has_died
            or not record.lifecycle.is_job
        ):
            return None
        if self._listing.last_error(record.identity.run_id):
            record.cut_off = record.node
        return record.cut_off if record.cut_off is record.node else None

    # -- destroying machines ----------------------------------------------------------------------

    def destroy(self, identity: AttemptIdentity, machine: str) -> bool:
        """Remove the node and end its machine.  Return whether the machine is gone."""
        record = self.records.setdefault(identity, self.records.new(identity))
        if record.machine not in {machine, None}:
            return self.leases.destroy_duplicate(identity, machine)
        if not record.is_ending:
            if self.leases.poll_undeclared_download(record, machine):
                return False
            record.exits = self._ask_job_to_exit(record)
            record.is_quiet = self.leases.remove_node(record, machine)
            # The batch job has agreed to exit by itself.  Cancel it only if it is still there after
            # `DESTROY_AGAIN_S`.
            if record.exits:
                with self._poller.postpone_polling(identity):
                    record.destroyed_at = monotonic()
                    record.destroy_again_at = monotonic() + DESTROY_AGAIN_S
        self.leases.destroy_duplicates(record)
        record.machine = machine
        if not (self._poller.has_ended(record) or self._request_machine_end(record, machine)):
            ending = scheduler_wait("the end of its machine", WaitKind.SCHEDULER)
            record.show_wait(SERVER_WAIT if self._listing.last_error(identity.run_id) else ending)
            return False
        self._listing.mark_gone(identity.run_id, machine)
        self._poller.news.report_wait(identity, None)
        self.leases.orders.refusals.retry_longest_waiting()
        record.show_wait(None)
        if self._stored is not None:
            self._stored.forget(identity)
        return self.leases.clean_up_after_destroy(record, machine)

    def _ask_job_to_exit(self, record: BatchMachineRecord) -> bool:
        """Ask the batch job to end with the same exit code as the node's command.  Return whether
        the request was accepted.

        The job exits once the connection to it is closed.  The scheduler's accounting and emails
        then show the command's real result.
        """
        code, node = record.exit_code, record.node
        if self.leases.disk is None or code is None or node is None:
            return False
        with suppress(ProviderError):
            request = node.link.ask_agent_within(CONFIRM_S, "exit", code=code)
            return bool(self._runner.links.run(request)["exits"])
        return False

    def _request_machine_end(self, record: BatchMachineRecord, machine: str) -> bool:
        """Ask the scheduler to end the machine, and return whether the machine counts as gone."""
        if monotonic() < record.destroy_again_at:
            return self._listing.is_slow and self._can_treat_as_gone(record)
        poller = self._poller
        run_id = record.identity.run_id
        is_first = record.destroyed_at is None and not record.has_ended_for_good
        try:
            with poller.postpone_polling(record.identity) if is_first else nullcontext():
                if self._machines.destroy_or_raise_throttled(machine):
                    return True
        except ProviderError as error:
            if isinstance(error, Throttled) or self._listing.last_error(run_id):
                # The scheduler is busy or down, so try again later.  Raising would show an error
                # for each node, although the user already gets one warning about the outage.
                return False
            raise
        record.destroyed_at = record.destroyed_at or monotonic()
        record.destroy_again_at = monotonic() + DESTROY_AGAIN_S
        has_ended = partial(poller.has_ended, record)
        if self._listing.is_slow:
            return has_ended() or self._can_treat_as_gone(record)
        if is_first and len(self.records) <= CONFIRM_MOST and self._listing.may_list_soon(run_id):
            with poller.listed:
                wait_with(partial(poller.listed.wait_for, has_ended), CONFIRM_S)
        return has_ended()

    def _can_treat_as_gone(self, record: BatchMachineRecord) -> bool:
        """Return whether a machine can be treated as gone before the scheduler confirms its
        removal.  That is safe only if the machine certainly runs no command.

        Call this after the scheduler has accepted the removal request.  Waiting for the
        confirmation could delay the `down` command or the node's replacement for minutes.
        """
        is_unheard = record.has_died and not record.exit.was_signalled()
        return record.is_quiet and not (is_unheard and record.has_had_login)
