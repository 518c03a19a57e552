"""A list of SSH hosts as a kind of machine.  A "machine" is one place on one host.

A host that does not answer is neither free nor empty: it gets no new node, and its places stay
listed as they were last seen.
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from pathlib import Path

from cluster_reconciler.executors.machines import Address, Machine, SshAddress, Traits
from cluster_reconciler.executors.node.logs import replace_file
from cluster_reconciler.executors.node.protocol import Place
from cluster_reconciler.executors.provider import LeaseState, ListedLease, ProviderError
from cluster_reconciler.executors.providers.common.keeper_reports import end_in
from cluster_reconciler.executors.providers.common.ownership import NODE
from cluster_reconciler.executors.providers.extras import require
from cluster_reconciler.executors.providers.remote.diagnosis import findings_of_hosts
from cluster_reconciler.executors.providers.remote.host_names import host_text, parse_host
from cluster_reconciler.executors.providers.remote.link import Link, Unreachable
from cluster_reconciler.executors.providers.remote.links import Links
from cluster_reconciler.executors.providers.remote.listing import Listed
from cluster_reconciler.executors.providers.remote.node import Node
from cluster_reconciler.executors.providers.remote.provider import LOST_AFTER, MachinesProvider
from cluster_reconciler.executors.providers.remote.rental import Rental
from cluster_reconciler.executors.providers.run_lock import RunLock
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import (
    AttemptIdentity,
    DesiredNodeShape,
    DestroyHandle,
    Disposition,
    EndpointLookup,
    LeaseAbsent,
    LeaseCreated,
    LeaseFacts,
    LogicalNodeSpec,
    RunId,
    RunNodeGroupSpec,
)

FIRST_HOST_S, NEXT_HOST_S = 17.0, 2.0
"""The start waits so long for the first host, and then so long for each further one."""
SILENT_S = 3.0
"""While no sshd has answered, a call waits only so long: other providers wait for it."""
LISTING_S = 3.0
NAMED_MAX = 3


class SshProvider(MachinesProvider):
    """Runs nodes on hosts that are reached by SSH.  See docs/ssh.md."""

    def __init__(
        self,
        hosts: Sequence[str],
        *,
        kind: str = "ssh",
        slots: int = 1,
        copy: Path | str | None = None,
        python: str = "python3",
        ssh_config: Path | str | None = None,
        state_dir: str | None = None,
        lost_after: timedelta | float = LOST_AFTER,
        unattended: timedelta | float = 0,
        run_name: str = "",
        owner: str = "",
    ) -> None:
        """It connects at its first use.  Raises ValueError or ProviderError."""
        require("ssh")
        if isinstance(hosts, str) or not hosts:
            raise ValueError(f'hosts: expected a list such as ["gpu1", "gpu2"], found {hosts!r}')
        if type(slots) is not int or slots < 1:
            raise ValueError(f"slots: expected an integer from 1, found {slots!r}")
        self._slots = slots
        self._expected: list[AttemptIdentity] = []
        self._hosts = Hosts([*map(_parsed, hosts)], slots, lambda: self._links)
        super().__init__(
            self._hosts, kind=kind, copy=copy, python=python, ssh_config=ssh_config,
            state_dir=state_dir, lost_after=lost_after, unattended=unattended, run_name=run_name,
            owner=owner,
        )  # fmt: skip
        self._hosts.lists_exits = bool(self.unattended)

    def lock_run(self, run_id: RunId) -> RunLock:
        """Also read for how long nodes of earlier processes go on: a silent host cannot tell."""
        lock = super().lock_run(run_id)
        with suppress(OSError, ValueError):
            self._earlier_orphan_after = float(self._note(run_id).read_text())
        self._save_orphan_after(run_id)
        return lock

    def _note(self, run_id: RunId) -> Path:
        return self._ownership.file_of_run(run_id, "unattended")

    def _save_orphan_after(self, run_id: RunId) -> None:
        longest = max(self._earlier_orphan_after, self._settings.orphan_after)
        replace_file(str(self._note(run_id)), str(longest).encode())

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Its place is listed until its host says that there is none."""
        super().expect(identity, spec, lease_id)
        self._expected.append(identity)
        if lease_id is not None:
            with suppress(ValueError):  # Another kind of provider had this name.
                self._links.run(self._hosts.expect(lease_id, self._tags(identity)))

    def create_lease(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> LeaseCreated:
        """Also forget the time of earlier processes when none of their nodes is left."""
        if self._earlier_orphan_after and not any(map(self._rentals.get, self._expected)):
            self._earlier_orphan_after = 0.0
            self._save_orphan_after(identity.run_id)
        return super().create_lease(identity, spec)

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """The login and the Python of each host, and whether the places suffice."""
        nodes, hosts = sum(group.count for group in groups), self._hosts
        return self._links.run(findings_of_hosts(self._links, hosts.addresses, hosts.slots, nodes))

    def _fresh(self, run_id: RunId, *, is_patient: bool = False) -> Listed:  # noqa: ARG002
        """Hosts have no rate limit, and their listing limits its own time."""
        return self._listing.alone(run_id)

    def list_leases(self, run_id: RunId) -> Sequence[ListedLease]:
        """Also end the nodes whose places are dead."""
        listed = super().list_leases(run_id)
        for one in listed:
            if one.state is LeaseState.DEAD and (node := self._nodes.get(one.identity)):
                self._links.run(node.machine_has_stopped())
        return listed

    def _address(
        self, identity: AttemptIdentity, machine: str, *, is_urgent: bool  # noqa: ARG002
    ) -> Address | None:  # fmt: skip
        return self._machines.address(machine)

    def _without_login(
        self, identity: AttemptIdentity, rental: Rental, node: Node | None, *, is_first: bool  # noqa: ARG002
    ) -> EndpointLookup | LeaseAbsent:  # fmt: skip
        if (found := self._fresh(identity.run_id).find(identity)) is None:
            return LeaseAbsent()
        if not found.alive:
            raise ProviderError("its machine has stopped", Disposition.ATTEMPT_ENDING)
        if node is not None and node.session is None:
            if rental.is_new:  # Another host may be free.
                raise ProviderError(node.link.trouble(), Disposition.ATTEMPT_ENDING)
            self._links.run(node.show_silence())
        return EndpointLookup()

    def _lease(self, machine: str, rental: Rental) -> LeaseFacts:  # noqa: ARG002
        """With its host, so that the status names one that does not answer."""
        host = machine.rpartition("/")[0]
        return LeaseFacts(self.kind, machine, provider_metadata={"host": host})

    def lookup_endpoint(
        self, identity: AttemptIdentity, lease: LeaseFacts
    ) -> EndpointLookup | LeaseAbsent:
        """A node on a host that has left the list is replaced as soon as it can be stopped."""
        found, host = super().lookup_endpoint(identity, lease), lease.lease_id.rpartition("/")[0]
        if isinstance(found, EndpointLookup) and found.endpoint and host not in self._hosts.names:
            raise ProviderError(f"{host} is not in `hosts` any more", Disposition.ATTEMPT_ENDING)
        return found

    def destroy_lease(self, identity: AttemptIdentity, handle: DestroyHandle) -> bool:
        """Also note where a node has never become ready: the fault may be that host's."""
        session = self._session(identity)
        if session is not None and session.end is not None and not session.has_joined:
            self._hosts.failures[identity.node, self._nodes[identity].link.name] += 1
        return super().destroy_lease(identity, handle)


def _parsed(host: str) -> SshAddress:
    try:
        return parse_host(host)
    except ValueError as error:
        raise ValueError(f"hosts: expected {error}, found {host!r}") from None


class Hosts:
    """See `Machines`.  An id is `HOST/PLACE`."""

    settle_time = 0
    traits = Traits(is_free=True)

    def __init__(
        self, addresses: Sequence[SshAddress], slots: int, links: Callable[[], Links]
    ) -> None:
        self.failures: Counter[tuple[str, str]] = Counter()
        """By node and host."""
        self.lists_exits = False
        """Whether a place is alive while the exit of its command is still to be reported."""
        self._exited: dict[Link, set[str]] = {}
        self.names = set(map(host_text, addresses))
        self.addresses, self.slots, self._links = addresses, slots, links
        self._places: dict[Link, dict[str, Place]] = {}
        """Of all runs, as last seen."""
        self._expected: dict[Link, set[str]] = defaultdict(set)
        self._seen: set[Link] = set()
        self._claiming: Counter[Link] = Counter()
        self._last_host: dict[str, Link] = {}

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:  # noqa: ARG002
        """Take a free place."""
        return self._links().run(self._create(name, dict(tags)))

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """Raises ProviderError if no host will ever answer without somebody's help."""
        listed = self._links().run(self._list())
        return [one for one in listed if tags.items() <= one.tags.items()]

    def address(self, machine: str) -> SshAddress | None:
        """None only if its host says that there is no such place."""
        return self._links().run(self._address(machine))

    def destroy(self, machine: str) -> bool:
        """The place has gone with its node, and the host stays."""
        self._links().run(self._forget(machine))
        return True

    async def expect(self, machine: str, tags: dict[str, str]) -> None:
        """Its host may have left the list.  Raises ValueError for what is no id of a place."""
        host, _, name = machine.rpartition("/")
        if (link := self._link(parse_host(host))) not in self._seen:
            self._places[link][name] = {"tags": tags, "slot": 0, "alive": True}
        self._expected[link].add(name)

    def _link(self, address: SshAddress) -> Link:
        link = next((one for one in self._places if one.address == address), None)
        self._places.setdefault(link := link or self._links().take(address), {})
        return link

    @cached_property
    def _connecting(self) -> asyncio.Task[None]:
        for address in self.addresses:
            self._link(address)
        return asyncio.create_task(self._await_hosts())

    @cached_property
    def _first_wait(self) -> asyncio.Task[None]:
        return asyncio.create_task(self._await_start())

    async def _await_start(self) -> None:
        await asyncio.wait([self._connecting], timeout=SILENT_S)
        if any(link.heard.is_set() for link in self._places):
            await self._connecting

    async def _await_hosts(self) -> None:
        """Without this, all nodes would go to the host that answers first."""
        untried = {asyncio.create_task(link.tried.wait()) for link in self._places}
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_HOST_S):
                done = untried
                while done and untried:
                    seconds = NEXT_HOST_S if any(link.machine for link in self._places) else None
                    done, untried = await asyncio.wait(
                        untried, timeout=seconds, return_when=asyncio.FIRST_COMPLETED
                    )
        await asyncio.gather(*map(self._look, self._places))

    async def _look(self, link: Link) -> bool:
        """Read its places again, and return whether that has worked."""
        with suppress(ProviderError, TimeoutError):
            async with asyncio.timeout(LISTING_S):
                listed = await link.ask("list")
                if link in self._places:
                    self._places[link] = listed["places"]
                    self._exited[link] = {
                        name for name, end in listed["ends"].items() if _has_exited(end)
                    }
                self._seen.add(link)
                return True
        return False

    async def _list(self) -> Sequence[Machine]:
        await self._first_wait
        await asyncio.gather(*map(self._look, self._places))
        if all(link.fault and link.fault.lasts and not link.machine for link in self._places):
            raise ProviderError(_some([link.trouble() for link in self._places]))
        found = {
            # A host may be in the list under two names.
            (link.machine.get("boot", link), link.machine.get("root"), name): Machine(
                f"{link.name}/{name}", name, place["tags"], self._is_alive(link, name)
            )
            for link, places in self._places.items()
            for name, place in places.items()
            if name not in link.abandoned
        }
        return [*found.values()]

    def _is_alive(self, link: Link, name: str) -> bool:
        has_news = self.lists_exits and name in self._exited.get(link, ())
        return self._places[link][name]["alive"] or has_news or not link.up.is_set()

    async def _create(self, name: str, tags: dict[str, str]) -> str:
        await self._await_start()
        node, faults, full = tags[NODE], [], []
        left = [link for link in self._places if link.name in self.names]

        def rank(link: Link) -> tuple[int, ...]:
            """A node returns to its host, so that its address stays.  New ones are spread."""
            places = self._places[link]
            load = self._claiming[link] + sum(place["alive"] for place in places.values())
            return (
                not link.up.is_set(), name not in places, load >= self.slots,
                self.failures[node, link.name], link is not self._last_host.get(node), load,
            )  # fmt: skip

        while left:
            left.remove(link := min(left, key=rank))
            try:
                if await self._claim(link, name, tags):
                    self._last_host[node] = link
                    return f"{link.name}/{name}"
                full.append(link.name)
            except ProviderError as error:
                faults.append(str(error))
        if full:
            advice = "add hosts, raise `slots`, or end another run there"
            faults.append(f"all places are taken on {_some(full, ', ')}; {advice}")
        raise ProviderError(f"no host is free: {_some(faults)}")

    async def _claim(self, link: Link, name: str, tags: dict[str, str]) -> bool:
        if not link.up.is_set():
            raise Unreachable(link.trouble())
        if name in link.abandoned:
            raise ProviderError(f"{link.name}: the place of the last try is still being removed")
        self._claiming[link] += 1
        try:
            slot = (await link.ask("claim", name=name, tags=tags, slots=self.slots))["slot"]
        except ProviderError:
            link.abandon(name)  # Nothing runs in it, so another host may be tried at once.
            raise
        finally:
            self._claiming[link] -= 1
        if slot is not None:
            self._places[link][name] = {"tags": tags, "slot": slot, "alive": True}
        return slot is not None

    async def _address(self, machine: str) -> SshAddress | None:
        await self._first_wait
        host, _, name = machine.rpartition("/")
        for link, places in self._places.items():
            if link.name == host:
                is_unknown = name not in places and not await self._look(link)
                return (
                    parse_host(host) if is_unknown or name in self._places.get(link, ()) else None
                )
        return None

    async def _forget(self, machine: str) -> None:
        host, _, name = machine.rpartition("/")
        for link, places in self._places.items():
            if link.name == host:
                places.pop(name, None)
                if host not in self.names and not self._expected[link] & places.keys():
                    del self._places[link]
                    self._exited.pop(link, None)
                    await self._links().give_back(link)
                return


def _has_exited(state: Mapping[str, object]) -> bool:
    return (end := end_in(state)) is not None and end.exit_code is not None


def _some(texts: Sequence[str], between: str = ". ") -> str:
    more = len(texts) - NAMED_MAX
    return between.join(texts[:NAMED_MAX]) + f" (and {more} more)" * (more > 0)
