"""What `doctor` finds out about a kind of machine, and about SSH hosts."""

import asyncio
from collections.abc import Mapping, Sequence
from concurrent.futures import wait
from functools import partial

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.link import happens
from cluster_reconciler.executors.providers.remote.links import Links
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import RunNodeGroupSpec

LISTING_S, HOST_S = 30.0, 20.0
_CHECK = "check the provider's table, the network and the service"


def findings_of(
    machines: CheckedMachines, groups: Sequence[RunNodeGroupSpec], tags: Mapping[str, str]
) -> Sequence[Finding]:
    """The plug-in's own findings, or else whether it lists the machines with these tags."""
    try:
        if machines.can_diagnose:
            return machines.diagnose(groups)
        answer = in_background("listing", partial(machines.list, tags))
        if not wait([answer], LISTING_S).done:
            raise ProviderError(f"{machines.name}.list has not returned for {LISTING_S:g} s")
        answer.result()
    except ProviderError as error:
        return [_error("checks" if machines.can_diagnose else "listing", str(error), _CHECK)]
    return [Finding("listing", "ok", "it lists its machines")]


async def findings_of_hosts(
    links: Links, addresses: Sequence[SshAddress], slots: int, nodes: int
) -> list[Finding]:
    """All hosts are tried at once."""
    findings = await asyncio.gather(*(_about_host(links, one) for one in addresses))
    if nodes > (places := slots * len(addresses)):
        text = f"the groups have {nodes} nodes, but the hosts have places for {places}"
        findings.append(Finding("places", "warning", text, "add hosts, or raise `slots`"))
    return findings


async def _about_host(links: Links, address: SshAddress) -> Finding:
    link = links.take(address)
    try:
        await happens(link.tried, HOST_S)
        if link.up.is_set():
            return Finding(f"host {link.name}", "ok", "the login works, and Python runs")
        text = str(link.fault or f"no answer within {HOST_S:g} s")
        return _error(f"host {link.name}", text, "see whether `ssh` gets a shell there")
    finally:
        await links.give_back(link)


def _error(topic: str, message: str, usual_advice: str) -> Finding:
    """Messages give the cause, and after a semicolon what to do."""
    cause, _, advice = message.rpartition("; ")
    return Finding(topic, "error", cause or message, advice if cause else usual_advice)
