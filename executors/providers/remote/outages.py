"""The part of `SshProvider` that tells which hosts are silent, and what may be left on them."""

import asyncio
import shlex
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress

from cluster_reconciler.executors.outages import DECLARE_GONE, Silence, Unchecked
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import NODE
from cluster_reconciler.executors.providers.remote.abandoned import abandoned_places
from cluster_reconciler.executors.providers.remote.link import Link
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import AttemptIdentity, LogicalNodeSpec, RunId

REMOVAL_S, ANSWER_S = 20.0, 1.0


class Outages(MachinesProvider):
    """See `HasOutages`."""

    def _silent_hosts(self) -> Mapping[str, str]:
        """Why each host does not answer that this process has never listed."""
        return {}

    def marks(self, run_id: RunId) -> Mapping[str, str]:  # noqa: ARG002
        """See `HasHosts`."""
        return {}

    def expect(
        self, identity: AttemptIdentity, spec: LogicalNodeSpec | None, lease_id: str | None
    ) -> None:
        """Its place also tells the agent which folder is its host's."""
        if lease_id is not None:
            host, _, place = lease_id.rpartition("/")
            self._links.known[host].add(place)
        super().expect(identity, spec, lease_id)

    def silent_nodes(self) -> Mapping[AttemptIdentity, Silence]:
        """See `HasOutages`."""
        nodes = self._nodes.copy().items()
        return {identity: silence for identity, node in nodes if (silence := node.silence())}

    def give_up(self, identity: AttemptIdentity) -> None:
        """See `HasOutages`."""
        if (node := self._nodes.get(identity)) is not None:
            self._links.run(node.host_is_gone())

    def kept_outputs(self) -> Mapping[str, Sequence[str]]:
        """See `HasOutages`."""

        async def of_all() -> dict[str, Sequence[str]]:
            links = self._links.connected()
            folders = await asyncio.gather(*map(_kept_on, links))
            return {link.name: kept for link, kept in zip(links, folders, strict=True)}

        return self._links.run(of_all())

    def unchecked(self, run_id: RunId) -> Sequence[Unchecked]:
        """See `HasOutages`."""
        own, marks = self._ownership.tags_of_run(run_id).items(), self.marks(run_id)
        had: dict[str, set[str]] = defaultdict(set)
        for host, tags in abandoned_places(self._settings):
            if own <= tags.items() and host in self._links.used:
                had[host].add(tags[NODE])
        run = self._run_name or str(run_id)
        found = [_left_on(host, had[host], run, marks.get(host) == "gone") for host in had]
        if others := self._silent_hosts().keys() - had.keys():
            text = f"no answer from {some(sorted(others))}; run `gc FILE` when that has changed"
            found.append(Unchecked(text, is_doubtful=False))
        return found


def _left_on(host: str, nodes: set[str], run: str, is_gone: bool) -> Unchecked:
    later = "if it returns, the next `up` or `hosts` cleans up there"
    if is_gone:
        return Unchecked(f"{host} is declared gone, with {some(sorted(nodes))}; {later}", False)
    way = f"if it is off, say so with `{DECLARE_GONE} {shlex.join([f'--run={run}', host])}`"
    return Unchecked(
        f"{host} does not answer, and may still run {some(sorted(nodes))}; {way}; {later}"
    )


async def _kept_on(link: Link) -> Sequence[str]:
    with suppress(TimeoutError):
        async with asyncio.timeout(REMOVAL_S):
            while link.abandoned and link.up.is_set():  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.05)
    with suppress(ProviderError, TimeoutError):
        async with asyncio.timeout(ANSWER_S):
            return list((await link.ask("kept"))["folders"])
    return ()
