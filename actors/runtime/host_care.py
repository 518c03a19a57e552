"""Acts on the state of hosts: moves services off drained ones, and ends waits for silent ones.

Each look begins anew from the providers' marks and the cluster's state, so a later reconciler goes
on where this one has stopped.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import Future
from functools import cache

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.driver.interfaces import Asked, StatusQuery
from cluster_reconciler.actors.driver.orders import moving
from cluster_reconciler.decider import ClusterState, ManagedNode
from cluster_reconciler.decider.state import is_live, lifecycle_of
from cluster_reconciler.executors.fleet import HasHosts
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.outages import DECLARE_GONE, HasOutages
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import (
    AttemptIdentity,
    CleanupUnblocked,
    LogicalNodeId,
    NodeIntent,
    NodeObserved,
    OrderNodes,
)
from cluster_reconciler.messages.addresses import group_of

LOOK_S = 0.5
ANSWER_S = 30.0

Hint = Callable[[str, str], str]
"""Gives the command with this verb and this host, as a user would type it."""


class HostCare:
    """Safe for threads."""

    def __init__(
        self, providers: Sequence[Provider], driver: Driver, state: Callable[[], ClusterState],
        tell: Callable[[object], None], warn: Callable[[str, str | None], None],
    ) -> None:  # fmt: skip
        self._fleets = {one.kind: one for one in providers if isinstance(one, HasHosts)}
        self._outages = [one for one in providers if isinstance(one, HasOutages)]
        self._driver, self._state, self._tell, self._warn = driver, state, tell, warn
        self._hint: Hint | None = None
        self._is_hurried: Callable[[], bool] = bool
        self._silent: set[AttemptIdentity] = set()
        self.warnings: dict[str, str] = {}
        """For each silent host that nodes wait for: the way out."""
        self._lock = threading.Lock()

    def start(self, closed: threading.Event) -> None:
        """Look from time to time, until the event is set."""
        if self._fleets or self._outages:
            threading.Thread(target=self._run, args=[closed], name="hosts", daemon=True).start()

    def serve(self, hint: Hint, is_hurried: Callable[[], bool]) -> None:
        """For a run that the subcommands reach.  `is_hurried`: whether a new start waits for the
        drain, which then waits for no silent host."""
        self._hint, self._is_hurried = cache(hint), is_hurried

    def look(self) -> None:
        """Do what is due now."""
        with self._lock:
            warnings = self._look_at_silence()
            for topic in sorted(self.warnings | warnings):
                self._warn(f"silence of {topic}", warnings.get(topic))
            self.warnings = warnings
            if not self._driver.draining:
                self._move_services()

    def evict(self, hosts: Collection[str]) -> None:
        """Take all nodes off these hosts at once, also jobs.  Their outputs are fetched."""
        nodes = self._state().nodes.items()
        going = (name for name, node in nodes if _host_of(node) in hosts and _has_work(node))
        names = tuple(name for name in going if name in self._driver.desired.nodes)
        if names and not self._driver.draining:
            self._ask(OrderNodes("stop", names))
            self._ask(StatusQuery())  # The pass before it begins deletions, which nothing undoes.
            self._ask(OrderNodes("start", names))

    def _run(self, closed: threading.Event) -> None:
        while not closed.wait(LOOK_S):
            try:
                self.look()
            except Exception as error:  # noqa: BLE001 - the next look must still come
                logger.debug("the look at the hosts has failed: {!r}", error)

    def _ask(self, message: object) -> None:
        question: Future[object] = Future()
        self._tell(Asked(message, question))
        question.result(ANSWER_S)

    def _move_services(self) -> None:
        desired = self._driver.desired
        drained = {
            (kind, host)
            for kind, fleet in self._fleets.items()
            for host, mark in fleet.marks(desired.shape.run_id).items()
            if mark == "drained"
        }
        if not (drained or desired.shape.restart_lives):
            return
        state = self._state()
        names = {
            name
            for name, node in state.nodes.items()
            if (node.record.desired.provider, _host_of(node)) in drained
            and name in desired.nodes
            and is_live(node)
            and not (node.life and lifecycle_of(node).is_job)
        }
        asked = moving(state, desired.shape)
        # A container moves for its image, and that is not ours to call off.
        names |= {n for n in asked if state.nodes[n].record.desired.provider not in self._fleets}
        if names != asked:
            self._ask(OrderNodes("move", tuple(sorted(names))))

    def _look_at_silence(self) -> dict[str, str]:
        """Returns a warning for each host that nodes still wait for."""
        limits = {one.group_id: one.replace_after for one in self._driver.desired.shape.groups}
        waiting: dict[str, list[LogicalNodeId]] = defaultdict(list)
        silent: set[AttemptIdentity] = set()
        for provider in self._outages:
            nodes = provider.silent_nodes()
            silent |= nodes.keys()
            is_hurried = bool(nodes) and self._driver.draining and self._is_hurried()
            for identity, silence in nodes.items():
                limit = limits.get(group_of(identity.node))
                if is_hurried or (limit is not None and silence.seconds >= limit.total_seconds()):
                    provider.give_up(identity)
                else:
                    waiting[silence.host].append(identity.node)
        self._silent = silent | self._unblock(self._silent - silent)
        return self._warnings(waiting)

    def _unblock(self, released: set[AttemptIdentity]) -> set[AttemptIdentity]:
        """A cleanup that has failed at a silent host would wait out its backoff.  Returns the
        attempts with a pending call, which may still fail in that way."""
        pending = set()
        for identity in released:
            node = self._driver.state.nodes.get(identity.node)
            if node is None or node.attempt != identity.attempt:
                continue
            if node.pending is not None:
                pending.add(identity)
            elif node.intent is NodeIntent.DELETING and node.retry.next_effect_at is not None:
                self._tell(NodeObserved(identity.node, identity.attempt, CleanupUnblocked()))
        return pending

    def _warnings(self, waiting: Mapping[str, list[LogicalNodeId]]) -> dict[str, str]:
        if self._hint is None:
            return {}
        does = "ends the run without it" if self._driver.draining else "starts its nodes elsewhere"
        return {
            host: f"{host} does not answer, and may still run {some(sorted(nodes))}; "
            f"if it is off, {self._hint(DECLARE_GONE, host)} {does}"
            for host, nodes in waiting.items()
        }


def _host_of(node: ManagedNode) -> str | None:
    return node.record.lease.provider_metadata.get("host") if node.record.lease else None


def _has_work(node: ManagedNode) -> bool:
    """A job that has its result leaves by itself."""
    return is_live(node) and not (node.life and (node.life.result or node.life.has_succeeded))
