"""The steps that a cloud and a scheduler share: ordering, reaching and destroying a machine."""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import Generic

from msgspec.structs import replace

from cluster_reconciler.executors.machines import Address
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    LeaseState,
    ListedLease,
    MachineOff,
    MachineSpoiled,
    ProviderError,
    Wait,
)
from cluster_reconciler.executors.providers.common.ownership import DIGEST, name_tag
from cluster_reconciler.executors.providers.remote.agent.link import (
    AgentFailed,
    Unreachable,
    happens,
)
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode, Session
from cluster_reconciler.executors.providers.remote.agent.outage_timeout import RECONNECT_S
from cluster_reconciler.executors.providers.remote.clock import wait_for_event
from cluster_reconciler.executors.providers.remote.machines.addresses import (
    Addresses,
    LastAddresses,
    NoAddressYet,
)
from cluster_reconciler.executors.providers.remote.machines.expiry import Expiry, lost_outputs
from cluster_reconciler.executors.providers.remote.machines.listing import Listed, MachineLister
from cluster_reconciler.executors.providers.remote.machines.logins import Boots, Resumptions
from cluster_reconciler.executors.providers.remote.machines.orders import MachineOrders
from cluster_reconciler.executors.providers.remote.machines.records import (
    KEPT_ITS_DISK,
    LeaseRecord,
    LeaseRecords,
    R,
)
from cluster_reconciler.executors.providers.remote.machines.shared_disk import SharedDisk
from cluster_reconciler.executors.providers.remote.machines.timers import SelfDestructTimers
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    CreateDeferred,
    Disposition,
    EndpointLookup,
    FetchAnswer,
    Fetching,
    LeaseCreated,
    LifeEnd,
    LogicalNodeSpec,
    NotFetched,
    RunId,
)

CONNECT_S = 5.0
WITNESS_S = 15.0
"""The seconds to wait for a login that checks whether a machine missing from the provider's list
still exists.
"""
LOGIN_PAUSE_MAX_S = 10.0
"""The longest pause between two refused logins to a booting machine."""


class Leases(Generic[R]):
    """Creates, connects to and destroys machines, for both clouds and schedulers.

    Any thread may call it, but calls for the same machine must not overlap.  The protocol
    `MachineSource` in `remote/provider.py` states what each method must guarantee.
    """

    def __init__(self, records: LeaseRecords[R], listing: MachineLister) -> None:
        machines, runner = records.machines, records.runner
        self.records, self.listing = records, listing
        self.believes: Callable[[R, Listed], bool] = lambda _record, _listed: True
        """A callback that returns whether a machine missing from the provider's list can be assumed
        to be gone.
        """
        self.excuse: Callable[[R], Wait | None] = lambda _record: None
        """A hook that returns a reason to keep waiting for a machine that does not answer."""
        self.is_being_ended: Callable[[R], bool] = lambda _record: False
        """A callback that returns whether the scheduler has begun to shut down the machine."""
        self.configure: Callable[[R, str, RemoteNode], None] = lambda _record, _machine, _node: None
        """A callback for additional setup of each new `RemoteNode`.  It runs on the event loop
        thread.
        """
        self._machines, self._runner, self._links = machines, runner, runner.links
        # A plug-in without traits may have been written for five tags, and a limit on their length.
        self.name_tag = name_tag(runner.run_name) if machines.has_traits else {}
        self.timers = SelfDestructTimers(runner.links, machines.traits)
        self.orders = MachineOrders(records, self.timers)
        self.boots = Boots(machines)
        address = machines.traits.shared_disk
        self.disk = None if address is None else SharedDisk(address, records, listing)
        self.expiry = Expiry(records, listing, self.disk)
        self._addresses = Addresses(machines)
        self._last_addresses = LastAddresses(runner.ownership)
        self._resumptions = Resumptions(machines, runner.links, self.timers)
        self._extra: dict[AttemptIdentity, set[str]] = {}
        """The ids of accidentally duplicated machines that are being destroyed but are not gone
        yet, by attempt.
        """
        self._destroys: dict[str, Future[bool]] = {}
        """The destroy calls in progress for duplicate machines of running nodes, by machine id."""

    # -- orders -----------------------------------------------------------------------------------

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Start tracking a node that an earlier reconciler process created."""
        self.records[identity] = record = self.records.new(identity, spec=spec, machine=lease_id)
        record.keeps_disk = self.timers.keeps_disk(spec)
        listed = self.listing.newest(identity.run_id)
        entry = listed.find(identity, lease_id) if listed is not None else None
        if entry is not None:
            self.records.note(record, entry)
        if lease_id is not None and self._machines.traits.self_destruct:
            in_background("connect", partial(self._connect, record, lease_id))

    def _connect(self, record: R, machine: str) -> None:
        """Keep trying to connect to a machine that an earlier reconciler rented.  Without a
        connection, its self-destruct timer would not be renewed.
        """
        while True:
            with record.lock, suppress(ProviderError):
                if record.is_ending or record.has_died or record.has_had_login:
                    return
                node = self._node(record, machine, is_urgent=False)
                if node is not None and node.link.machine:
                    return
            if wait_for_event(self._machines.closed, CONNECT_S):
                return

    def prepare(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """Validate the spec and prepare to request a machine.  Return None if the request can be
        made now, or `CreateDeferred` if it must wait.
        """
        self._runner.check(spec)
        if self.records.of(identity).machine is not None:
            return None
        return self.orders.prepare(identity, spec, price_max)

    def create(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, find: Callable[[], object]
    ) -> LeaseCreated:
        """Create a machine for the node, unless it already has one, and return the machine's
        details.

        An earlier request may have created a machine even though its reply was lost.  To avoid a
        duplicate, this method then calls `find` to look for that machine, and raises ProviderError
        if the outcome is still unknown.

        Raises Throttled if the caller must try again later.
        """
        record = self.records.setdefault(identity, self.records.new(identity))
        if record.is_unconfirmed:
            reason = "an earlier order may have made a machine, which is not listed yet"
            try:
                find()
            except ProviderError as error:
                reason = str(error)
            if record.is_unconfirmed:
                raise ProviderError(reason, Disposition.AMBIGUOUS)
        if record.machine is None:
            record.spec = spec
            try:
                self.orders.submit(record, spec, self._runner.tags(identity, spec) | self.name_tag)
            finally:
                if record.machine is None and not record.is_unconfirmed:
                    del self.records[identity]
                    self._runner.forget(identity)
        assert record.machine is not None, "it is made or found"
        return LeaseCreated(self.records.lease(record.machine, record))

    def find(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Ask the provider for the node's machine, and return its details, or None if there is
        none.
        """
        listed = self.listing.fresh(identity.run_id)
        record = self.records.of(identity)
        entry = listed.find(identity, record.machine)
        if entry is not None and entry.is_over:
            return None
        if entry is not None or listed.began >= record.settled_at:
            record.is_unconfirmed = False
        if entry is None:
            if record.machine is not None and self._is_there(record, listed):
                return LeaseCreated(self.records.lease(record.machine, record))
            return None
        if not record.was_looked_up:
            record.machine = entry.id
        self.records.note(record, entry)
        return LeaseCreated(self.records.lease(entry.id, record))

    def of_run(self, run_id: RunId) -> Sequence[ListedLease]:
        """List the run's machines, each with its node and its state.

        A machine that no longer exists may have left a directory on the cluster's shared disk.  The
        first call lists such machines too, with the state `DEAD`.
        """
        # Read the directories first, so that the listing includes each of their running machines.
        directories = self.disk.first_survey(run_id) if self.disk else {}
        leases = []
        for identity, machines in self.listing.for_lease_check(run_id).machines.items():
            for machine in machines:
                record = self.records.get(identity)
                if record is None or record.machine not in {machine.id, None}:
                    record = self.records.new(identity, listed=machine)
                state = LeaseState.LIVE if machine.alive or machine.is_offline else LeaseState.DEAD
                lease = self.records.lease(machine.id, record)
                digest = machine.tags.get(DIGEST, "")
                detail = machine.waiting if machine.alive else machine.cause
                # A cloud cannot tell a stop by the machine's own timer from any other.
                if machine.can_resume and self._links.settings.finishes_jobs:
                    detail = f"{self.records.name_of(machine.id)} {KEPT_ITS_DISK}"
                leases.append(ListedLease(identity, lease, state, detail, digest))
        return leases + self.disk.leftovers(run_id, directories, leases) if self.disk else leases

    def take(self, listed: Listed, *, may_be_lifted: bool = False) -> None:
        """Act on a new list of machines from the provider.

        This updates each machine's time limit; pass `may_be_lifted` if a limit may have been
        removed.  If the list shows that one of our nodes has accidentally got a second machine,
        that duplicate is destroyed.
        """
        self.expiry.take_limits(listed, may_be_lifted=may_be_lifted)
        self._destroys = {
            key: call for key, call in self._destroys.copy().items() if not call.done()
        }
        for record in self.records.of_run(listed.run_id):
            if not record.was_looked_up:
                continue
            for extra in _others_in(listed, record):
                if extra not in self._destroys and not record.is_ending:
                    text = f"has a second machine, {extra}, which is destroyed"
                    self._links.notices.progress(f"{record.identity.node} {text}")
                    destroy = partial(self._machines.destroy, extra)
                    self._destroys[extra] = in_background("extra machine", destroy)

    # -- logins -----------------------------------------------------------------------------------

    def look_up(self, record: R, machine: str) -> EndpointLookup | None:
        """Try to log in to the machine.  There are three possible results:

        - An `EndpointLookup` with the machine's address, if the login worked.
        - An empty `EndpointLookup`, if the provider has not yet answered our query for the address.
        - None, if the machine has no address or does not respond.
        """
        record.was_looked_up = True
        try:
            node = self._node(record, machine, is_urgent=False)
        except NoAddressYet as late:
            record.waits(Wait(f"its address: {late}"))
            return EndpointLookup()
        self.orders.check_price(record)
        if node is None:
            return None
        answer = self._runner.endpoint(node, None)
        if answer is None or answer.endpoint is None:
            return None
        # The listing that gave the address may reach the record only during the login.
        can_avoid = self._machines.traits.sells or self._machines.can.create_avoiding
        if can_avoid and record.host:
            answer = replace(answer, endpoint=replace(answer.endpoint, hardware=record.host))
        if record.is_unused:  # A machine on which no command can start is given back at once.
            try:
                with suppress(Unreachable):  # The start tries it again.
                    self._links.run(node.claim())
            except AgentFailed as error:
                reason = f"{error}; set state_dir to a folder that you may write to"
                raise ProviderError(reason, Disposition.ATTEMPT_ENDING, needs_user=True) from error
        record.has_had_login = True
        self._addresses.forget(machine)
        self._last_addresses.keep(record.identity, machine, node.link)
        self.records.report_rate(record)
        return answer

    def _node(self, record: R, machine: str, *, is_urgent: bool = True) -> RemoteNode | None:
        """Return the object through which we control the node on this machine, starting to connect
        if necessary.  Return None if the machine has no address.

        A machine's address can change.  So each call looks it up again, unless we are connected or
        have started a command there.  If such a repeated lookup fails, the old address stays in
        use.  Pass `is_urgent=False` if the lookup can be left to a later call.
        """
        with record.lock:
            identity, node = record.identity, record.node
            if node and (node.session is not None or node.link.up.is_set()):
                return node
            try:
                if self._machines.traits.lists_addresses:
                    address = self.listing.address(identity, machine, is_urgent=is_urgent)
                else:
                    address = self._addresses.of(machine, is_urgent=is_urgent)
            except ProviderError:
                if node is None:
                    raise
                return node
            if node is not None and address is None and node.link.machine:
                return node
            address = address or self._last_address(record, machine)
            if address != (node and node.link.address):
                self._disconnect(record)
                if address is not None:
                    record.machine, record.was_seen = record.machine or machine, True
                    self.records.setdefault(identity, record)
                    configure = partial(self._configure, record, record.machine)
                    earlier = None if record.is_new and not record.has_stored_start else 0.0
                    node = self._runner.add(identity, record.spec, address, earlier, configure)
                    self.timers.keep(node, record, record.spec)
            return record.node

    def _configure(self, record: R, machine: str, node: RemoteNode) -> None:
        if record.is_new:
            node.timeout.is_new = True
            node.link.lasting_pause_max = LOGIN_PAUSE_MAX_S
        node.excuse = partial(self.excuse, record)
        node.on_attach.append(self.expiry.wall_times.plan)
        if self.disk is not None:
            self.disk.configure(record, machine, node)
        self.configure(record, machine, node)

    def _last_address(self, record: R, machine: str) -> Address | None:
        """Return the address that an earlier reconciler saved for this machine, if the provider now
        omits the machine or lists it as offline.
        """
        is_unknown = record.listed is None or record.listed.is_offline
        if is_unknown and not record.is_new and record.identity in self.records:
            return self._last_addresses.of(record.identity, machine)
        return None

    def _is_there(self, record: R, listed: Listed) -> bool:
        """Check whether a machine still exists although it is missing from the provider's list.

        Return True if we can connect to the machine, and normally False if we cannot.  But if the
        list is empty while other machines still answer, the list cannot be trusted.  ProviderError
        is then raised instead of returning False.
        """
        if record.machine is None or record.is_ending:
            return False
        if record.node is None and self._last_address(record, record.machine):
            self._node(record, record.machine)
        if (node := record.node) is not None:
            self._links.run(happens(node.link.tried, WITNESS_S))
        if record.answers:
            return True
        if record.was_seen and self.records.is_refuted(listed):
            cause = f"provider {self._runner.kind} lists no machine, although some answer"
            raise ProviderError(f"its machine does not answer, and {cause}")
        return False

    def _node_unless_gone(self, record: R, machine: str) -> RemoteNode | None:
        """Return the object that controls the node on this machine, or None if the machine is gone.

        Raises ProviderError if the machine has no address but may still be running.
        """
        node = self._node(record, machine)
        if node is None and record.has_ended_for_good:
            return None
        if node is None or not (node.link.machine or record.listed):
            listed = self.listing.fresh(record.identity.run_id)
            if (entry := listed.find(record.identity)) is None:
                node = record.node if self._is_there(record, listed) else None
            elif node is None:
                # Nothing runs on a machine that is just being restarted.
                is_up = entry.alive and not record.can_resume
                if is_up or record.offline_timeout():
                    raise ProviderError("its machine has no address now")
        if node is not None and self.is_being_ended(record):
            self._links.run(node.machine_has_stopped())  # Its link may have outlived that news.
        return node

    def _disconnect(self, record: R) -> None:
        if self.disk is not None:
            self.disk.before_disconnect(record)
        self._runner.disconnect(record.identity)

    # -- commands ---------------------------------------------------------------------------------

    def start(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node's command, after adjusting the machine's self-destruct timer to the
        command's time limits.
        """
        record = self.records.of(context.identity)
        if (node := self._node(record, session.lease_id)) is not None:
            self.timers.keep(node, record, record.spec and replace(record.spec, boot=session.boot))
        self._runner.start(node, record.spec, session, context)

    def stop(self, record: R, machine: str, life: int) -> LifeEnd | None:
        """Stop the node's command and return how it ended, or None if that is unknown.  `life`
        numbers the execution of the command to stop.

        The result cannot be read from a machine that is powered off, so the first call raises
        MachineOff.  Calling again powers the machine on.  That costs money, so do it only if the
        result is needed.
        """
        self._stop_if_stuck(record)
        if record not in self._resumptions:
            end = self._stop_command(record, machine, life)
            if end is not None or not record.can_resume or self.disk is not None:
                return end
            if self._resumptions.is_first_stop(record.identity):
                raise MachineOff("its machine is stopped")
        if self._resume(record, machine):
            return self._stop_command(record, machine, life)
        if record in self._resumptions:
            raise MachineOff("its machine is being started")
        return None

    def _stop_command(self, record: R, machine: str, life: int) -> LifeEnd | None:
        node = self._node_unless_gone(record, machine)
        end = self._runner.stop(node, life)
        if record.keeps_disk and node is not None and not (record.answers or record.has_died):
            raise Unreachable(f"its result cannot be read now: {node.link.trouble()}")
        if record.answers:
            self._resumptions.note_progress(record)
        return end

    def _stop_if_stuck(self, record: R) -> None:
        """Mark a machine to be powered off if fetching its results has stalled.

        Some machines are not destroyed until their results have been fetched.  Without this check,
        such a machine could run at full price forever.
        """
        is_listed = not self.listing.calls(record.identity.run_id).error
        if record.keeps_disk and self._resumptions.must_stop(record, is_listed=is_listed):
            with record.lock:
                self._disconnect(record)
            record.can_resume = record.has_died = True

    def fetch(
        self, identity: AttemptIdentity, machine: str, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """Fetch the outputs from the machine, or else from the shared disk."""
        record = self.records.of(identity)
        disk = self.disk
        fetch = partial(self._fetch_from_machine, record, machine, paths, folder)
        with self.noting_outage(identity):
            answer = disk.fetch(record, machine, paths, folder, fetch) if disk else fetch()
        if isinstance(answer, Fetching):
            self._resumptions.note_progress(record, answer.done)
        if isinstance(answer, NotFetched):
            return lost_outputs(record) or NotFetched(self.timers.explain(record, answer.reason))
        return answer

    def _fetch_from_machine(
        self, record: R, machine: str, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """Fetch the outputs in `paths` from the machine into the local `folder`, and return the
        progress or the result.

        If the machine is powered off but still has its disk, it is powered on first.
        """
        find_node = partial(self._node_unless_gone, record, machine)
        self._stop_if_stuck(record)
        if record not in self._resumptions:
            answer = self._runner.fetch(record.identity, find_node, paths, folder)
            if not (isinstance(answer, NotFetched) and record.can_resume and record.listed):
                return answer
        if self._resume(record, machine):
            return self._runner.fetch(record.identity, find_node, paths, folder)
        if record in self._resumptions:
            return Fetching(0, 0)
        return NotFetched("its machine was stopped, and is gone now")

    def _resume(self, record: R, machine: str) -> bool:
        """Ask the cloud to power on a stopped machine, and return whether we can connect to it yet.

        False may also mean that the machine no longer exists.  In that case `record` is removed
        from `self._resumptions`, which tracks the machines that we are waiting for.
        """
        identity, node = record.identity, None
        if record not in self._resumptions and record.listed is not None:
            with record.lock:  # It may get another address.
                self._disconnect(record)
                self._addresses.forget(machine)
            self._resumptions.keep(record, record.listed)
        is_paused = self._resumptions.is_paused(record)
        if record.listed is not None and record.listed.alive and not is_paused:
            with suppress(NoAddressYet):
                node = self._node(record, machine, is_urgent=False)
        if node is not None and self._links.run(happens(node.link.up, RECONNECT_S)):
            self._resumptions.end(identity)
            self._last_addresses.keep(identity, machine, node.link)
            record.can_resume = record.has_died = False
            self.records.report_rate(record)
            return True
        if (listed := self.listing.recent(identity.run_id)) is not None:
            if (entry := listed.find(identity, machine)) is not None:
                self._resumptions.keep(record, entry)
            elif self.believes(record, listed):
                self._resumptions.end(identity)
        return False

    @contextmanager
    def noting_outage(self, identity: AttemptIdentity) -> Iterator[None]:
        """Flag a ProviderError raised in the `with` block if the provider as a whole seems to be
        down.

        That is assumed if the latest request to list the machines also failed.  The error then gets
        `is_away=True`.  It propagates in either case.
        """
        try:
            yield
        except ProviderError as error:
            if self.listing.calls(identity.run_id).error:
                error.error = replace(error.error, is_away=True)
            raise

    # -- the end ----------------------------------------------------------------------------------

    def destroy_extra(self, identity: AttemptIdentity, machine: str) -> bool:
        """Destroy a duplicate machine that the node does not use.  Return whether it is gone."""
        is_gone = self._machines.destroy(machine)
        if is_gone and self.disk is not None:
            self._links.run(self.disk.remove(identity, machine, fetched=()))
        return is_gone

    def rescues(self, record: R, machine: str) -> bool:
        """Download the files of a job whose `outputs` may lack its result, before its machine goes.

        Return True while the download is running.  Call this until it returns False, and only then
        call `remove_node`.
        """
        is_known = record.spec is not None or self._runner.session(record.identity) is not None
        job = record.lifecycle
        if is_known and not job.is_job:
            return False
        # Only a fetch raises such a doubt, so no other machine is worth waiting for.
        may_be_doubted = job.requires_written or bool(job.checkpoints)
        was_reached = record.node is not None and not record.has_died
        if job.names_results and not (may_be_doubted and was_reached):
            return False
        with suppress(Exception):  # A rented machine must go, whatever happens on it.
            node = record.node if record.is_new else self._node(record, machine)
            if node is not None:
                self._links.run(happens(node.link.tried, RECONNECT_S))
                return self._runner.rescues(node)
        return False

    def take_back(self, identity: AttemptIdentity, machine: str) -> bool:
        """Clean up a machine after one task, so that the next task can use it.  Return True when
        that is done, or False if the call must be repeated.

        Raises MachineSpoiled if the machine cannot be reused.  That includes a machine powered on
        just to read a result, because it would not shut itself down at the spending limit.
        """
        record = self.records.of(identity)
        if self.rescues(record, machine):
            return False
        if record.has_died or record.was_resumed or self.is_being_ended(record):
            raise MachineSpoiled(f"{self.records.name_of(machine)} has stopped")
        try:
            node = self._node(record, machine)
        except ProviderError as error:
            raise MachineSpoiled(str(error)) from error
        self._runner.take_back(identity, node)
        if self.disk is not None:
            self.disk.after_turn(record)
        return True

    def remove_node(self, record: R, machine: str) -> bool:
        """Prepare a machine for destruction: remove the node from it, and disconnect.

        Return False if the removal failed, so that the node's command may still be running.  That
        failure is not raised, because the machine must be destroyed regardless.
        """
        identity, is_quiet = record.identity, False
        with record.lock:
            self._runner.fetches.give_up(identity)
            self._resumptions.forget(identity)
            is_unreached = record.is_new and record.node is None
            with suppress(Exception):  # A rented machine must go, whatever happens on it.
                node = None if is_unreached else self._node(record, machine)
                if node is not None:
                    self._warn_of_new_machine(node.session)
                    record.has_died |= record.is_cut_off
                    self._runner.remove(node)
                    self.timers.release(node, partial(self._has_ended_itself, record))
                is_quiet = True
            record.is_ending = True
            self._disconnect(record)  # Otherwise the machine's end would cause a link warning.
            self._addresses.forget(machine)
            self.boots.forget(identity)
            self.orders.end(record)
        return is_quiet

    def _has_ended_itself(self, record: R) -> None:
        """Stop counting a machine's running cost, because its self-destruct timer should have shut
        it down by now.  If the machine keeps its disk, the disk's price still counts.

        The full price is counted again if the provider later lists the machine as running.
        """
        if record.identity in self.records:
            disk = record.bill.stopped_price(record.listed) if record.keeps_disk else None
            self.records.report_rate(record, disk or 0.0)

    def destroy_extra_machines(self, record: R) -> None:
        """Destroy any duplicate machines that were created for this node, such as by a retried
        request.

        Duplicates that are not gone yet are remembered for the next call.  The node's cleanup
        (`finish`) is not complete until all are gone.
        """
        identity = record.identity
        # The duplicates of an attempt that this process does not run may still be adopted.
        is_ours = record.spec is not None or record.was_looked_up
        others = _others_in(self.listing.newest(identity.run_id), record) if is_ours else []
        extra = (*self._extra.get(identity, ()), *others)
        self._extra[identity] = {
            machine for machine in extra if not self._machines.destroy(machine)
        }

    def finish(self, record: R, machine: str) -> bool:
        """Clean up after a node's machine was destroyed, and return True.

        A retried request may have created extra machines for the node.  Until those are gone too,
        do nothing and return False.
        """
        if self._extra.get(record.identity):
            return False
        self._extra.pop(record.identity, None)
        self.records.pop(record.identity, None)
        self._runner.forget(record.identity)
        self._last_addresses.forget(record.identity)
        if record.bill.offer is not None and record.machine == machine:
            self.orders.market.give_back(record.bill.offer)
        if self.disk is not None:
            self.disk.clear(record, machine)
        return True

    def _warn_of_new_machine(self, session: Session | None) -> None:
        if self._machines.traits.is_free or session is None or session.end is None:
            return
        if session.end.exit_code is not None and session.asked.boot.lifecycle is None:
            self._links.notices.warn(
                f"restarts at {self._runner.kind}",
                f"provider {self._runner.kind} rents a new machine each time that a command ends; "
                'set restart_on = "same-machine" in the group to keep the machine',
            )


def _others_in(listed: Listed | None, record: LeaseRecord) -> list[str]:
    """Return the ids of duplicate machines that the provider lists for the node in `record`.

    A duplicate arises when a create request and its retry both take effect.  The machine that the
    node really uses is left out.  If that machine is not in `listed`, the result is empty.
    """
    ids = [entry.id for entry in listed.machines.get(record.identity, ())] if listed else []
    return (
        [machine for machine in ids if machine != record.machine] if record.machine in ids else []
    )
