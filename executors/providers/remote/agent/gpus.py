"""The GPUs of an SSH host.  Its agent reads and writes the ledger there."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import cast

from msgspec import Struct

from cluster_reconciler.executors.fleet import HostGpu
from cluster_reconciler.executors.node.gpus.records import Claim, Device, Reservation, Survey
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.gpus.choice import GpuRequirement, variables
from cluster_reconciler.executors.providers.gpus.queue import GpuQueue
from cluster_reconciler.executors.providers.remote.agent.link import Link, Message
from cluster_reconciler.executors.providers.remote.agent.links import Links
from cluster_reconciler.messages import AttemptIdentity

ANSWER_S = 3.0


class HostSite(Struct, frozen=True):
    """Lists, reserves and releases the GPUs of an SSH host.  Implements `Site`.

    In each `Claim` passed to this class, `home` must be the name of the node's directory on the
    host.
    """

    links: Links
    link: Link

    @property
    def name(self) -> str:
        """Return the host's name."""
        return self.link.name

    def survey(self) -> Survey:
        """Return the host's GPUs and who uses them."""
        return cast("Survey", self.links.run(self.link.ask("gpus")))

    def take(self, claim: Claim, uuids: Sequence[str]) -> bool:
        """Try to reserve the GPUs `uuids` for the node named in `claim`, and return whether that
        succeeded.
        """
        return bool(self._ask("take_gpus", claim=claim, uuids=uuids)["is_taken"])

    def lend(self, claim: Claim, uuids: Sequence[str]) -> None:
        """Withdraw an idle node's claim on these GPUs, so that other nodes can use them."""
        self._ask("lend_gpus", key=claim["key"], uuids=uuids)

    def queue(self, reservation: Reservation, uuids: Sequence[str]) -> None:
        """Add a reservation for these GPUs to the host's waiting line."""
        self._ask("queue_for_gpus", turn=reservation, uuids=uuids)

    def let_go(self, key: str) -> None:
        """Release the GPUs that are held on the host under the id `key`.

        Errors are ignored.  If the host is unreachable, our helper process there soon exits, which
        has the same effect.
        """
        with suppress(ProviderError):
            self._ask("let_go_gpus", key=key)

    def _ask(self, request: str, **fields: object) -> Message:
        return self.links.run(self.link.ask_within(ANSWER_S, request, **fields))


class NodeGpus(Struct, frozen=True):
    """Tracks the GPUs assigned to one remote node.  Use it only on the connections' event loop
    thread.
    """

    queue: GpuQueue
    identity: AttemptIdentity
    site: HostSite
    requirement: GpuRequirement | None

    def adopt(self, uuids: Sequence[str]) -> dict[str, str]:
        """Record that the node already holds these GPUs, and return the environment variables that
        select them.
        """
        self.queue.note(self.identity, self.site, uuids)
        return variables(uuids) if uuids else {}

    async def for_start(self) -> dict[str, str]:
        """Return the environment variables that give the node's command its GPUs."""
        if self.requirement is None and self.queue.site_of(self.identity) is None:
            return {}
        return await asyncio.to_thread(self.queue.variables, self.identity, self.requirement)


async def inventory(link: Link, nodes: Mapping[str, str]) -> tuple[HostGpu, ...]:
    """List the host's GPUs and who is using each.  The result is empty if the host does not answer
    in time.

    `nodes` maps directory names to node names, so that this run's nodes can be shown by name.
    """

    def user_of(device: Device) -> str:
        if holder := device["holder"]:
            return nodes.get(holder["home"].rpartition("/")[2], holder["title"])
        return device["fault"] or device["user"]

    with suppress(ProviderError):
        devices = (await link.ask_within(ANSWER_S, "gpus"))["devices"]
        return tuple(
            HostGpu(device["index"], device["name"], user_of(device)) for device in devices
        )
    return ()
