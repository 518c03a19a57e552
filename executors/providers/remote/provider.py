"""Makes a whole `Provider` of the four methods of a `Machines`."""

import os
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.machines import Address, Machines, SshAddress, traits_of
from cluster_reconciler.executors.provider import (
    LeaseState,
    ListedLease,
    Notices,
    ProviderError,
    Wait,
)
from cluster_reconciler.executors.providers.common.node_spec import join_after_of
from cluster_reconciler.executors.providers.common.outputs import LostFiles
from cluster_reconciler.executors.providers.common.ownership import (
    DIGEST,
    NODE,
    OWNER,
    RUN,
    Ownership,
    name_tag,
)
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.remote.addresses import Addresses, NoAddressYet
from cluster_reconciler.executors.providers.remote.archive import Archives
from cluster_reconciler.executors.providers.remote.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.commands import Commands, full_path
from cluster_reconciler.executors.providers.remote.diagnosis import findings_of
from cluster_reconciler.executors.providers.remote.last_addresses import LastAddresses
from cluster_reconciler.executors.providers.remote.link import Settings, happens
from cluster_reconciler.executors.providers.remote.links import Links
from cluster_reconciler.executors.providers.remote.listing import Listed
from cluster_reconciler.executors.providers.remote.logins import wait_for_login
from cluster_reconciler.executors.providers.remote.lookout import Lookout, why_stopped
from cluster_reconciler.executors.providers.remote.node import RECONNECT_S, Earlier, Node, Session
from cluster_reconciler.executors.providers.remote.orders import Orders
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.executors.providers.remote.rental import Rental
from cluster_reconciler.executors.providers.remote.resumption import Resumptions
from cluster_reconciler.executors.providers.remote.timers import Timers
from cluster_reconciler.executors.providers.run_lock import RunLock
from cluster_reconciler.executors.renting import Finding, Namesake, Offer, Prices, Spending
from cluster_reconciler.messages import (
    DEFAULT_STOP_TIME,
    AttemptIdentity,
    ClusterShape,
    CreateDeferred,
    DesiredNodeShape,
    DestroyHandle,
    Disposition,
    EndpointLookup,
    FetchAnswer,
    Fetching,
    HostEndpoint,
    LeaseAbsent,
    LeaseCreated,
    LeaseFacts,
    LogicalNodeSpec,
    NotFetched,
    ProviderKind,
    RunId,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.addresses import group_of

LOST_AFTER = timedelta(minutes=2)
CONNECT_S = 5.0
WITNESS_S = 15.0
"""How long the first login to a machine that no listing has is waited for."""
LOGIN_PAUSE_MAX_S = 10.0
"""Between two refused logins to a machine that boots."""


class MachinesProvider(Commands):
    """See `executors.provider.Provider`.  Safe for threads: calls for one attempt never overlap."""

    _earlier_orphan_after = 0.0

    def __init__(
        self,
        machines: Machines,
        *,
        kind: str | None = None,
        copy: Path | str | None = None,
        python: str = "python3",
        ssh_config: Path | str | None = None,
        state_dir: str | None = None,
        lost_after: timedelta | float = LOST_AFTER,
        unattended: timedelta | float = 0,
        run_name: str = "",
        secrets: Sequence[str] = (),
        owner: str = "",
    ) -> None:
        """Make a provider.  Durations are timedeltas or seconds.

        `kind` is its name in shapes; None: that of `machines`, or "machines".  `secrets` are
        masked in what the program of a `CommandAddress` prints.  `owner` marks the machines in
        place of the state directory.  For the others see docs/ssh.md.
        Raises ValueError or ProviderError.
        """
        self._machines = CheckedMachines(machines)
        self.kind = ProviderKind(kind or str(getattr(machines, "kind", "machines")))
        self.settle_time = self._machines.settle_time
        self.unattended = duration("unattended", unattended)
        self._settings = Settings(
            python,
            full_path(ssh_config) if ssh_config else None,
            os.fspath(state_dir) if state_dir else None,
            duration("lost_after", lost_after, above=timedelta(0)).total_seconds(),
            self.unattended.total_seconds(),
            tuple(secrets),
        )
        self._ownership = Ownership(self.kind, owner)
        traits = self._machines.traits
        links = Links(self._settings, are_booted=self._slots is not None)
        timers = Timers(links, self._settings, traits)
        super().__init__(links, timers, full_path(copy) if copy else "", run_name)
        # A plug-in without traits may have been written for five tags, and a limit on their length.
        self._name_tag = name_tag(run_name) if traits_of(machines) and self._slots is None else {}
        keys = self._machines.account_keys if self._machines.has("account_keys") else None
        self._archives, self._lost_files = Archives(keys), LostFiles()
        self._resumptions = Resumptions(self._machines, self._links)
        self.machine_prices: Prices = (
            "free" if traits.is_free else "known" if traits.sells else "unknown"
        )
        self._orders = Orders(self._machines, self._links, self._timers)
        self._addresses = Addresses(self._machines)
        self._last_addresses = LastAddresses(self._ownership)
        known = self._rentals, self._nodes
        self._lookout = Lookout(
            self.kind, self._machines, self._ownership, links, known, self._settings.lost_after
        )
        self._listing = self._lookout.listing
        if self._slots is None:
            self._links.broke = self._lookout.wake

    # -- renting ----------------------------------------------------------------------------------

    def prepare_lease(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, price_max: float
    ) -> CreateDeferred | None:
        """See `Rents`."""
        self._check(spec)
        if (rental := self._rentals.get(identity)) is not None and rental.machine is not None:
            return None
        return self._orders.prepare(identity, spec, price_max)

    def _check(self, spec: LogicalNodeSpec) -> None:
        join_after_of(spec.shape.options)
        folder = spec.shape.options.get("copy", self._copy)
        if folder and not os.path.isdir(full_path(folder)):
            raise ProviderError(f"{folder} is no folder; check `copy`")

    def list_offers(self, shape: DesiredNodeShape) -> Sequence[Offer]:
        """See `Rents`."""
        if not self._machines.traits.sells:
            return []
        return self._orders.market.ranked(self._machines.offers(shape), shape, needs_price=False)

    def credit(self) -> float | None:
        """See `Prepaid`."""
        return self._machines.credit()

    def ends_after(self, spec: LogicalNodeSpec) -> timedelta | None:
        """See `Rents`."""
        return self._timers.ends_after(spec)

    def watch_spending(self, spending: Spending) -> None:
        """See `Rents`."""
        self._timers.spending = self._lookout.spending = spending
        for identity, rental in self._rentals.copy().items():
            rental.rate = None
            self._lookout.tell_rate(identity, rental)

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """See `Diagnoses`."""
        return findings_of(self._machines, groups, {OWNER: self._ownership.owner})

    # -- leases -----------------------------------------------------------------------------------

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """See `KeepsNodes`."""
        self._rentals[identity] = rental = Rental(spec, lease_id)
        listed = self._listing.newest(identity.run_id)
        if listed is not None and (found := listed.find(identity, lease_id)) is not None:
            self._lookout.note(identity, rental, found)
        if lease_id is not None and self._machines.traits.self_destruct:
            in_background("connect", partial(self._connect, identity, rental, lease_id))

    def _connect(self, identity: AttemptIdentity, rental: Rental, machine: str) -> None:
        """Its deadline is renewed over its link, also if the decider has nothing to ask of it."""
        while True:
            with rental.lock, suppress(ProviderError):
                if rental.is_ending or rental.has_died or rental.has_had_login:
                    return
                node = self._node(identity, machine, is_urgent=False)
                if node is not None and node.link.machine:
                    return
            if self._machines.closed.wait(CONNECT_S):
                return

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """See `Provider`.  After `prepare_lease` it raises Throttled if another turn is needed."""
        self._check(spec)
        rental = self._rentals.setdefault(identity, Rental())
        if rental.is_in_doubt:
            self._settle(identity, rental)
        if rental.machine is None:
            rental.spec = spec
            name, tags = self._ownership.name(identity), self._tags(identity) | self._name_tag
            try:
                self._orders.place(identity, rental, name, tags)
            finally:
                if rental.machine is None and not rental.is_in_doubt:
                    del self._rentals[identity]
            self._lookout.rented()
        assert rental.machine is not None, "it is made or found"
        return LeaseCreated(self._lease(rental.machine, rental))

    def _settle(self, identity: AttemptIdentity, rental: Rental) -> None:
        """An order whose answer was lost is repeated only when it has certainly made nothing."""
        reason = "an earlier order may have made a machine, which is not listed yet"
        try:
            self.find_lease(identity)
        except ProviderError as error:
            reason = str(error)
        if rental.is_in_doubt:
            raise ProviderError(reason, Disposition.AMBIGUOUS)

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """See `Provider`."""
        listed, rental = self._fresh(identity.run_id), self._rentals.get(identity) or Rental()
        found = listed.find(identity, rental.machine)
        if found is not None or listed.began >= rental.settled_at:
            rental.is_in_doubt = False
        if found is None:
            if rental.machine is not None and self._is_there(identity, rental, listed):
                return LeaseCreated(self._lease(rental.machine, rental))
            return None
        if not rental.was_looked_up:
            rental.machine = found.id
        self._lookout.note(identity, rental, found)
        return LeaseCreated(self._lease(found.id, rental))

    def _is_there(self, identity: AttemptIdentity, rental: Rental, listed: Listed) -> bool:
        """Whether a machine that the listing lacks answers.  Raises ProviderError if it does not,
        but the listing is certainly wrong."""
        if self._slots is not None or rental.machine is None or rental.is_ending:
            return False
        node = self._nodes.get(identity)
        if node is None and self._last_address(identity, rental, rental.machine):
            node = self._node(identity, rental.machine)
        if node is not None:
            self._links.run(happens(node.link.tried, WITNESS_S))
            if node.link.up.is_set():
                return True
        if rental.was_seen and self._lookout.is_refuted(listed):
            cause = f"provider {self.kind} lists no machine, although some answer"
            raise ProviderError(f"its machine does not answer, and {cause}")
        return False

    def _last_address(
        self, identity: AttemptIdentity, rental: Rental, machine: str
    ) -> Address | None:
        """For a machine of an earlier process of which the service knows nothing now."""
        is_unknown = rental.listed is None or rental.listed.is_offline
        is_inherited = self._slots is None and not rental.is_new and identity in self._rentals
        return self._last_addresses.of(identity, machine) if is_inherited and is_unknown else None

    def lookup_endpoint(
        self, identity: AttemptIdentity, lease: LeaseFacts
    ) -> EndpointLookup | LeaseAbsent:
        """A machine has an endpoint when it answers.  That counts more than any listing."""
        rental = self._rentals.get(identity) or Rental(machine=lease.lease_id)
        is_first, rental.was_looked_up = not rental.was_looked_up, True
        try:
            node = self._node(identity, lease.lease_id, is_urgent=False)
        except NoAddressYet as late:
            self._links.notices.waits(identity, Wait(f"its address: {late}"))
            return EndpointLookup()
        if node is not None:
            link = node.link
            self._links.run(happens(link.tried, RECONNECT_S))
            if link.up.is_set():
                node.waits(None)
                self._rentals.setdefault(identity, rental).has_had_login = True
                self._addresses.forget(lease.lease_id)
                if self._slots is None:
                    self._last_addresses.keep(identity, lease.lease_id, link)
                self._lookout.tell_rate(identity, rental)
                ports = link.address.ports if isinstance(link.address, SshAddress) else ()
                return EndpointLookup(HostEndpoint(link.peer_host, link.name, peer_ports=ports))
        return self._without_login(identity, rental, node, is_first=is_first)

    def _without_login(
        self, identity: AttemptIdentity, rental: Rental, node: Node | None, *, is_first: bool
    ) -> EndpointLookup | LeaseAbsent:
        """Raises ProviderError if waiting does not help."""
        listed, waits = self._listing.recent(identity.run_id), self._links.notices.waits
        if listed is None:
            waits(identity, Wait(f"an answer of {self._machines.name}.list"))
            return EndpointLookup()
        found = listed.find(identity, rental.machine)
        if found is None and rental.is_due(listed.began):
            # The first answer about an inherited lease only starts the executor's settle time.
            is_harmless = is_first and not rental.is_new and bool(self.settle_time)
            is_trusted = identity not in self._rentals or is_harmless
            if is_trusted or self._lookout.believes(identity, listed):
                listed = self._fresh(identity.run_id)
                found = listed.find(identity, rental.machine)
            if found is None and (is_trusted or self._lookout.believes(identity, listed)):
                return LeaseAbsent()
            if found is None:
                waits(identity, Wait("a listing that has any machine", unreachable=True))
                return LeaseAbsent(conclusive=False)
        if found is not None and not found.alive:
            if found.is_offline and (seconds := self._lookout.patience(identity, rental)):
                what = f"an answer of its machine, although {found.cause or 'it is offline'}"
                waits(identity, Wait(what, seconds, unreachable=True))
                return EndpointLookup(is_queued=True)
            if found.is_offline and node is not None and node.link.up.is_set():
                return EndpointLookup()  # It has answered during the listing.
            self._lookout.give_up(identity, rental, why_stopped(found))
            raise ProviderError(why_stopped(found), Disposition.ATTEMPT_ENDING)
        if node is None or node.session is None:
            wait = wait_for_login(node.link, rental) if node else None
            if found is not None and found.waiting:
                wait = Wait(f"its machine: {found.waiting}", found.waits_at_most)
            waits(identity, wait)
        return EndpointLookup(is_queued=found is not None and found.is_queued)

    def fetch_outputs(
        self, identity: AttemptIdentity, lease: LeaseFacts, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """See `Commands`.  A machine that was stopped with its disk is first started again."""
        rental = self._rentals.get(identity) or Rental()
        if identity not in self._resumptions:
            answer = super().fetch_outputs(identity, lease, paths, folder)
            if not (isinstance(answer, NotFetched) and rental.can_resume and rental.listed):
                return answer
            with rental.lock:  # It may get another address.
                self._forget(identity)
                self._addresses.forget(lease.lease_id)
            self._resumptions.keep(identity, rental, rental.listed)
        node = None
        if rental.listed is not None and rental.listed.alive:
            with suppress(NoAddressYet):
                node = self._node(identity, lease.lease_id, is_urgent=False)
        if node is not None and self._links.run(happens(node.link.up, RECONNECT_S)):
            self._resumptions.end(identity)
            self._last_addresses.keep(identity, lease.lease_id, node.link)
            rental.can_resume = rental.has_died = False
            self._lookout.tell_rate(identity, rental)
            return super().fetch_outputs(identity, lease, paths, folder)
        if (listed := self._listing.recent(identity.run_id)) is not None:
            found = listed.find(identity, lease.lease_id)
            if found is not None:
                self._resumptions.keep(identity, rental, found)
            elif self._lookout.believes(identity, listed):
                self._resumptions.end(identity)
                return NotFetched("its machine was stopped, and is gone now")
        return Fetching(0, 0)

    def destroy_lease(self, identity: AttemptIdentity, handle: DestroyHandle) -> bool:
        """Stop the node, then destroy its machine."""
        machine, rental = handle.lease_id, self._rentals.setdefault(identity, Rental())
        if self._slots is None and rental.machine not in {machine, None}:
            return self._machines.destroy(machine)  # A second one: the node runs on the other.
        if not rental.is_ending:
            with rental.lock:
                self._release(identity, rental, machine)
        # "No such machine" proves nothing about one that has never been seen.
        if not rental.was_seen and monotonic() < rental.settled_at:
            self._listing.refresh(identity.run_id)
        is_hidden = not rental.was_seen and monotonic() < rental.settled_at
        listed = self._listing.newest(identity.run_id)
        is_ours = rental.spec is not None or rental.was_looked_up  # Else its twin may be adopted.
        twins = self._lookout.twins(identity, rental, listed) if is_ours else []
        rental.twins = {one for one in (*rental.twins, *twins) if not self._machines.destroy(one)}
        is_gone = self._machines.destroy(machine)
        self._listing.forget(identity)
        if not is_gone or is_hidden or rental.twins:
            return False
        self._rentals.pop(identity, None)
        self._last_addresses.forget(identity)
        if rental.offer is not None and rental.machine == machine:
            self._orders.market.give_back(rental.offer)
        return True

    def _release(self, identity: AttemptIdentity, rental: Rental, machine: str) -> None:
        self._fetches.cancel(identity)
        self._resumptions.end(identity)
        is_unused = self._slots is None and rental.is_new and identity not in self._nodes
        try:
            if not is_unused and (node := self._node(identity, machine)) is not None:
                self._warn_of_new_machine(node.session)
                rental.has_died |= bool(node.link.machine) and not node.link.up.is_set()
                lost = self._links.run(node.remove())
                self._lost_files.warn(identity, [one for one in lost if one not in rental.rescued])
        except Exception:
            if self._slots is not None:  # A rented machine must go, whatever happens on it.
                raise
        rental.is_ending = True
        self._forget(identity)  # First, because the end of its machine is no fault to warn of.
        self._addresses.forget(machine)
        self._orders.end(rental)

    def _warn_of_new_machine(self, session: Session | None) -> None:
        if self.machine_prices == "free" or session is None or session.end is None:
            return
        lifecycle = session.asked.boot.lifecycle
        if session.end.exit_code is not None and lifecycle is None:
            self._links.notices.warn(
                f"restarts at {self.kind}",
                f"provider {self.kind} rents a new machine each time that a command ends; "
                'set restart_on = "same-machine" in the group to keep the machine',
            )

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """See `Provider`."""
        listed = []
        for identity, machines in self._fresh(run_id, is_patient=True).machines.items():
            for machine in machines:
                rental = self._rentals.get(identity)
                if rental is None or rental.machine not in {machine.id, None}:
                    rental = Rental(listed=machine)
                state = LeaseState.LIVE if machine.alive or machine.is_offline else LeaseState.DEAD
                lease, digest = self._lease(machine.id, rental), machine.tags.get(DIGEST, "")
                detail = machine.waiting if machine.alive else machine.cause
                listed.append(ListedLease(identity, lease, state, detail, digest))
        return listed

    def _lease(self, machine: str, rental: Rental) -> LeaseFacts:
        metadata = {} if self.machine_prices == "free" else rental.metadata()
        return LeaseFacts(self.kind, machine, provider_metadata=metadata)

    def _tags(self, identity: AttemptIdentity) -> dict[str, str]:
        spec = self._spec(identity)
        return self._ownership.tags(identity) | ({DIGEST: digest_of(spec)} if spec else {})

    def _fresh(self, run_id: RunId, *, is_patient: bool = False) -> Listed:
        """A listing that began after this call.  `is_patient`: no destroy waits for the caller."""
        return self._listing.ask(run_id).result() if is_patient else self._listing.fresh(run_id)

    def _address(
        self, identity: AttemptIdentity, machine: str, *, is_urgent: bool
    ) -> Address | None:
        if not self._machines.traits.lists_addresses:
            return self._addresses.of(machine, is_urgent=is_urgent)
        listed = self._listing.recent(identity.run_id)
        if listed is None:
            raise NoAddressYet(f"{self._machines.name}.list has not returned yet")
        found = listed.find(identity, machine)
        if found is None or found.id != machine or not (found.alive or found.is_offline):
            return None
        return self._machines.checked_address("list", found.address)

    def _node(
        self, identity: AttemptIdentity, machine: str, *, is_urgent: bool = True
    ) -> Node | None:
        """None if the machine has no address.  Until the start, the address may change.  Once a
        rented machine has answered, only another address counts, and no error."""
        rental, is_rented = self._rentals.get(identity) or Rental(), self._slots is None
        with rental.lock:
            node = self._nodes.get(identity)
            if node and (node.session is not None or (is_rented and node.link.up.is_set())):
                return node
            try:
                address = self._address(identity, machine, is_urgent=is_urgent)
            except ProviderError:
                if node is None or not is_rented:
                    raise
                return node
            if node is not None and address is None and is_rented and node.link.machine:
                return node
            address = address or self._last_address(identity, rental, machine)
            if node is None or node.link.address != address:
                self._forget(identity)
                if address is not None:
                    rental.machine, rental.was_seen = rental.machine or machine, True
                    self._rentals.setdefault(identity, rental)
                    node = self._links.run(self._new_node(identity, rental, address))
                    self._nodes[identity] = node
                    self._timers.keep(node, rental.spec)
            return self._nodes.get(identity)

    async def _new_node(self, identity: AttemptIdentity, rental: Rental, address: Address) -> Node:
        stop_time = rental.spec.boot.stop_time if rental.spec else DEFAULT_STOP_TIME
        earlier = Earlier(stop_time.total_seconds(), self._earlier_orphan_after)
        link = self._links.take(address)
        if self._slots is None and rental.is_new:
            link.lasting_pause_max = LOGIN_PAUSE_MAX_S
        return Node(
            self._links, link, identity, name=self._ownership.name(identity),
            tags=self._tags(identity), slots=self._slots, archives=self._archives,
            earlier=None if rental.is_new else earlier,
        )  # fmt: skip

    def _node_unless_gone(self, identity: AttemptIdentity, lease: LeaseFacts) -> Node | None:
        """A machine that has no address may still run.  Raises ProviderError then."""
        node = self._node(identity, lease.lease_id)
        rental = self._rentals.get(identity) or Rental()
        if node is not None and (self._slots is not None or node.link.machine or rental.listed):
            return node
        listed = self._fresh(identity.run_id)
        if (found := listed.find(identity)) is None:
            return self._nodes.get(identity) if self._is_there(identity, rental, listed) else None
        if node is None:
            # Nothing runs on one that is just being started again.
            is_up = found.alive and not rental.can_resume
            if is_up or self._lookout.patience(identity, rental):
                raise ProviderError("its machine has no address now")
        return node

    # -- the rest ---------------------------------------------------------------------------------

    def list_runs(self) -> Sequence[RunId]:
        """See `ListsRuns`."""
        machines = self._machines.list({OWNER: self._ownership.owner})
        return self._ownership.runs(machine.tags for machine in machines)

    def list_namesakes(self, shape: ClusterShape) -> Sequence[Namesake]:
        """See `FindsNamesakes`.  Without the name's tag, the names of the groups must do."""
        groups = {group.group_id for group in shape.groups if group.provider == self.kind}
        if self._slots is not None or self.machine_prices == "free" or not groups:
            return []
        wanted, found = self._name_tag if self._run_name else {RUN: str(shape.run_id)}, []
        for one in self._machines.list(wanted):
            node, run = one.tags.get(NODE, ""), one.tags.get(RUN, "")
            is_foreign = one.tags.get(OWNER) not in {None, self._ownership.owner}
            if is_foreign and run.isdecimal() and (self._name_tag or group_of(node) in groups):
                found.append(Namesake(one.id, node, int(run), one.alive))
        return found

    def destroy_namesake(self, machine: str) -> bool:
        """See `FindsNamesakes`."""
        return self._machines.destroy(machine)

    def lock_run(self, run_id: RunId) -> RunLock:
        """See `Ownership.lock_run`."""
        return self._ownership.lock_run(run_id)

    def send_notices_to(self, notices: Notices) -> None:
        """See `GivesNotices`."""
        self._links.run(self._links.send_notices_to(notices))

    def close(self) -> None:
        """The machines stay.  Their nodes go on for `unattended`."""
        self._machines.closed.set()
        self._fetches.close()
        self._links.close()
        self._machines.close()
