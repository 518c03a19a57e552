"""Makes a whole `Provider` of the four methods of a `Machines`."""

import os
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from time import monotonic

from msgspec import Struct

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.machines import Address, Machine, Machines
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    LeaseState,
    ListedLease,
    Notices,
    ProviderError,
    Wait,
)
from cluster_reconciler.executors.providers.common.node_spec import join_after_of, node_spec
from cluster_reconciler.executors.providers.common.outputs import Fetches, LostFiles
from cluster_reconciler.executors.providers.common.ownership import DIGEST, OWNER, Ownership
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.executors.providers.remote.archive import Archives
from cluster_reconciler.executors.providers.remote.checked_machines import (
    CheckedMachines,
    NoAddressYet,
)
from cluster_reconciler.executors.providers.remote.download import Download
from cluster_reconciler.executors.providers.remote.link import Link, Settings, happens
from cluster_reconciler.executors.providers.remote.links import Links
from cluster_reconciler.executors.providers.remote.node import RECONNECT_S, Earlier, Node, Session
from cluster_reconciler.executors.providers.run_lock import RunLock
from cluster_reconciler.messages import (
    DEFAULT_STOP_TIME,
    AttemptIdentity,
    BootstrapSessionId,
    BootstrapSessionSpec,
    DestroyHandle,
    Disposition,
    EndpointLookup,
    FetchAnswer,
    Fetched,
    HostEndpoint,
    LeaseAbsent,
    LeaseCreated,
    LeaseFacts,
    LifeEnd,
    LogicalNodeSpec,
    NotFetched,
    ProviderKind,
    RunId,
    SwactorId,
)

LOST_AFTER = timedelta(minutes=2)


class _Order(Struct):
    """A machine that this object has asked for."""

    spec: LogicalNodeSpec
    machine: str | None = None
    """None: the answer was lost."""
    hidden_until: float = 0.0
    """Until then the service may deny that it exists."""


class MachinesProvider:
    """See `executors.provider.Provider`.  Safe for threads: calls for one attempt never overlap."""

    _slots: int | None = None
    """How many nodes share a host.  None: a node has its machine alone, and ends with it."""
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
    ) -> None:
        """Make a provider.  Durations are timedeltas or seconds.

        `kind` is its name in shapes; None: that of `machines`, or "machines".  `secrets` are
        masked in what the program of a `CommandAddress` prints.  For the others see docs/ssh.md.
        Raises ValueError or ProviderError.
        """
        self._machines = CheckedMachines(machines)
        self.kind = ProviderKind(kind or str(getattr(machines, "kind", "machines")))
        self.settle_time = self._machines.settle_time
        self.unattended = duration("unattended", unattended)
        self._settings = Settings(
            python,
            _full(ssh_config) if ssh_config else None,
            os.fspath(state_dir) if state_dir else None,
            duration("lost_after", lost_after, above=timedelta(0)).total_seconds(),
            self.unattended.total_seconds(),
            tuple(secrets),
        )
        self._copy, self._run_name = _full(copy) if copy else "", run_name
        self._ownership = Ownership(self.kind)
        self._links = Links(self._settings, are_booted=self._slots is not None)
        self._archives = Archives()
        self._fetches, self._lost_files = Fetches(), LostFiles()
        self._orders: dict[AttemptIdentity, _Order] = {}
        self._expected: dict[AttemptIdentity, LogicalNodeSpec | None] = {}
        self._nodes: dict[AttemptIdentity, Node] = {}

    # -- leases -----------------------------------------------------------------------------------

    def expect(
        self,
        identity: AttemptIdentity,
        spec: LogicalNodeSpec | None,
        lease_id: str | None,  # noqa: ARG002 - a service also lists machines that are silent
    ) -> None:
        """See `KeepsNodes`."""
        self._expected[identity] = spec

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """See `Provider`."""
        join_after_of(spec.shape.options)
        if (folder := spec.shape.options.get("copy", self._copy)) and not os.path.isdir(
            _full(folder)
        ):
            raise ProviderError(f"{folder} is no folder; check `copy`")
        order = self._orders.setdefault(identity, _Order(spec))
        if order.machine is None:
            name = self._ownership.name(identity)
            order.machine = self._machines.create(name, self._tags(identity), spec.shape)
            order.hidden_until = monotonic() + self.settle_time.total_seconds()
        return LeaseCreated(self._lease(order.machine))

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """See `Provider`."""
        found = self._find(identity)
        return None if found is None else LeaseCreated(self._lease(found.id))

    def lookup_endpoint(
        self, identity: AttemptIdentity, lease: LeaseFacts
    ) -> EndpointLookup | LeaseAbsent:
        """A machine has an endpoint when it answers.  That counts more than any listing."""
        try:
            node = self._node(identity, lease.lease_id)
        except NoAddressYet as late:
            self._links.notices.waits(identity, Wait(f"its address: {late}"))
            return EndpointLookup()
        if node is not None:
            link = node.link
            self._links.run(happens(link.tried, RECONNECT_S))
            if link.up.is_set():
                node.waits(None)
                return EndpointLookup(HostEndpoint(link.peer_host, link.name))
        if (found := self._find(identity)) is None:
            return LeaseAbsent()
        if not found.alive:
            raise ProviderError("its machine has stopped", Disposition.ATTEMPT_ENDING)
        if node is not None and node.session is None:
            self._show_no_login(node, is_new=identity in self._orders)
        return EndpointLookup()

    def _show_no_login(self, node: Node, *, is_new: bool) -> None:
        """Raises ProviderError if waiting does not help."""
        link = node.link
        if self._slots is None:
            if link.fault is not None and link.fault.lasts:
                raise ProviderError(link.trouble())
            what = f"a login to {link.trouble().partition(';')[0]}"
            node.waits(Wait(what, unreachable=not is_new))
        elif is_new:  # Another host may be free.
            raise ProviderError(link.trouble(), Disposition.ATTEMPT_ENDING)
        else:
            self._links.run(node.show_silence())

    def destroy_lease(self, identity: AttemptIdentity, handle: DestroyHandle) -> bool:
        """Stop the node, then destroy its machine."""
        self._fetches.cancel(identity)
        try:
            if (node := self._node(identity, handle.lease_id)) is not None:
                self._lost_files.warn(identity, self._links.run(node.remove()))
        except Exception:
            if self._slots is not None:  # A rented machine must go, whatever happens on it.
                raise
        self._forget(identity)  # First, because the end of its machine is no fault to warn of.
        order = self._orders.get(identity)
        # "No such machine" proves nothing about one that has never been seen.
        is_hidden = (
            order is not None and monotonic() < order.hidden_until and not self._is_listed(identity)
        )
        if not self._machines.destroy(handle.lease_id) or is_hidden:
            return False
        self._orders.pop(identity, None)
        self._expected.pop(identity, None)
        return True

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """See `Provider`."""
        listed = []
        for machine in self._machines.list(self._ownership.tags_of_run(run_id)):
            if (identity := self._ownership.identity(machine.tags)) is None:
                continue
            if not machine.alive and (node := self._nodes.get(identity)) is not None:
                self._links.run(node.machine_has_stopped())
            state = LeaseState.LIVE if machine.alive else LeaseState.DEAD
            lease, digest = self._lease(machine.id), machine.tags.get(DIGEST, "")
            listed.append(ListedLease(identity, lease, state, digest=digest))
        return listed

    def _lease(self, machine: str) -> LeaseFacts:
        return LeaseFacts(self.kind, machine)

    def _spec(self, identity: AttemptIdentity) -> LogicalNodeSpec | None:
        order = self._orders.get(identity)
        return order.spec if order else self._expected.get(identity)

    def _tags(self, identity: AttemptIdentity) -> dict[str, str]:
        spec = self._spec(identity)
        return self._ownership.tags(identity) | ({DIGEST: digest_of(spec)} if spec else {})

    def _find(self, identity: AttemptIdentity) -> Machine | None:
        """If there are two, the regular listing names the other one."""
        found = self._machines.list(self._ownership.tags(identity))
        if found:
            self._seen(identity)
        return max(found, key=lambda machine: machine.alive, default=None)

    def _is_listed(self, identity: AttemptIdentity) -> bool:
        try:
            return self._find(identity) is not None
        except Exception:  # noqa: BLE001 - a broken listing must not keep a machine
            return False

    def _seen(self, identity: AttemptIdentity) -> None:
        if identity in self._orders:
            self._orders[identity].hidden_until = 0.0

    def _node(self, identity: AttemptIdentity, machine: str) -> Node | None:
        """None if the machine has no address.  Until the start, the address may change."""
        node = self._nodes.get(identity)
        if node is not None and node.session is not None:
            return node
        ask = self._machines.address_soon if self._slots is None else self._machines.address
        try:
            address = ask(machine)
        except NoAddressYet:
            if node is None:
                raise
            return node
        if node is None or node.link.address != address:
            self._forget(identity)
            if address is not None:
                self._seen(identity)
                self._nodes[identity] = self._links.run(self._new_node(identity, address))
        return self._nodes.get(identity)

    async def _new_node(self, identity: AttemptIdentity, address: Address) -> Node:
        stop_time = spec.boot.stop_time if (spec := self._spec(identity)) else DEFAULT_STOP_TIME
        earlier = Earlier(stop_time.total_seconds(), self._earlier_orphan_after)
        return Node(
            self._links, self._links.take(address), identity, name=self._ownership.name(identity),
            tags=self._tags(identity), slots=self._slots, archives=self._archives,
            earlier=None if identity in self._orders else earlier,
        )  # fmt: skip

    def _forget(self, identity: AttemptIdentity) -> None:
        if (node := self._nodes.pop(identity, None)) is not None:
            self._fetches.cancel(identity)  # It waits for the link to the old address.
            self._links.run(node.forget())
        else:
            self._links.notices.waits(identity, None)

    # -- sessions ---------------------------------------------------------------------------------

    def start_bootstrap(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node, or attach to it if an earlier process has started it."""
        node = self._node(context.identity, session.lease_id)
        if node is None:
            raise ProviderError("its machine has no address any more")
        options = known.shape.options if (known := self._spec(context.identity)) else {}
        join_after = join_after_of(options)
        spec = node_spec(session, context, run_name=self._run_name, join_after=join_after)
        folder = (session.life and session.life.copy) or options.get("copy", self._copy)
        copy = _full(folder) if folder else ""
        _warn_of_loopback(session, node.link)
        started = Session(context, node.link.name, session, spec, copy)
        self._links.run(node.start(started))

    def find_bootstrap(self, identity: AttemptIdentity) -> BootstrapSessionId | None:
        """Only sessions of this object are found.  `start_bootstrap` attaches to the others."""
        if (session := self._session(identity)) is None:
            return None
        session.repeat()
        return session.context.session_id

    def accept_convergence(
        self, identity: AttemptIdentity, session_id: BootstrapSessionId, swactor_id: SwactorId
    ) -> None:
        """Does nothing, because the session tells when the node ends."""

    def cancel_bootstrap(self, identity: AttemptIdentity, session_id: BootstrapSessionId) -> None:
        """See `Provider`."""
        session = self._session(identity)
        if session is not None and session.context.session_id == session_id:
            self._links.run(self._nodes[identity].cancel())

    def _session(self, identity: AttemptIdentity) -> Session | None:
        return node.session if (node := self._nodes.get(identity)) else None

    # -- lives and outputs ------------------------------------------------------------------------

    def stop_command(
        self, identity: AttemptIdentity, lease: LeaseFacts, life: int
    ) -> LifeEnd | None:
        """See `RunsLives`.  While the machine is silent, this raises until its keeper has certainly
        stopped the command."""
        node = self._node_unless_gone(identity, lease)
        return None if node is None else self._links.run(node.stop_command(life))

    def fetch_outputs(
        self, identity: AttemptIdentity, lease: LeaseFacts, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """See `FetchesOutputs`.  After a break the fetch goes on where it was."""
        node = self._node_unless_gone(identity, lease)
        refusal = node and self._links.run(node.reach_outputs())
        if node is None or refusal is not None:
            self._fetches.cancel(identity)
            return refusal or NotFetched("its machine is gone")
        answer = self._fetches.poll(
            identity, folder, lambda transfer: Download(node.link, node.name, paths, transfer).run()
        )
        if isinstance(answer, Fetched):
            self._links.run(node.note_fetched(paths))
        return answer

    def _node_unless_gone(self, identity: AttemptIdentity, lease: LeaseFacts) -> Node | None:
        """A machine that has no address may still run.  Raises ProviderError then."""
        node = self._node(identity, lease.lease_id)
        if node is None and (found := self._find(identity)) is not None and found.alive:
            raise ProviderError("its machine has no address now")
        return node

    # -- the rest ---------------------------------------------------------------------------------

    def describe_node(self, identity: AttemptIdentity) -> dict[str, str]:
        """Its machine, its folder there, and the fingerprint of its code."""
        if (node := self._nodes.get(identity)) is None or not node.link.machine:
            return {}
        link = node.link
        folder = f"{link.machine['root']}/{node.name}"
        code = {"code": node.code} if node.code else {}
        return {"host": link.name, "address": link.peer_host, "directory": folder, **code}

    def list_runs(self) -> Sequence[RunId]:
        """See `ListsRuns`."""
        machines = self._machines.list({OWNER: self._ownership.owner})
        return self._ownership.runs(machine.tags for machine in machines)

    def lock_run(self, run_id: RunId) -> RunLock:
        """See `Ownership.lock_run`."""
        return self._ownership.lock_run(run_id)

    def send_notices_to(self, notices: Notices) -> None:
        """See `GivesNotices`."""
        self._links.run(self._links.send_notices_to(notices))

    def close(self) -> None:
        """The machines stay.  Their nodes go on for `unattended`."""
        self._fetches.close()
        self._links.close()
        self._machines.close()


def _warn_of_loopback(session: BootstrapSessionSpec, link: Link) -> None:
    loopback = ("127.", "::1")
    for named, host in session.addresses:
        if host.startswith(loopback) and not link.peer_host.startswith(loopback):
            advice = "name its machine by an address of the network"
            logger.warning("{} cannot reach {} = {}; {}", link.name, named, host, advice)


def _full(path: Path | str) -> str:
    return os.path.abspath(os.path.expanduser(path))
