"""Keeps trying to clean up nodes that were abandoned on an unreachable host.

A provider retries only the hosts in its own list.  This module covers hosts that were removed from
that list, and providers that were removed or reconfigured.
"""

import threading
from collections.abc import Collection, Iterable, Sequence

from cluster_reconciler.actors.runs.control.api.host_reports import HostView
from cluster_reconciler.actors.runs.control.client.waiting import unfetched_output_lines
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.outages import AbandonedDirectory, UncheckedHost
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.common.abandoned import (
    abandoned_directories,
    abandoned_warnings,
)
from cluster_reconciler.executors.support.background import BackgroundRunner
from cluster_reconciler.messages import RunId
lazy from cluster_reconciler.executors.providers.ssh.sweep import clean_up_leftover_nodes

TIMEOUT_S, BACKGROUND_TIMEOUT_S = 2.0, 17.0
"""The connection timeouts, in seconds, for cleaning up nodes on a host that was unreachable: one
for interactive commands, and one for background retries.
"""
PAUSE_S = 10.0


def remove_abandoned_nodes(
    nodes: Collection[AbandonedDirectory],
    seconds: float = TIMEOUT_S,
    stop: threading.Event | None = None,
) -> list[str]:
    """Try to remove these nodes, which were abandoned when their hosts became unreachable.

    Return the folders that were left on the hosts because they hold unfetched outputs.
    """
    if not nodes:
        return []
    return clean_up_leftover_nodes(nodes, seconds, stop or threading.Event())


def clean_up_abandoned_nodes(folder: RunFolder, listed: Iterable[HostView] = ()) -> list[str]:
    """Retry removing the nodes that the run had to leave behind when their hosts became
    unreachable.  Return messages about what is still there.

    A host is skipped if `listed`, the result of a recent check, shows that it is still down.  All
    hosts are skipped while the run has a live reconciler.
    """
    record = folder.record()
    if record is None:
        return []
    nodes = abandoned_directories(record.run_id)
    if not nodes:
        return []
    silent = {host.name for host in listed if host.cause and host.state != "gone"}
    untried = [node for node in nodes if node.login.host not in silent and folder.pid() is None]
    kept = remove_abandoned_nodes(untried)
    left = abandoned_warnings(abandoned_directories(record.run_id))
    return [*unfetched_output_lines(kept), *(f"not checked: {text}" for text in left)]


class AbandonedNodeCleaner:
    """Keeps trying, on a background thread, to remove the nodes that a run abandoned on unreachable
    hosts.
    """

    def __init__(
        self,
        run_id: RunId,
        providers: Sequence[Provider],
        background: BackgroundRunner,
        *,
        is_named: bool,
    ) -> None:
        self._run_id, self._is_named = run_id, is_named
        self._providers = [*capabilities_by_kind(providers, lambda can: can.outages).values()]
        self.kept: set[str] = set()
        """The folders with unfetched outputs that were found while cleaning up abandoned nodes."""
        self._stop = threading.Event()
        self._loop = background.repeat(
            "the removal of abandoned nodes", self._try_removal, thread="given-up", after=None
        )
        if self._providers or abandoned_directories(run_id):
            self._loop.start()

    def stop_cleaning(self, *, tries: bool) -> None:
        """Stop the background thread that cleans up nodes left behind on unreachable hosts.

        If `tries` is true, contact the remaining hosts before returning.  Only the first call has
        any effect.
        """
        if not self._stop.is_set():
            self._stop.set()
            self._loop.stop()
            self._loop.join(BACKGROUND_TIMEOUT_S)
            if tries:
                self.kept.update(remove_abandoned_nodes(self._nodes_to_remove()))

    def abandoned_node_warnings(self) -> list[UncheckedHost]:
        """Return warnings about nodes that may still be running on unreachable hosts.

        Nodes that a provider already warns about are skipped.

        The warnings count as a failed cleanup only if the run has a name.  Unnamed runs share one
        id, so the nodes might be another run's.
        """
        nodes = abandoned_directories(self._run_id)
        others = (node for node in nodes if not any(p.owns(node) for p in self._providers))
        return [UncheckedHost(text, self._is_named) for text in abandoned_warnings(others)]

    def _nodes_to_remove(self) -> list[AbandonedDirectory]:
        """Return the run's abandoned nodes, except those that a provider still tries to remove."""
        nodes = abandoned_directories(self._run_id)
        return [node for node in nodes if not any(p.tries(node.login) for p in self._providers)]

    def _try_removal(self) -> float:
        """Try to remove the nodes left on unreachable hosts, and return the pause that follows."""
        self._loop.renew(BACKGROUND_TIMEOUT_S)
        self.kept.update(
            remove_abandoned_nodes(self._nodes_to_remove(), BACKGROUND_TIMEOUT_S, self._stop)
        )
        return PAUSE_S
