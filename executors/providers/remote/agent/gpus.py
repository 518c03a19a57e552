"""The GPUs of an SSH host.  Its agent reads and writes the ledger there."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import cast

from msgspec import Struct

from cluster_reconciler.executors.fleet import HostGpu
from cluster_reconciler.executors.node.gpus.records import (
    Device,
    GpuClaim,
    GpuReservation,
    GpuSurvey,
)
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.gpus.choice import GpuRequirement, gpu_environment
from cluster_reconciler.executors.providers.gpus.queue import GpuQueue
from cluster_reconciler.executors.providers.remote.agent.link import Link, Message
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.messages import AttemptIdentity

ANSWER_S = 3.0


class SshHostGpus(Struct, frozen=True):
    """Lists, reserves and releases the GPUs of an SSH host.  Implements `GpuHost`.

    In each `GpuClaim` passed to this class, `home` must be the name of the node's directory on the
    host.
    """

    links: LinkPool
    link: Link

    @property
    def name(self) -> str:
        """Return the host's name."""
        return self.link.name

    def list_gpus(self) -> GpuSurvey:
        """Return the host's GPUs and who uses them."""
        return cast("GpuSurvey", self.links.run(self.link.ask("gpus")))

    def claim_gpus(self, claim: GpuClaim, uuids: Sequence[str]) -> bool:
        """Try to reserve the GPUs `uuids` for the node named in `claim`, and return whether that
        succeeded.
        """
        return bool(self._ask_host_agent("take_gpus", claim=claim, uuids=uuids)["is_taken"])

    def lend(self, claim: GpuClaim, uuids: Sequence[str]) -> None:
        """Release the GPUs that an idle node holds, so that other nodes can use them meanwhile."""
        self._ask_host_agent("lend_gpus", key=claim["key"], uuids=uuids)

    def reserve_next_turn(self, reservation: GpuReservation, uuids: Sequence[str]) -> None:
        """Add `reservation` to the host's queue of nodes that wait for these GPUs."""
        self._ask_host_agent("queue_for_gpus", turn=reservation, uuids=uuids)

    def release_locks(self, key: str) -> None:
        """Release the GPUs that are held on the host under the id `key`.

        This does not wait, since later requests arrive after this one.  If the host is unreachable,
        our helper process there soon exits, which has the same effect.
        """
        self.links.call_soon(lambda: self.link.notify("let_go_gpus", key=key))

    def _ask_host_agent(self, request: str, **fields: object) -> Message:
        """Send a request to our helper program on the SSH host, and wait for its answer."""
        return self.links.run(self.link.ask_agent_within(ANSWER_S, request, **fields))


class NodeGpus(Struct, frozen=True):
    """Tracks the GPUs assigned to one remote node.  Use it only on the connections' event loop
    thread.
    """

    queue: GpuQueue
    identity: AttemptIdentity
    site: SshHostGpus
    requirement: GpuRequirement | None

    def adopt_held_gpus(self, uuids: Sequence[str]) -> dict[str, str]:
        """Record that the node already holds these GPUs, and return the environment variables that
        select them.
        """
        self.queue.record_grant(self.identity, self.site, uuids)
        return gpu_environment(uuids) if uuids else {}

    async def gpu_variables_for_start(self) -> dict[str, str]:
        """Return the environment variables that give the node's command its GPUs."""
        if self.requirement is None and self.queue.gpu_host_of(self.identity) is None:
            return {}
        return await asyncio.to_thread(
            self.queue.confirmed_gpu_environment, self.identity, self.requirement
        )


async def list_host_gpus(link: Link, nodes: Mapping[str, str]) -> tuple[HostGpu, ...]:
    """List the host's GPUs and who is using each.  The result is empty if the host does not answer
    in time.

    `nodes` maps directory names to node names, so that this run's nodes can be shown by name.
    """

    def describe_gpu_user(device: Device) -> str:
        """Return the node or other user that occupies the GPU, or the GPU's fault."""
        if holder := device["holder"]:
            return nodes.get(holder["home"].rpartition("/")[2], holder["title"])
        return device["fault"] or device["user"]

    with suppress(ProviderError):
        devices = (await link.ask_agent_within(ANSWER_S, "gpus"))["devices"]
        return tuple(
            HostGpu(device["index"], device["name"], describe_gpu_user(device))
            for device in devices
        )
    return ()
