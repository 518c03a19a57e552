"""Tracks the driver's state, and computes the content of the state file.  It does no I/O."""

from collections import Counter
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.store.file import RESERVED_IDS, Stored, StoredAttempt, shared_part
from cluster_reconciler.actors.store.first_state import FirstState
from cluster_reconciler.decider import Life, ManagedNode
from cluster_reconciler.decider.lives.backlog import vain_requests
from cluster_reconciler.decider.state import (
    ATTEMPT_ID_MAX,
    DESTROYED,
    VainRequests,
    is_live,
    lifecycle_of,
)
from cluster_reconciler.messages import (
    Fetching,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeGroupId,
    NotFetched,
)
from cluster_reconciler.messages.ids import identity_in
from cluster_reconciler.messages.money import RENTALS_MAX

BILLED_EVERY = timedelta(seconds=20)


class StoredStateTracker:
    """Keeps the content for the run's state file up to date in memory as the cluster changes.

    It is not thread-safe.
    """

    def __init__(
        self,
        view: DriverView,
        first: FirstState,
        to_wall_time: Callable[[datetime], datetime] = lambda moment: moment,
        *,
        keeps_pauses: bool = False,
    ) -> None:
        """Collect the first content of the state file from the cluster's present state.

        `to_wall_time` converts the cluster's monotonic times to wall-clock times.
        """
        self._view, self._to_wall_time = view, to_wall_time
        self._keeps_pauses = keeps_pauses
        self._account, self._billed_at = view.account, view.account.at
        self._found = first.leases
        """The machines taken over from an earlier reconciler, by attempt.  They are kept here so
        that they stay in the state file until the driver has confirmed them with the provider.
        """
        self._specs: dict[NodeGroupId, dict[int, LogicalNodeSpec]] = {}
        self._keys = 0
        self._attempts: dict[LogicalNodeId, StoredAttempt] = {}
        self._resting: dict[LogicalNodeId, StoredAttempt] = {}
        self._new_resting: dict[LogicalNodeId, StoredAttempt] | None = {}
        """What `_resting` has gained since the last write, or None if it has lost anything."""
        self._resting_specs: Counter[int] = Counter()
        """A reference count for each stored spec: the number of finished attempts that use it.  It
        lets a write drop unused specs without scanning all attempts.
        """
        self._seen: dict[LogicalNodeId, tuple[ManagedNode, int]] = {}
        """Each node's state and restart count as last recorded for the state file, used to skip
        nodes that have not changed.
        """
        self._peers: dict[NodeGroupId, tuple[str, ...]] = {}
        self._lost_outputs: dict[LogicalNodeId, str] = {}
        self._restarts = view.restarts()
        self._gatherings = view.gatherings()
        self._waits_since: dict[NodeGroupId, datetime] = {}
        self._vain_requests: dict[NodeGroupId, VainRequests] = {}
        self._shape = view.desired.shape
        self._draining = view.draining
        self._without_provider = tuple(
            StoredAttempt(
                earlier.identity.node,
                earlier.node.attempt,
                self._key(earlier.node.spec),
                earlier.lease,
                earlier.node.attach_time is not None,
                earlier.node.ending,
                earlier.node.addresses,
                life=earlier.node.life,
                bill=earlier.node.bill,
                cost=earlier.node.cost,
                values=earlier.node.spec.values,
            )
            for earlier in first.without_provider
        )
        self.version = 1
        """A counter of changes to the run's state.  The state file must be written again when this
        exceeds the value at the last write.
        """
        self.versions: dict[LogicalNodeId, int] = {}
        """For each node, the value of the change counter `version` when the node last changed.  It
        shows whether that change has been written to disk.
        """
        self.look(view.nodes())

    @property
    def active(self) -> int:
        """Return the number of nodes that have a machine, or are about to get one."""
        return len(self._attempts)

    def look(self, touched: Iterable[LogicalNodeId]) -> None:
        """Update the data for the state file with any changes to the shape, the costs and the nodes
        in `touched`.

        Call this in the driver's thread.
        """
        self._look_at_shape()
        self._look_at_account()
        self._look_at_backlogs()
        self._look_at_gangs()
        for slot in touched:
            self._look_at_node(slot)

    def _look_at_shape(self) -> None:
        shape = self._view.desired.shape
        draining = self._view.draining
        if shape is self._shape and draining == self._draining:
            return
        self._shape = shape
        self._draining = draining
        self.version += 1
        if shape.groups:
            self._lost_outputs.clear()

    def _look_at_account(self) -> None:
        account = self._view.account
        if account is self._account and not self._is_billing_due():
            return
        now = self._view.now
        self._account = account
        self._billed_at = max(now, account.at or now)
        self.version += 1

    def _is_billing_due(self) -> bool:
        """Return whether the bills must be stored again, although the account is the same.

        The next process must know how long this one has lived: the machines' timers began then.
        """
        if not self._account.prices or self._billed_at is None:
            return False
        return self._view.now - self._billed_at >= BILLED_EVERY

    def _look_at_backlogs(self) -> None:
        backlogs = self._view.backlogs
        if not (backlogs or self._waits_since):
            return
        since = {name: backlog.since for name, backlog in backlogs.items() if backlog.since}
        vain = {name: vain_requests(b) for name, b in backlogs.items() if b.rests or b.visits}
        if (since, vain) != (self._waits_since, self._vain_requests):
            self._waits_since = since
            self._vain_requests = vain
            self.version += 1

    def _look_at_gangs(self) -> None:
        gatherings = self._view.gatherings()
        if gatherings != self._gatherings:
            self.version += 1
        # Equal ones are kept too: the next comparison then finds the same objects, and skips them.
        self._gatherings = gatherings

    def _look_at_node(self, slot: LogicalNodeId) -> None:
        node = self._view.node(slot)
        restarts = self._view.restarts_of(slot)
        if node is None:
            self._seen.pop(slot, None)
            self._drop(slot, restarts)
            return
        seen, seen_restarts = self._seen.get(slot, (None, 0))
        if seen is node and seen_restarts == restarts:
            return
        self._seen[slot] = node, restarts
        if node.record.stage is not DESTROYED:
            self._keep_active(slot, self._entry(slot, node, seen), restarts)
        elif node.life is not None:
            self._keep_resting(slot, self._entry(slot, node, seen), restarts)
        elif node.trial_time:
            # Keep a rolling update's trial period for the next attempt, so that a killed reconciler
            # does not let a broken update continue.
            self._keep_active(slot, self._entry(slot, node, seen), restarts)
        else:
            # The next process inserts a destroyed node, which it does not count as a restart.
            self._drop(slot, restarts + 1)

    def _keep_active(self, slot: LogicalNodeId, entry: StoredAttempt, restarts: int) -> None:
        """Store the entry of a node that has a machine, or is about to get one."""
        if entry == self._attempts.get(slot) and restarts == self._restarts.get(slot, 0):
            return
        self._reset(slot, restarts)
        self._attempts[slot] = entry
        self._note_entry(slot, entry)

    def _keep_resting(self, slot: LogicalNodeId, entry: StoredAttempt, restarts: int) -> None:
        """Store the entry of a node whose machine is gone, but whose life must be remembered."""
        if entry == self._resting.get(slot) and restarts == self._restarts.get(slot, 0):
            return
        self._reset(slot, restarts)
        self._resting[slot] = entry
        self._resting_specs[entry.spec] += 1
        if self._new_resting is not None:
            self._new_resting[slot] = entry
        self._note_entry(slot, entry)

    def _drop(self, slot: LogicalNodeId, restarts: int) -> None:
        """Store nothing of the node but its number of restarts."""
        has_entry = slot in self._attempts or slot in self._resting
        if has_entry or restarts != self._restarts.get(slot, 0):
            self._reset(slot, restarts)

    def _reset(self, slot: LogicalNodeId, restarts: int) -> None:
        """Begin a new version, in which the node has this number of restarts and no entry."""
        self.version += 1
        if rested := self._resting.get(slot):
            self._resting_specs[rested.spec] -= 1
            if not (self._new_resting and self._new_resting.pop(slot, None)):
                self._new_resting = None
        for known in (self._attempts, self._resting, self._restarts, self.versions):
            known.pop(slot, None)
        if restarts:
            self._restarts[slot] = restarts

    def _note_entry(self, slot: LogicalNodeId, entry: StoredAttempt) -> None:
        """Note the version of a new entry, and whether a shutdown has given up its outputs."""
        self.versions[slot] = self.version
        self._lost_outputs.pop(slot, None)  # An abandoned fetch may still have completed.
        if entry.life and type(entry.life.fetch) is NotFetched and not self._shape.groups:
            self._lost_outputs[slot] = entry.life.fetch.reason

    def take_new_resting(self) -> tuple[StoredAttempt, ...] | None:
        """Return the results that are new since the last call, or None if an older one changed."""
        new, self._new_resting = self._new_resting, {}
        return None if new is None else tuple(new.values())

    def stored(
        self, resting: tuple[StoredAttempt, ...] | None = None, *, is_last: bool = False
    ) -> Stored:
        """Return the content to write to the state file, with the results `resting`, or else all.

        Each new machine for a node gets an attempt id from a counter.  The counter is saved with
        some headroom, so that ids handed out just before a crash are not reused.  Pass
        `is_last=True` for the final write, which saves the exact value.
        """
        attempts = (*map(self._billed, self._attempts.values()), *self._without_provider)
        self._resting_specs = +self._resting_specs
        used = {attempt.spec for attempt in attempts} | self._resting_specs.keys()
        self._specs = {
            group: kept
            for group, specs in self._specs.items()
            if (kept := {key: spec for key, spec in specs.items() if key in used})
        }
        specs = {key: spec for of_group in self._specs.values() for key, spec in of_group.items()}
        following = self._view.next_attempt_id + (0 if is_last else RESERVED_IDS)
        restarts = {} if self._draining else dict(self._restarts)
        self._peers = {group: hosts for group, hosts in self._peers.items() if group in self._specs}
        gatherings = {
            group: replace(gathering, since=gathering.since and self._to_wall_time(gathering.since))
            for group, gathering in self._gatherings.items()
        }
        return Stored(
            self._shape,
            min(following, ATTEMPT_ID_MAX),
            self._draining,
            attempts,
            specs,
            restarts,
            resting=tuple(self._resting.values()) if resting is None else resting,
            peers=dict(self._peers),
            spent=self._account.closed,
            spent_by_provider=self._account.closed_by_provider,
            used_up=self._account.used_up,
            rented_up_to=self._account.rented_up_to,
            gatherings=gatherings,
            waits_since={n: self._to_wall_time(at) for n, at in self._waits_since.items()},
            vain_requests=self._vain_requests,
            lost_outputs=dict(self._lost_outputs),
        )

    def _billed(self, entry: StoredAttempt) -> StoredAttempt:
        if entry.bill is None or self._billed_at is None:
            return entry
        bill = entry.bill.at_rate(entry.bill.rate, self._billed_at)
        return replace(entry, bill=replace(bill, since=self._to_wall_time(bill.since)))

    def timeout_for(self, slot: LogicalNodeId) -> timedelta | None:
        """Return how long to postpone destroying the machine of the node `slot` if the state file
        cannot be written.

        This protects a job that has succeeded, because its machine then holds the only proof of
        that.  Return None, meaning no delay, for any other node and during a shutdown.
        """
        entry, node = self._attempts.get(slot), self._view.node(slot)
        if self._draining or node is None or entry is None or entry.life is None:
            return None
        return lifecycle_of(node).fetch_timeout if entry.life.has_succeeded else None

    def _entry(
        self, slot: LogicalNodeId, node: ManagedNode, seen: ManagedNode | None
    ) -> StoredAttempt:
        record, before = node.record, self._attempts.get(slot)
        life = node.life
        if life is not None and life.peers and life.runs:
            self._peers[record.group_id] = life.peers
        has_same_spec = life is None or (seen is not None and seen.record.desired is record.desired)
        if before is not None and before.attempt == node.attempt and has_same_spec:
            node_id, key = before.node, before.spec
        else:
            node_id = identity_in(record.run_id, slot, node.attempt).node
            key = self._key(record.desired)
        inherited_lease = self._found.get(node.attempt) if node.retry.ambiguous_operation else None
        ready = record.ready or node.attach_until is not None
        return StoredAttempt(
            node_id,
            node.attempt,
            key,
            record.lease or inherited_lease,
            ready,
            not is_live(node),
            node.addresses,
            node.started_at,
            node.trial_time,
            life and self._stored_life(node, life, seen, before),
            node.bill,
            cost=self._view.cost_of(slot),
            values=record.desired.values,
            unusable=node.failed_rentals % RENTALS_MAX,  # A takeover ends the pause after those.
        )

    def _stored_life(
        self, node: ManagedNode, life: Life, seen: ManagedNode | None, before: StoredAttempt | None
    ) -> Life | None:
        """Return what is stored of `life`.  `before` is the entry of the earlier state `seen`."""
        if self._keeps_pauses:
            pause = max(filter(None, (life.next_at, node.retry.restart_at)), default=None)
            return replace(_lasting(life), next_at=pause)
        return before.life if before and seen and seen.life is life else _lasting(life)

    def _key(self, spec: LogicalNodeSpec) -> int:
        shared, known = shared_part(spec), self._specs.setdefault(spec.group_id, {})
        for key, other in known.items():
            if other == shared:
                return key
        self._keys += 1
        known[self._keys] = shared
        return self._keys


def _lasting(life: Life) -> Life:
    """Return a command's state without the fields that are not saved to disk, such as its next
    retry time and download progress.
    """
    fetch = None if type(life.fetch) is Fetching else life.fetch
    return replace(
        life,
        peers=(),
        inputs=(),
        shared=(),
        unwatched_s=0,
        next_at=None,
        fetch=fetch,
        fetched_most=0,
        stuck_since=None,
    )
