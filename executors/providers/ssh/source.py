"""The machine source for SSH hosts.  The machine of an attempt is one slot on one host."""

import asyncio
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec
from msgspec import Struct

from cluster_reconciler.executors.fleet import Cordon, Demand, SshHost
from cluster_reconciler.executors.node.keeper.logs import replace_file
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    LeaseState,
    ListedLease,
    ProviderError,
    Wait,
)
from cluster_reconciler.executors.providers.common.ownership import DIGEST, Ownership
from cluster_reconciler.executors.providers.gpus.choice import (
    GpuRequirement,
    fitting,
    requirement_of,
)
from cluster_reconciler.executors.providers.gpus.queue import GpuQueue
from cluster_reconciler.executors.providers.gpus.sites import Capacities
from cluster_reconciler.executors.providers.remote.agent.gpus import HostSite, NodeGpus
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.agent.runner import Lookup, Runner
from cluster_reconciler.executors.providers.remote.transport.host_names import parse_host
from cluster_reconciler.executors.providers.ssh.host_pool import HostPool
from cluster_reconciler.executors.providers.ssh.placement import (
    NoSlot,
    Placement,
    PlacementRequest,
    SshOptions,
)
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootstrapSessionSpec,
    CreateDeferred,
    Disposition,
    EndpointLookup,
    FetchAnswer,
    LeaseAbsent,
    LeaseCreated,
    LeaseFacts,
    LifeEnd,
    LogicalNodeSpec,
    Room,
    RunId,
)

TIDY_S = 0.5
_Stored = dict[str, frozenset[Cordon]]
"""Maps each host to the states that the user has given it: "drained", "gone" or both.  A host with
both stays drained when it comes back.
"""


class Cordons:
    """Stores which hosts the user has drained or declared gone.  Thread-safe.

    The data is saved in a file beside the run's lock, and is kept after the run is shut down.
    """

    def __init__(self, ownership: Ownership, run_id: RunId) -> None:
        self._path = ownership.file_of_run(run_id, "hosts")
        self._lock = threading.Lock()
        self._marks: _Stored = {}
        with suppress(OSError, msgspec.DecodeError):
            self._marks = msgspec.json.decode(self._path.read_bytes(), type=_Stored)

    def of(self, host: str) -> Cordon | None:
        """Return why the user has taken this host out of service, or None if they have not.

        "drained" means that the host should be cleared of nodes.  "gone" means that it no longer
        exists, and wins if both apply.
        """
        marks = self._marks.get(host, ())
        if "gone" in marks:
            return "gone"
        return "drained" if marks else None

    def all(self) -> Mapping[str, Cordon]:
        """Return "drained" or "gone" for each host that the user has taken out of service."""
        return {host: mark for host in self._marks if (mark := self.of(host))}

    def set(self, hosts: Iterable[str], mark: Cordon | None) -> None:
        """Take hosts out of service, or put them back if `mark` is None.

        `mark` gives the user's reason: the hosts should be cleared of nodes, or they no longer
        exist.  If the change cannot be saved to disk, this raises ProviderError and changes
        nothing.
        """
        with self._lock:
            now = self._marks
            changed = {h: frozenset({*now.get(h, ()), mark} if mark else ()) for h in hosts}
            marks = now | changed
            if not self._write(marks):
                raise ProviderError(f"{self._path} cannot be written; make room (`gc --disk`)")
            self._marks = marks

    def has_returned(self, host: str) -> None:
        """Undo the user's declaration that this host no longer exists, because the host is
        answering again.
        """
        with self._lock:
            self._marks = self._marks | {host: self._marks[host] - {"gone"}}
            self._write(self._marks)

    def _write(self, marks: _Stored) -> bool:
        with suppress(OSError):
            self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
        stored = {host: sorted(host_marks) for host, host_marks in marks.items() if host_marks}
        return replace_file(str(self._path), msgspec.json.encode(stored))


class SlotRecord(Struct):
    """Tracks the SSH host and directory that one node was assigned to."""

    spec: LogicalNodeSpec | None = None
    machine: str | None = None
    """The slot's id, `HOST/DIRECTORY`.  None if the attempt comes from an earlier reconciler and
    its slot has not been found yet.
    """
    is_new: bool = False
    """Whether this provider object claimed the slot, instead of taking it over from an earlier
    reconciler.
    """
    was_looked_up: bool = False


class SshHosts:
    """Supplies "machines" for nodes from a list of existing SSH hosts.  Where a cloud would create
    a machine, this class reserves room for one node on a host.

    It implements the `MachineSource` protocol.  Any thread may call the methods, but calls with the
    same `identity` must not overlap.
    """

    def __init__(self, listed: dict[str, SshHost], slots: int | None, runner: Runner) -> None:
        """Set up the given SSH hosts.  `slots` is the default limit of nodes per host, or None if
        the user has set none.
        """
        self._runner, self._links, self._ownership = runner, runner.links, runner.ownership
        self.records: dict[AttemptIdentity, SlotRecord] = {}
        self.pool = HostPool(listed, slots, runner.links)
        self.placement = Placement(self.pool, runner.kind)
        self.gpus = GpuQueue(
            runner.kind,
            runner.ownership.owner,
            runner.run_name,
            capacities=self.capacity,
            home=lambda _site, identity: runner.ownership.name(identity),
            notices=lambda: runner.links.notices,
            why_barred=self.placement.why_barred,
        )
        self._expected: list[AttemptIdentity] = []
        self._earlier_orphan_after, self._earlier_finished = 0.0, False
        self._run_id: RunId | None = None
        self._cordons: dict[RunId, Cordons] = {}
        self._tidying: asyncio.Task[None] | None = None

    # -- the run ----------------------------------------------------------------------------------

    def take_over(self, run_id: RunId) -> None:
        """Load the timeout that previous reconciler processes gave this run's nodes.  A node stops
        itself once it has had no contact with a reconciler for that long.

        The timeout tells us when a node on an unreachable host must have stopped.  Such a host
        cannot be asked, so the value is read from a local file.
        """
        file = self._ownership.file_of_run(run_id, "unattended")
        with suppress(OSError, ValueError):
            self._earlier_orphan_after = float(file.read_text())
        self._earlier_finished = self._ownership.file_of_run(run_id, "finish").exists()
        self._save_orphan_after(run_id)

    def _save_orphan_after(self, run_id: RunId) -> None:
        longest = max(self._earlier_orphan_after, self._links.settings.orphan_after)
        replace_file(str(self._ownership.file_of_run(run_id, "unattended")), str(longest).encode())
        self._run_id = run_id
        self.note_finishing(self._earlier_finished or self._links.settings.finishes_jobs)

    def note_finishing(self, finishes: bool) -> None:
        """Save whether this run's jobs are allowed to finish while no reconciler is running.

        The next reconciler that manages the run reads the setting from disk.
        """
        if self._run_id is not None:
            file = self._ownership.file_of_run(self._run_id, "finish")
            with suppress(OSError):
                if finishes:
                    file.touch(0o600)
                else:
                    file.unlink()

    def serve(self, run_id: RunId) -> Cordons:
        """Return the record of which hosts the user has taken out of service for this run, loading
        it if necessary.

        From now on, no new node is assigned to those hosts.
        """
        if run_id not in self._cordons:
            self._cordons.setdefault(run_id, Cordons(self._ownership, run_id))
        self.pool.mark_of = self._cordons[run_id].of
        return self._cordons[run_id]

    async def watch_demand(self, run_id: RunId, demand: Demand) -> None:
        """Use `demand` to learn which nodes the run still needs, so that host capacity stays
        reserved for them during restarts.

        This also starts a background task that releases unneeded reservations.
        """

        async def tidy_often() -> None:
            while True:
                await self.tidy(run_id)
                await asyncio.sleep(TIDY_S)

        self.placement.demand = demand
        self.gpus.watch_demand(demand)
        self._tidying = asyncio.create_task(tidy_often())

    async def tidy(self, run_id: RunId) -> None:
        """Clean up outdated records about the run's SSH hosts.

        A host that was declared gone is put back into service if it answers again.  Room that was
        reserved on a host is released if no node needs it any more.
        """
        cordons = self.serve(run_id)
        for name, mark in cordons.all().items():
            host = self.pool.hosts.get(name)
            if mark == "gone" and host is not None and host.is_up and not host.is_late:
                cordons.has_returned(name)
        if self.placement.demand is not None:  # Otherwise another process may have the run.
            await self.placement.tidy(self._ownership.tags_of_run(run_id))

    # -- slots ------------------------------------------------------------------------------------

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Start tracking a node that an earlier reconciler created.  The node is assumed to still
        have its slot until the host can be asked.
        """
        self.serve(identity.run_id)
        self.records[identity] = SlotRecord(spec, lease_id)
        self.gpus.expect(identity, spec, lease_id)
        self._expected.append(identity)
        if lease_id is not None:
            tags = self._runner.tags(identity, spec)
            with suppress(ValueError):  # Another kind of provider had this name.
                self._links.run(self.placement.expect(identity, lease_id, tags))

    def _record(self, identity: AttemptIdentity) -> SlotRecord:
        return self.records.get(identity) or SlotRecord()

    def prepare_lease(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec, _price_max: float
    ) -> CreateDeferred | None:
        """Reserve the node's GPUs, if it needs any, which also decides its host."""
        self._runner.check(spec)
        self.serve(identity.run_id)
        return None if self._record(identity).machine else self.gpus.prepare(identity, spec)

    def capacity(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Capacities:
        """Return the hosts that the node may use, best first, each with its free slots."""
        hosts = self._links.run(self.placement.capacity(self._placement_request(identity, spec)))
        return [(HostSite(self._links, host.link), free) for host, free in hosts]

    def room_for(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> Room:
        """Return whether a host that answers has a slot and the GPUs for the task."""
        self.serve(identity.run_id)
        hosts = self._links.run(self.placement.capacity(self._placement_request(identity, spec)))
        capacities = [
            (HostSite(self._links, host.link), free)
            for host, free in hosts
            if host.was_seen and not host.is_late
        ]
        return self.gpus.room_among(capacities, spec)

    def _placement_request(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec
    ) -> PlacementRequest:
        tags = self._runner.tags(identity, spec)
        options = SshOptions.of(spec.shape.options)
        fitting = partial(self._fitting, options.hosts, requirement_of(spec))
        return PlacementRequest(identity, self._ownership.name(identity), tags, options, fitting)

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """Assign the node to an SSH host, and return its location.  Raises Throttled while no host
        can take the node.
        """
        self.serve(identity.run_id)
        if self._earlier_orphan_after and not any(map(self.records.get, self._expected)):
            # No node of an earlier process is left.
            self._earlier_orphan_after, self._earlier_finished = 0.0, False
            self._save_orphan_after(identity.run_id)
        if (machine := self._record(identity).machine) is None:
            with self.gpus.creating(identity, spec):
                machine = self._claim(identity, spec)
            self.records[identity] = SlotRecord(spec, machine, is_new=True)
        return LeaseCreated(self._lease(machine))

    def _claim(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> str:
        site = self.gpus.site_of(identity)
        wait = None
        try:
            request = self._placement_request(identity, spec)
            return self._links.run(self.placement.claim_slot(request, site.name if site else None))
        except NoSlot as lack:
            wait = Wait(str(lack), in_line=True, kind=lack.kind)
            raise
        finally:
            self._links.notices.waits(identity, wait)

    def _lease(self, machine: str) -> LeaseFacts:
        """Build the reconciler's description of the "machine" `HOST/DIRECTORY`, which is a node's
        directory on an SSH host.

        The host's name goes into the metadata, so that the node's status can show it even while the
        host is unreachable.
        """
        host = machine.rpartition("/")[0]
        return LeaseFacts(self._runner.kind, machine, provider_metadata={"host": host})

    def find_lease(self, identity: AttemptIdentity) -> LeaseCreated | None:
        """Find the host and directory that were already assigned to this node.  Return None if
        there are none.

        If we remember a host, that one is checked first.  All hosts are searched only if that
        fails.
        """
        record = self._record(identity)
        if record.machine and self._is_alive(record.machine) is not None:
            return LeaseCreated(self._lease(record.machine))
        if (listed := self._find(identity, record.machine)) is None:
            return None
        if not record.was_looked_up:
            record.machine = listed.lease.lease_id
        return LeaseCreated(listed.lease)

    def _is_alive(self, machine: str) -> bool | None:
        return self._links.run(self.pool.is_alive(machine, is_fresh=True))

    def _find(self, identity: AttemptIdentity, machine: str | None = None) -> ListedLease | None:
        """Search all hosts for this node's directory, and return its location and state, or None.

        If there are several, prefer the one at `machine` (`HOST/DIRECTORY`), and then one whose
        node is alive.
        """
        return max(
            (listed for listed in self._list(identity.run_id) if listed.identity == identity),
            key=lambda listed: (listed.lease.lease_id == machine, listed.state is LeaseState.LIVE),
            default=None,
        )

    def _list(self, run_id: RunId) -> list[ListedLease]:
        self.serve(run_id)
        leases = []
        for machine in self._links.run(self.pool.list(self._ownership.tags_of_run(run_id))):
            if (identity := self._ownership.identity(machine.tags)) is not None:
                state = LeaseState.LIVE if machine.alive else LeaseState.DEAD
                digest = machine.tags.get(DIGEST, "")
                leases.append(ListedLease(identity, self._lease(machine.id), state, "", digest))
        return leases

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """List the run's nodes on all hosts, each with its location and state.

        Also report dead nodes as failed, and release reserved host capacity that no node needs.
        """
        listed = self._list(run_id)
        self._links.run(self.tidy(run_id))
        for lease in listed:
            if lease.state is LeaseState.DEAD and (node := self._runner.nodes.get(lease.identity)):
                self._links.run(node.machine_has_stopped())
        return listed

    def destroy(self, identity: AttemptIdentity, machine: str) -> bool:
        """Remove the node from its host, and return True.

        If the node will restart, capacity on the host stays reserved for it.
        """
        self.serve(identity.run_id)
        session = self._runner.session(identity)
        was_ready = session.has_joined if session and (session.has_joined or session.end) else None
        returns = self._links.run(self.placement.leave(identity, machine, was_ready=was_ready))
        self._runner.fetches.cancel(identity)
        if (node := self._node(identity, machine)) is not None:
            self._runner.remove(node)
        self._runner.disconnect(identity)
        self._links.run(self.pool.forget(machine))
        self.records.pop(identity, None)
        self._runner.forget(identity)
        if not returns:
            self.gpus.give_up(identity)
        self.gpus.release(identity)
        return True

    def take_back(self, identity: AttemptIdentity, machine: str) -> bool:
        """Remove a finished task's directory from its host, to make way for the next task.

        Always return True, which means that the cleanup is complete.
        """
        self._runner.take_back(identity, self._node(identity, machine))
        return True

    # -- nodes ------------------------------------------------------------------------------------

    def lookup_endpoint(self, identity: AttemptIdentity, machine: str) -> Lookup:
        """Look up the address of the SSH host that this node was assigned to.

        The result has no address while the host is unreachable.  It is `LeaseAbsent` if the node's
        directory on the host no longer exists.
        """
        record = self._record(identity)
        record.was_looked_up = True
        if (node := self._node(identity, machine)) is None:
            return LeaseAbsent()
        if (answer := self._runner.endpoint(node, node.link.name)) is not None:
            return answer
        if (is_alive := self._is_alive(machine)) is None:
            return LeaseAbsent()
        if not is_alive:
            raise ProviderError("its machine has stopped", Disposition.ATTEMPT_ENDING)
        if node.session is None:
            if record.is_new:  # Another host may be free.
                raise ProviderError(node.link.trouble(), Disposition.ATTEMPT_ENDING)
            self._links.run(node.show_silence())
        return EndpointLookup()

    def _node(self, identity: AttemptIdentity, machine: str) -> RemoteNode | None:
        """Return the object that controls this node on its SSH host, creating the object if needed.

        Return None if the node's directory does not exist.  `machine` names it, as
        `HOST/DIRECTORY`.
        """
        node = self._runner.nodes.get(identity)
        if node is not None and node.session is not None:
            return node
        is_there = self._links.run(self.pool.is_alive(machine)) is not None
        address = parse_host(machine.rpartition("/")[0]) if is_there else None
        if address == (node and node.link.address):
            return node
        self._runner.disconnect(identity)
        if address is None:
            return None
        record = self.records.setdefault(identity, SlotRecord())
        record.machine = record.machine or machine
        earlier = None if record.is_new else self._earlier_orphan_after
        configure = partial(self._configure, record.spec)
        return self._runner.add(identity, record.spec, address, earlier, configure)

    def _configure(self, spec: LogicalNodeSpec | None, node: RemoteNode) -> None:
        host = node.link.name
        options = SshOptions.of(spec.shape.options if spec else {})
        requirement = requirement_of(spec) if spec else None
        site = HostSite(self._links, node.link)
        node.slots = partial(self.placement.limit, host, options)
        node.gpus = NodeGpus(self.gpus, node.identity, site, requirement)
        node.note_unfit = lambda: self.placement.note_unfit(
            node.identity.node, host, self._fitting(options.hosts, requirement)
        )
        if self._earlier_finished and spec is not None:
            node.timeout.may_finish(spec.boot)
        if self.pool.mark_of(host) == "gone":
            node.timeout.give_up()

    def _fitting(self, choice: str, requirement: GpuRequirement | None) -> list[str]:
        """Return the hosts that could run a node, ignoring what is running on them now.

        A host must match `choice`, which is the `hosts` setting of the node's group.  It must also
        have the GPUs that `requirement` asks for, if any.
        """

        def has_gpus(name: str, requirement: GpuRequirement) -> bool:
            survey = self.gpus.surveys.last(HostSite(self._links, self.pool.hosts[name].link))
            return survey is not None and len(fitting(requirement, survey)) >= requirement.count

        chosen = self.placement.chosen(choice)
        return [host for host in chosen if not requirement or has_gpus(host, requirement)]

    def _node_unless_gone(self, identity: AttemptIdentity, machine: str) -> RemoteNode | None:
        """Return the object that controls this node on its SSH host, or None if the node no longer
        exists.

        Raises ProviderError if the node is alive but was not found at its expected location,
        `machine`.
        """
        node = self._node(identity, machine)
        if node is None and (listed := self._find(identity)) and listed.state is LeaseState.LIVE:
            raise ProviderError("its machine has no address now")
        return node

    def start(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node's command on the SSH host that the node was assigned to."""
        node = self._node(context.identity, session.lease_id)
        self._runner.start(node, self._record(context.identity).spec, session, context)

    def stop(self, identity: AttemptIdentity, machine: str, life: int) -> LifeEnd | None:
        """Stop the command and return how it ended, or None if that is unknown."""
        return self._runner.stop(self._node_unless_gone(identity, machine), life)

    def fetch(
        self, identity: AttemptIdentity, machine: str, paths: Sequence[str], folder: str
    ) -> FetchAnswer:
        """Start or continue downloading the outputs, and return the progress or the result."""
        find_node = partial(self._node_unless_gone, identity, machine)
        return self._runner.fetch(identity, find_node, paths, folder)
