"""Moves nodes off drained and removed hosts, and ends the wait for unreachable hosts.

Each check starts from the host states that the providers store and the cluster's state, so a later
reconciler continues where this one stopped.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from functools import cache
from itertools import product
from time import monotonic

from cluster_reconciler.actors.driver.interfaces import Asked
from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.decider import ClusterState, ManagedNode
from cluster_reconciler.decider.orders.nodes import moving
from cluster_reconciler.decider.state import is_evicted, is_live, life_of, lifecycle_of
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.outages import DECLARE_GONE
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import (
    AttemptIdentity,
    CleanupUnblocked,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeIntent,
    NodeObserved,
    OrderNodes,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.pools import is_pool

LOOK_S = 0.5
ANSWER_S = 30.0
CAPACITY_S = 2.0
"""The number of seconds for which the hosts' answer about free capacity is cached."""

HostKey = tuple[str, str]
"""A pair of provider name and host name, which identifies a host."""
Hint = Callable[[str, str], str]
"""A function that builds the command which a warning suggests to the user, from a subcommand such
as "hosts resume" and a host name.
"""


class HostDrain:
    """Moves nodes away from hosts that are unreachable, or that the user has taken out of use.  It
    is thread-safe.
    """

    def __init__(
        self,
        providers: Sequence[Provider],
        view: DriverView,
        tell: Callable[[object], None],
        warn: Callable[[str, str | None], None],
    ) -> None:
        self._fleets = by_kind(providers, lambda can: can.hosts)
        self._outages = [*by_kind(providers, lambda can: can.outages).values()]
        self._view, self._tell, self._warn = view, tell, warn
        self._hint: Hint | None = None
        self._is_hurried: Callable[[], bool] = bool
        self._silent: set[AttemptIdentity] = set()
        self.warnings: dict[str, str] = {}
        """A warning with advice for each unreachable host that nodes are waiting for."""
        self.staying: dict[str, tuple[LogicalNodeId, ...]] = {}
        """For each host that is being emptied, the service nodes that remain on it because no other
        host has capacity.
        """
        self._capacity: tuple[dict[AttemptIdentity, LogicalNodeSpec], float, set[str]] = (
            {},
            0.0,
            set(),
        )
        """The cached answer to which nodes the hosts have room for, as a tuple of the nodes asked
        about, the expiry time, and the names of the nodes that fit.
        """
        self._lock = threading.RLock()

    def start(self, closed: threading.Event) -> None:
        """Check the hosts periodically in a background thread, until `closed` is set."""
        if self._fleets or self._outages:
            threading.Thread(target=self._run, args=[closed], name="hosts", daemon=True).start()

    def serve(self, hint: Hint, is_hurried: Callable[[], bool]) -> None:
        """Register two callbacks, for a run that is controlled from the command line.

        Args:
            hint: formats a command for warnings to suggest, such as `hosts gone gpu1`.
            is_hurried: returns whether a new run is waiting for this run to shut down.  If so,
                the shutdown does not wait for unreachable hosts.
        """
        self._hint, self._is_hurried = cache(hint), is_hurried

    def look(self) -> None:
        """Move nodes off unreachable, drained or removed hosts, and warn about those that stay."""
        with self._lock:
            warnings = self._look_at_silence()
            for topic in sorted(self.warnings | warnings):
                self._warn(f"silence of {topic}", warnings.get(topic))
            self.warnings = warnings
            before = self.staying
            self.staying = {} if self._view.draining else self._move_nodes()
            for host in sorted(before | self.staying):
                self._warn(f"drain of {host}", self._why_staying(host))

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Hold off the background check of hosts while the `with` block changes which hosts are in
        use.

        This keeps the check from moving nodes because of a change that the block then undoes.  The
        check runs once when the block exits.
        """
        with self._lock:
            try:
                yield
            finally:
                self._capacity = {}, 0.0, set()
                self._try_look()

    def evict(self, hosts: Collection[str]) -> None:
        """Take all nodes off these hosts at once, even running jobs.  Their outputs are fetched."""
        with self._lock:
            self._evict({*product(self._fleets, hosts)}, lambda _: True)

    def _run(self, closed: threading.Event) -> None:
        while not closed.wait(LOOK_S):
            self._try_look()

    def _try_look(self) -> None:
        try:
            self.look()
        except Exception as error:  # noqa: BLE001 - the next look must still come
            logger.debug("the look at the hosts has failed: {!r}", error)

    def _ask(self, message: object) -> None:
        question: Future[object] = Future()
        self._tell(Asked(message, question))
        question.result(ANSWER_S)

    def _evict(self, hosts: Collection[HostKey], goes: Callable[[ManagedNode], bool]) -> None:
        nodes = self._nodes_on(hosts, self._view.state()) if hosts else {}
        names = tuple(sorted(name for name, node in nodes.items() if goes(node)))
        if names and not self._view.draining:
            self._ask(OrderNodes("evict", names))

    def _nodes_on(
        self, hosts: Collection[HostKey], state: ClusterState
    ) -> dict[LogicalNodeId, ManagedNode]:
        """Return the nodes that still have work to do on these hosts.  Nodes that are already being
        removed or moved elsewhere are left out.
        """
        desired = self._view.desired
        return {
            name: node
            for name, node in state.nodes.items()
            if _host_of(node) in hosts and name in desired.nodes
            if _has_work(node) and not is_evicted(node, desired.shape)
        }

    def _move_nodes(self) -> dict[str, tuple[LogicalNodeId, ...]]:
        """Move nodes off the hosts that the user has taken out of use.

        After `hosts drain`, a service moves only if another host has capacity for it.  Return the
        services that have to stay, by host.

        Nodes leave a host that was deleted from the configuration without that check.  If the host
        was only renamed, they would otherwise wait for capacity that they occupy themselves.
        """
        fleets, run_id = self._fleets.items(), self._view.desired.shape.run_id
        removed = {(kind, host) for kind, fleet in fleets for host in fleet.removed_hosts()}
        drained = {
            (kind, host)
            for kind, fleet in fleets
            for host, mark in fleet.marks(run_id).items()
            if mark == "drained"
        }
        if not (removed or drained or self._view.desired.shape.restart_lives):
            return {}
        self._evict(removed, _is_job)
        # An evicted pool machine finishes its current task, but takes no further ones.
        self._evict(drained, lambda node: is_pool(node.record.desired))
        state = self._view.state()
        asked = moving(state, self._view.desired.shape)
        there = self._nodes_on(removed | drained, state).items()
        hosts = {name: _host_of(node) for name, node in there if not _is_job(node)}
        in_order = sorted(hosts, key=lambda name: (hosts[name] not in removed, name not in asked))
        fitting = self._fitting(in_order, state) if {*hosts.values()} - removed else ()
        names = {name for name in hosts if hosts[name] in removed or name in fitting}
        staying = defaultdict[str, tuple[LogicalNodeId, ...]](tuple)
        for name in sorted(hosts.keys() - names):
            staying[hosts[name][1]] += (name,)
        # Keep moves that were requested for another reason, such as a container's new image.
        names |= {n for n in asked if state.nodes[n].record.desired.provider not in self._fleets}
        now = self._view.nodes()  # Asking the hosts takes time.
        names = {n for n in names if n in now and now[n].attempt == state.nodes[n].attempt}
        if names != asked:
            self._ask(OrderNodes("move", tuple(sorted(names))))
        return dict(staying)

    def _fitting(self, services: Sequence[LogicalNodeId], state: ClusterState) -> set[str]:
        """Ask the providers which nodes would fit on the available hosts, and return their names.

        `services` are running nodes that need to move to another host.  They compete with the nodes
        that have no host yet, which get priority and may be in the result too.
        """
        desired = self._view.desired
        seeking = (name for name, node in state.nodes.items() if _seeks_slot(node))
        specs = {
            AttemptIdentity(spec.run_id, name, state.nodes[name].attempt): spec
            for name in (*seeking, *services)
            if (spec := desired.spec_for(name, state.nodes[name]))
        }
        question, until, answer = self._capacity
        if specs != question or monotonic() > until:
            answer = set()
            for kind, fleet in self._fleets.items():
                if fleet_specs := {
                    identity: spec for identity, spec in specs.items() if spec.provider == kind
                }:
                    answer.update(fleet.with_capacity(fleet_specs))
            self._capacity = specs, monotonic() + CAPACITY_S, answer
        return answer

    def _why_staying(self, host: str) -> str | None:
        if host not in self.staying:
            return None
        text = f"{host} is drained, but the other hosts have no room for {some(self.staying[host])}"
        if self._hint is None:
            return text
        force, resume = self._hint("hosts drain --force", host), self._hint("hosts resume", host)
        return f"{text}; {force} stops its nodes anyway, {resume} ends the drain"

    def _look_at_silence(self) -> dict[str, str]:
        """Give up on the nodes whose host has been unreachable for too long.

        Return a warning for each unreachable host whose nodes are still being waited for.
        """
        limits = {
            group.group_id: group.replace_after for group in self._view.desired.shape.with_pools()
        }
        waiting: dict[str, list[LogicalNodeId]] = defaultdict(list)
        silent: set[AttemptIdentity] = set()
        finishing: set[str] = set()
        for provider in self._outages:
            nodes = provider.silent_nodes()
            silent |= nodes.keys()
            is_hurried = bool(nodes) and self._view.draining and self._is_hurried()
            for identity, silence in nodes.items():
                limit = limits.get(group_of(identity.node))
                if is_hurried or (limit is not None and silence.seconds >= limit.total_seconds()):
                    provider.give_up(identity)
                else:
                    waiting[silence.host].append(identity.node)
                    if silence.may_finish:
                        finishing.add(silence.host)
        self._silent = silent | self._unblock(self._silent - silent)
        return self._warnings(waiting, finishing)

    def _unblock(self, released: set[AttemptIdentity]) -> set[AttemptIdentity]:
        """Skip the retry delay for removing the nodes in `released`, which are no longer held up by
        an unreachable host.

        A node with a provider call in flight cannot be retried yet.  Return those nodes, so that
        the caller can pass them in again later.
        """
        pending = set()
        for identity in released:
            node = self._view.node(identity.node)
            if node is None or node.attempt != identity.attempt:
                continue
            if node.pending is not None:
                pending.add(identity)
            elif node.intent is NodeIntent.DELETING and node.retry.next_effect_at is not None:
                self._tell(NodeObserved(identity.node, identity.attempt, CleanupUnblocked()))
        return pending

    def _warnings(
        self, waiting: Mapping[str, list[LogicalNodeId]], finishing: Collection[str]
    ) -> dict[str, str]:
        if self._hint is None:
            return {}
        does = "ends the run without it" if self._view.draining else "starts its nodes elsewhere"
        others = "; a job is otherwise waited for until its `replace_after` or `time_limit`, if any"
        return {
            host: f"{host} does not answer, and may still run {some(sorted(nodes))}; "
            f"if it is off, {self._hint(DECLARE_GONE, host)} {does}{others * (host in finishing)}"
            for host, nodes in waiting.items()
        }


def _host_of(node: ManagedNode) -> HostKey:
    lease = node.record.lease
    return node.record.desired.provider, lease.lease_id.rpartition("/")[0] if lease else ""


def _is_job(node: ManagedNode) -> bool:
    return lifecycle_of(node).is_job


def _seeks_slot(node: ManagedNode) -> bool:
    return node.record.lease is None if is_live(node) else not _is_job(node)


def _has_work(node: ManagedNode) -> bool:
    """Return whether the node is live and its job has no result yet.

    A finished job need not be moved off its host, because it releases its machine anyway.
    """
    life = life_of(node)
    return is_live(node) and not (life.result or life.has_succeeded)
