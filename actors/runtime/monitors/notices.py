"""Shows what providers say about their nodes' waits, in the status and as events.

Only the loss of a machine is sent to the driver, because no decision depends on the other notices.
"""

import math
import threading
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial

from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind, queued_text
from cluster_reconciler.actors.reports.node_waits import NodeWait, cause_of_provider_wait
from cluster_reconciler.actors.reports.provider_lists import EntryStatus
from cluster_reconciler.actors.reports.status import ClusterStatus, NodeStatus
from cluster_reconciler.actors.system.clock import Clock
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.executors.provider import Wait
from cluster_reconciler.messages import (
    AttemptIdentity,
    LogicalNodeId,
    NodeAttemptId,
    Step,
    WaitKind,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.uncoded import wait_kind_of

LONG_WAIT_S, EVENT_GAP_MAX_S = 10.0, 300.0
"""A wait gets its first progress event after `LONG_WAIT_S`, and another whenever its duration has
doubled, but at most `EVENT_GAP_MAX_S` later.
"""
_FOR_SLOT = WaitKind.SLOT, WaitKind.CORDONED_SLOT


class ProviderNotices:
    """Collects warnings, progress and wait reasons from providers.  It is thread-safe.

    This implements `executors.provider.Notices`.
    """

    def __init__(
        self,
        clock: Clock,
        warn: Callable[[str, str | None], None],
        publish: Callable[[ClusterEvent], None],
        lost: Callable[..., None] = lambda _identity, _reason, **_details: None,
        note_wait: Callable[[NodeWait], None] = lambda _wait: None,
        *,
        mask_all: Callable[[str], str] = str,
        mask_node: Callable[[NodeAttemptId, str], str] = lambda _attempt, text: text,
    ) -> None:
        """Store the callbacks for warnings, events, lost nodes and the mailbox log, and those that
        mask the secrets of all nodes and of one node.
        """
        self._note_wait, self._mask_all, self._mask_node = note_wait, mask_all, mask_node
        self._clock, self._warn, self._publish, self.lost = clock, warn, publish, lost
        self._lock = threading.Lock()
        self._waits: dict[AttemptIdentity, tuple[Wait, datetime]] = {}
        self._news_at: dict[str, datetime] = {}
        """When each group may get its next event about long work."""
        self._lacked_slot: set[str] = set()
        """The groups that have had their one event about a long wait for a slot."""

    def warn(self, topic: str, text: str | None) -> None:
        """Show a provider's warning about a topic, or clear it if `text` is None."""
        self._warn(f"a provider's {topic}", text and one_line(self._mask_all(text)))

    def progress(self, text: str) -> None:
        """Publish a provider's progress message as an event."""
        text = self._mask_all(text)
        self._publish(ClusterEvent(self._clock.now(), EventKind.PROGRESS, None, None, text))

    def waits(self, identity: AttemptIdentity, wait: Wait | None) -> None:
        """Record what a provider says a node is waiting for, such as its turn in a scheduler's
        queue.  None means that the wait is over.

        An event is published when the node enters or leaves a queue, or turns out to be unable to
        start.
        """
        if wait is not None:
            # Mask only this node's secrets, because every node reports its waits, and often.
            mask = partial(self._mask_node, identity.attempt)
            wait = replace(
                wait,
                kind=wait.kind or wait_kind_of(wait.what),
                what=mask(wait.what),
                obstacle=wait.obstacle and mask(wait.obstacle),
                detail=wait.detail and mask(wait.detail),
            )
        with self._lock:
            before, now = self._waits.pop(identity, None), self._clock.now()
            cause = cause_of_provider_wait(wait)
            if cause != cause_of_provider_wait(before[0] if before else None):
                self._note_wait(
                    NodeWait(now, identity.node, identity.attempt, cause, by_provider=True)
                )
            # Publish no event when the node stops waiting.  Either its attempt is over, or the next
            # stage of its startup publishes an event.
            if wait is None:
                return
            since = now
            if wait.kind in _FOR_SLOT and before and before[0].kind is wait.kind:
                since = before[1]
                is_news = self._claim_slot_wait_event(identity, now - since)
            else:
                is_news = wait.lasted >= LONG_WAIT_S and self._claim_progress_event(
                    identity, wait.lasted, now
                )
            self._waits[identity] = wait, since
        node, attempt = identity.node, identity.attempt
        if is_news:
            text = f"waits for {one_line(wait.what)}"
            self._publish(ClusterEvent(now, EventKind.PROGRESS, node, attempt, text))
        if wait.kind is WaitKind.NEVER_STARTS:
            if wait.obstacle and not (before and before[0].obstacle):
                kind, why, step = EventKind.BLOCKED, one_line(wait.obstacle), Step.NEVER_STARTS
                self._publish(ClusterEvent(now, kind, node, attempt, why, step=step))
        elif (is_queued := _is_waiting_in_queue(wait)) != (
            before is not None and _is_waiting_in_queue(before[0])
        ):
            text, step = "its turn has come", Step.LEFT_QUEUE
            if is_queued:
                text, step = queued_text(one_line(wait.what)), Step.QUEUED
            self._publish(ClusterEvent(now, EventKind.STAGE, node, attempt, text, step=step))

    def _claim_slot_wait_event(self, identity: AttemptIdentity, waited: timedelta) -> bool:
        """Return whether to report that a node waits for a slot, and if so remember the report.

        Each group reports only one long wait.  Short waits are normal between tasks.
        """
        group = group_of(identity.node)
        if waited.total_seconds() < LONG_WAIT_S or group in self._lacked_slot:
            return False
        self._lacked_slot.add(group)
        return True

    def _claim_progress_event(
        self, identity: AttemptIdentity, lasted: float, now: datetime
    ) -> bool:
        """Return whether the group may publish a progress event now.  If so, start the pause that
        must pass before its next one.
        """
        group = group_of(identity.node)
        if now < self._news_at.get(group, now):
            return False
        self._news_at[group] = now + timedelta(seconds=min(lasted, EVENT_GAP_MAX_S))
        return True

    def with_wait_reasons(self, status: ClusterStatus) -> ClusterStatus:
        """Return `status` with the providers' explanations of what their nodes are waiting for.

        Where a provider has given such an explanation, it replaces the cluster's generic one.
        """
        with self._lock:
            waits = {
                (identity.node, identity.attempt): reported
                for identity, reported in self._waits.items()
            }
        if not waits:
            return status
        now, lent = self._clock.now(), {node.runs_on for node in status.nodes}
        attempts = {node.node: node.attempt for node in status.nodes}
        owners = {node.node: node.runs_on for node in status.nodes if node.runs_on}

        def machine_key_of(node: LogicalNodeId) -> tuple[LogicalNodeId, int | None]:
            """Return the name and attempt under which the provider knows this node's machine."""
            own = node, attempts.get(node)
            if own in waits and waits[own][0].kind is WaitKind.EARLIER_CALL:
                return own
            # For a task in a pool, use the pool's node on which the task runs, because the provider
            # reports wait reasons under that node's name.
            owner = LogicalNodeId(owners.get(node, node))
            return owner, attempts.get(owner)

        def node_with_wait_reason(node: NodeStatus) -> NodeStatus:
            """Return the node's status with what its provider says the node is waiting for."""
            key = machine_key_of(node.node)
            if key not in waits or node.node in lent:
                return node
            (wait, since), until = waits[key], node.until
            if wait.detail:
                return replace(node, waits_for=node.waits_for and f"{node.waits_for} {wait.detail}")
            # The provider does not know how long a silent machine is kept for its outputs.
            if wait.unreachable and node.wait_kind is WaitKind.FETCH:
                return replace(node, unreachable=True)
            # Hide `until`, which here is the time of the next poll and not the end of the wait.
            if node.wait_kind is WaitKind.POLL:
                until = None
            if wait.seconds == math.inf:
                until = None
            elif wait.seconds is not None:
                until = status.at + timedelta(seconds=wait.seconds) - (now - since)
            return replace(
                node,
                waits_for=wait.what,
                wait_kind=wait.kind,
                until=until,
                unreachable=wait.unreachable,
                starts_alone=wait.starts_alone,
                needs_user=wait.needs_user,
            )

        silent = {key for key, (wait, _) in waits.items() if wait.unreachable}

        def entry_with_wait_reason(entry: EntryStatus) -> EntryStatus:
            """Return a provider's status with what its first waiting node is waiting for.

            Running tasks whose machines are unreachable are listed as waiting.
            """
            unheard = tuple(task for task in entry.running if machine_key_of(task) in silent)
            running = tuple(task for task in entry.running if task not in unheard)
            entry = replace(entry, running=running, waiting=entry.waiting + unheard)
            # Show the wait reason of this provider's first waiting node.  Put `requests` first:
            # with `reuse`, those are the pool's nodes, and only they have a wait reason.
            asking = (*entry.requests, *entry.waiting) if entry.waiting else ()
            key = next(map(machine_key_of, asking), None)
            return replace(entry, waits_for=waits[key][0].what) if key in waits else entry

        entries = tuple(map(entry_with_wait_reason, status.entries))
        return replace(
            status, nodes=tuple(map(node_with_wait_reason, status.nodes)), entries=entries
        )


def _is_waiting_in_queue(wait: Wait) -> bool:
    """Return whether a node waits for capacity that others use, or in a scheduler's queue."""
    return wait.in_line or (wait.kind == WaitKind.QUEUE and not wait.unreachable)
