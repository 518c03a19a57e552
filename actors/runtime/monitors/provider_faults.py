"""Finds mistakes in providers: leases with another provider's name, and malformed reports.

Each becomes one event and a warning in the status.  The warning of a dropped report ends with its
attempt; the others stay.
"""

import threading
from collections.abc import Callable, Collection, Iterable

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.system.clock import Clock
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.messages import (
    AttemptIdentity,
    LogicalNodeId,
    NodeAttemptId,
    NodeStage,
    ProviderKind,
)

_NAME_LENGTH_MAX = 200
_REPORTED_MAX = 32
"""The maximum number of warnings about providers that label machines with a wrong provider name."""

_NodeOf = Callable[[LogicalNodeId], ManagedNode | None]


class ProviderBugMonitor:
    """Warns the user about two bugs in providers: labelling a machine with the wrong provider name,
    and sending a malformed report about a node.
    """

    def __init__(self, clock: Clock, happened: Callable[[ClusterEvent], None]) -> None:
        self._clock = clock
        self._happened = happened
        self._lock = threading.Lock()
        self._misnamed: dict[tuple[ProviderKind, str], str] = {}
        self._dropped: dict[LogicalNodeId, tuple[NodeAttemptId, str]] = {}

    def warnings(self, node_of: _NodeOf) -> tuple[str, ...]:
        """Return the warnings about provider bugs that still apply to the cluster's nodes."""
        with self._lock:
            dropped = [
                text
                for node_id, (attempt, text) in self._dropped.items()
                if (node := node_of(node_id)) is not None
                and node.attempt == attempt
                and node.record.stage is not NodeStage.DESTROYED
            ]
            return (*self._misnamed.values(), *dropped)

    def check_leases(self, node_of: _NodeOf, changed: Iterable[LogicalNodeId]) -> None:
        """Warn if a provider has put the wrong provider name on a machine that it created, which is
        a bug in that provider.

        Only the nodes in `changed` are checked.  This runs in the driver's thread.
        """
        for node_id in changed:
            node = node_of(node_id)
            if node is None:
                with self._lock:
                    self._dropped.pop(node_id, None)
                continue
            lease, kind = node.record.lease, node.record.desired.provider
            if lease is not None and lease.provider != kind:
                self.check_provider_names(kind, [lease.provider])

    def check_provider_names(self, kind: ProviderKind, names: Collection[ProviderKind]) -> None:
        """Warn about a provider bug: the provider `kind` has put a wrong name in
        `LeaseFacts.provider`.

        `names` are the values of that field in the machines that it returned.  Each should equal
        `kind`.
        """
        for name in set(names) - {kind}:
            wrong_name = one_line(name, _NAME_LENGTH_MAX)
            text = (
                f"provider {kind} calls itself {wrong_name!r} in a LeaseFacts: expected "
                f"LeaseFacts({kind!r}, …), the name under which it was given"
            )
            with self._lock:
                is_new = (kind, wrong_name) not in self._misnamed
                if is_new and len(self._misnamed) >= _REPORTED_MAX:
                    return
                self._misnamed[kind, wrong_name] = text
            if is_new:
                self._publish_warning(text)

    def warn_of_dropped_report(self, identity: AttemptIdentity, text: str) -> None:
        """Warn the user that a provider's report about a node was ignored.  `text` says what was
        wrong with it.
        """
        shown = f"{identity.node}: {text}"
        with self._lock:
            self._dropped[identity.node] = identity.attempt, shown
        self._publish_warning(text, identity)

    def _publish_warning(self, text: str, about: AttemptIdentity | None = None) -> None:
        node, attempt = (about.node, about.attempt) if about is not None else (None, None)
        event = ClusterEvent(self._clock.now(), EventKind.WARNING, node, attempt, text)
        self._happened(event)
