"""Shares one listing among all nodes of a run, so that more nodes need no more `list` calls."""

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import chain

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.machines import Address, Machine
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import OWNER, Ownership
from cluster_reconciler.executors.providers.remote.clock import (
    monotonic,
    wait_for_event,
    wait_for_future,
)
from cluster_reconciler.executors.providers.remote.machines.addresses import NoAddressYet
from cluster_reconciler.executors.providers.remote.machines.checked_machines import CheckedMachines
from cluster_reconciler.executors.providers.remote.pacing import (
    CLOSED,
    BurstRateLimit,
    run_in_background,
)
from cluster_reconciler.executors.providers.remote.transport.login_backoff import ON_PROMPT
from cluster_reconciler.messages import AttemptIdentity, RunId

CACHE_S = 2.0
"""The seconds for which the provider's machine list is cached.  Checks that a machine is gone
bypass the cache, except for `listing_after_lease_check`.
"""
BRIEF_WAIT_S = 3.0
"""The seconds to wait for a new machine list before using the cached one.  The wait is short
because it blocks all other operations on the node, including its destruction.
"""
HANG_TIMEOUT_S = 15.0
GAP_S, AT_ONCE = 1.0, 20
NEAR_S = 2.0
"""The longest rate-limit delay in seconds for which a caller waits for a new machine list instead
of using the cached one.
"""
SLOW_S = 10.0
"""If a scheduler's machines may be listed less often than once in this many seconds, callers avoid
waiting for a new list.  See `MachineLister.is_slow`.
"""
RETRY_AFTER_ERROR_S = 5.0
"""The minimum seconds between a failed listing and one that bypasses the rate limit."""


class MachineListing(Struct, frozen=True):
    """A snapshot of one run's machines, as the provider listed them."""

    run_id: RunId
    began: float
    """The monotonic time at which this machine list was requested.  Later changes may be missing
    from it.
    """
    machines: Mapping[AttemptIdentity, Sequence[Machine]]
    ended: Mapping[str, Machine] = {}
    """The machines that are still listed but have ended for good, by machine id.  They are not
    keyed by attempt, because an earlier run with the same id may have used the same attempt
    numbers.
    """

    def unended_machines(self) -> Iterator[Machine]:
        """Iterate over all listed machines that have not ended."""
        return chain.from_iterable(self.machines.values())

    def find(self, identity: AttemptIdentity, machine: str | None = None) -> Machine | None:
        """Return the listed machine of the node `identity`, or None if there is none.

        If the node has several, prefer the one whose id is `machine`, and then one that is alive.
        Machines that are known to have ended are searched only if `machine` is given.
        """
        entries = self.machines.get(identity, ())
        if machine and machine in self.ended and all(entry.id != machine for entry in entries):
            return self.ended[machine]
        return max(entries, key=lambda entry: (entry.id == machine, entry.alive), default=None)


class ListingRequestState(Struct):
    """The timing, latest result and latest error of the requests that list one run's machines."""

    next: Future[MachineListing] | None = None
    """The request for the machine list that is scheduled but has not begun.  All callers that need
    a fresh list share it.
    """
    last: Future[MachineListing] | None = None
    began: float = 0.0
    ended: float = 0.0
    took: float = 0.0
    newest: MachineListing | None = None
    error: str = ""
    """The error of the latest finished request for the machine list.  Empty if that request
    succeeded.  A request that hangs or waits for a login also sets it.
    """
    failed_at: float = -math.inf
    """When a request last failed, or was last seen to wait for a login."""
    checked: float = -math.inf
    """When the list that the latest lease check got was requested."""

    @property
    def is_running(self) -> bool:
        """Return whether the latest request for the machine list is still in progress."""
        return self.ended < self.began

    @property
    def timeout(self) -> float:
        """Return the seconds after which a request for the machine list counts as hanging."""
        return HANG_TIMEOUT_S + 3 * self.took

    @property
    def hangs(self) -> bool:
        """Return whether the latest request for the machine list has been running for longer than
        `timeout`.
        """
        return self.is_running and monotonic() > self.began + self.timeout

    @property
    def has_recent_error(self) -> bool:
        """Return whether `error` is recent enough to explain why a request hangs."""
        return bool(self.error) and monotonic() < self.failed_at + 2 * self.timeout


class MachineLister:
    """Lists a run's machines, and shares each call and its result among callers.  Thread-safe."""

    is_slow = False
    """Whether the rate limit allows listing the machines so rarely that callers should avoid
    waiting for a new list.
    """

    def __init__(
        self,
        machines: CheckedMachines,
        ownership: Ownership,
        on_listing: Callable[[MachineListing], None],
    ) -> None:
        """Create an empty cache for the provider's lists of machines.

        When a list arrives, `on_listing` is called with it before any waiting caller gets it.  The
        callback is skipped if a more recent list has already arrived.
        """
        self._machines, self._ownership, self._on_listing = machines, ownership, on_listing
        self._lock = threading.RLock()
        self._callback_lock = threading.Lock()
        self._runs: dict[RunId, ListingRequestState] = {}
        self._allowance = BurstRateLimit(GAP_S, AT_ONCE)
        self._pacer = machines.pacers["list"]

    def request_state(self, run_id: RunId) -> ListingRequestState:
        """Return the state of the requests that list this run's machines.  Other classes must not
        modify it.
        """
        return self._runs.get(run_id) or self._runs.setdefault(run_id, ListingRequestState())

    def list_directly(self, run_id: RunId) -> MachineListing:
        """Request the run's machine list from the provider in the calling thread, bypassing the
        cache.
        """
        began = monotonic()
        return self._group_by_attempt(
            run_id, began, self._machines.list(self._ownership.tags_of_run(run_id))
        )

    def list_all_runs(self) -> Sequence[Machine]:
        """Return this user's machines of all runs, except ended ones, bypassing the cache."""
        machines = self._machines.list({OWNER: self._ownership.owner})
        return [machine for machine in machines if not machine.is_over]

    def _group_by_attempt(
        self, run_id: RunId, began: float, entries: Sequence[Machine]
    ) -> MachineListing:
        """Sort the run's machines among `entries` by the attempt that their tags name.

        Machines that have ended for good are kept separately, by id.
        """
        machines: dict[AttemptIdentity, list[Machine]] = {}
        ended = {}
        for machine in entries:
            identity = self._ownership.identity_from_tags(machine.tags)
            if identity and identity.run_id == run_id:
                if machine.is_over:
                    ended[machine.id] = replace(machine, alive=False)
                else:
                    machines.setdefault(identity, []).append(machine)
        return MachineListing(run_id, began, machines, ended)

    def request_listing(self, run_id: RunId) -> Future[MachineListing]:
        """Ask the provider for the run's machines in the background, and return a future for the
        answer.

        If such a request is already scheduled and has not begun, return its future instead.
        """
        with self._lock:
            calls = self.request_state(run_id)
            if calls.next is None:
                calls.next = run_in_background(
                    "listing", partial(self._run_listing_request, run_id, calls)
                )
            return calls.next

    def fresh_listing(self, run_id: RunId) -> MachineListing:
        """Request the run's machine list and wait for it.  Use this to check that a machine is
        gone, which a cached list cannot prove.
        """
        answer = self.request_listing(run_id)
        asked_at = monotonic()
        timeout = self.request_state(run_id).timeout
        while (left := max(asked_at, self._pacer.free_at) + timeout - monotonic()) > 0:
            if wait_for_future(answer, left):
                return answer.result()
        raise self._timeout_error(run_id, timeout)

    def _timeout_error(self, run_id: RunId, timeout: float) -> ProviderError:
        """Build the error for a request that has not ended in `timeout` seconds."""
        calls = self.request_state(run_id)
        if calls.has_recent_error:
            return ProviderError(calls.error)
        return ProviderError(
            f"the provider's machines cannot be listed: the call {self._machines.name}.list has "
            f"not returned for {timeout:.0f} s"
        )

    def list_for_lease_check(self, run_id: RunId) -> MachineListing:
        """Ask the provider for the run's machines, for the periodic check that they still exist.

        This waits for the answer with no timeout, so code that destroys machines must not call it.
        """
        listed = self.request_listing(run_id).result()
        self.request_state(run_id).checked = listed.began
        return listed

    def listing_after_lease_check(self, run_id: RunId) -> MachineListing:
        """Return a recent list that can confirm the latest lease check's, because it is newer.

        An empty list is never reused, because it may be the provider's mistake.
        """
        with self._lock:
            calls = self.request_state(run_id)
            is_recent = not calls.error and monotonic() < calls.ended + CACHE_S
            listed = calls.newest if is_recent else None
            if listed is not None and listed.machines and listed.began > calls.checked:
                return listed
        return self.fresh_listing(run_id)

    def listed_address(
        self, identity: AttemptIdentity, machine: str, *, is_urgent: bool
    ) -> Address | None:
        """Return the machine's address from a recent machine list, or None if it has none.

        This is used for providers whose lists include addresses (`Traits.lists_addresses`).
        """
        if (listed := self.recent_listing(identity.run_id)) is None:
            if self._machines.traits.lists_ends and not is_urgent:
                # `lists_ends` means that the provider is a scheduler.  Raise no error, because
                # `SchedulerMachineSource.lookup_endpoint` tells the user why the machine list is
                # missing.
                return None
            raise NoAddressYet(
                f"the machine's address is not known, because the call {self._machines.name}.list "
                "has not returned yet"
            )
        entry = listed.find(identity, machine)
        if entry is None or entry.id != machine or not (entry.alive or entry.is_offline):
            return None
        return self._machines.validate_address("list", entry.address)

    def recent_listing(self, run_id: RunId) -> MachineListing | None:
        """Return the run's machine list, waiting briefly for a new one if the cached list is old.

        Return None if no list has arrived yet.  If the request fails, its error is raised.
        """
        with self._lock:
            calls = self.request_state(run_id)
            is_old = not calls.is_running and monotonic() >= calls.ended + CACHE_S
            answer = None if is_old or calls.hangs else calls.last
        answer = answer or self.request_listing(run_id)
        return answer.result() if wait_for_future(answer, BRIEF_WAIT_S) else calls.newest

    def refresh(self, run_id: RunId) -> None:
        """Request the run's machine list and wait briefly for it, ignoring any error."""
        wait_for_future(self.request_listing(run_id), BRIEF_WAIT_S)

    def cached_listing(self, run_id: RunId) -> MachineListing | None:
        """Return the run's cached machine list, however old it is, or None if there is none."""
        return self.request_state(run_id).newest

    def invalidate_cache(self, identity: AttemptIdentity) -> None:
        """Invalidate the cached machine list, because this node's machine has been destroyed."""
        with self._lock:
            calls = self.request_state(identity.run_id)
            if not calls.is_running:
                calls.last = None

    def _run_listing_request(self, run_id: RunId, calls: ListingRequestState) -> MachineListing:
        """Ask the provider for the run's machines once the rate limit allows, and cache the list.

        The request's timing and any error are noted in `calls`.
        """
        if calls.last is not None:
            wait_for_future(calls.last, calls.began + calls.timeout - monotonic())
        with self._lock:
            pause = max(self._allowance.seconds_until_allowed(), self._pacer.free_at - monotonic())
            self._allowance.use()
        is_closed = wait_for_event(self._machines.closed, pause)
        with self._lock:
            if calls.is_running and not calls.has_recent_error:
                calls.error = f"{self._machines.name}.list does not return"
            calls.last, calls.next = calls.next, None
            calls.began = began = monotonic()

        def note_error(text: str) -> None:
            """Store why this request fails or waits for a login, unless a newer one has ended.

            An overtaken request counts too, because every request may be that slow to fail.
            """
            with self._lock:
                if calls.ended <= began:
                    calls.error, calls.failed_at = text, monotonic()

        error, listening = "", ON_PROMPT.set(note_error)
        try:
            if is_closed:
                raise ProviderError(CLOSED)
            listed = self.list_directly(run_id)
            with self._callback_lock:
                if calls.newest is None or calls.newest.began <= listed.began:
                    calls.newest, calls.took = listed, monotonic() - began
                    self._on_listing(listed)
        except ProviderError as raised:
            note_error(error := str(raised))
            raise
        finally:
            ON_PROMPT.reset(listening)
            with self._lock:
                if calls.began == began:
                    calls.ended, calls.error = monotonic(), error
        return listed


class SchedulerMachineLister(MachineLister):
    """Lists a scheduler's machines.  Callers get a cached list instead of a long wait for the rate
    limit.
    """

    def __init__(
        self,
        machines: CheckedMachines,
        ownership: Ownership,
        on_listing: Callable[[MachineListing], None],
    ) -> None:
        super().__init__(machines, ownership, on_listing)
        self.is_watched: Callable[[RunId], bool] = lambda _run_id: False
        """A callback that returns whether a background thread keeps this run's machine list up to
        date.
        """
        self.is_slow = self._pacer.seconds > SLOW_S
        self._gone: dict[str, float] = {}
        """The time at which each recently destroyed machine was confirmed gone, by id.  It is used
        to remove those machines from lists that were requested earlier.
        """
        self._of_owner: tuple[float, Sequence[Machine]] | None = None

    def next_allowed_time(self, run_id: RunId) -> float:
        """Return the earliest monotonic time at which the rate limit allows listing the machines
        again.
        """
        calls = self.request_state(run_id)
        return max(self._pacer.free_at, calls.began + self._pacer.seconds if calls.began else 0.0)

    def may_list_soon(self, run_id: RunId) -> bool:
        """Return whether the rate limit allows asking the scheduler for its machines again soon."""
        return self.next_allowed_time(run_id) <= monotonic() + NEAR_S

    def is_listing_request_pending(self, run_id: RunId) -> bool:
        """Return whether a request for the run's machine list is scheduled, or is running and not
        overdue.
        """
        with self._lock:
            calls = self.request_state(run_id)
            return calls.next is not None or (calls.is_running and not calls.hangs)

    def last_error(self, run_id: RunId) -> str:
        """Return why the latest request for the machine list failed, or "" if it did not fail."""
        with self._lock:
            calls = self.request_state(run_id)
            if calls.hangs and not calls.has_recent_error:
                return f"{self._machines.name}.list does not return"
            return calls.error

    def fresh_listing(self, run_id: RunId) -> MachineListing:
        """Ask the scheduler for the run's machines, and return them.

        If the rate limit would cause a long wait, return the previous answer.
        `MachineListing.began` shows its age.
        """
        answer = self._request_or_reuse_listing(run_id)
        timeout = self.request_state(run_id).timeout + NEAR_S
        if not wait_for_future(answer, timeout):
            raise self._timeout_error(run_id, timeout)
        listed = answer.result()
        return self.cached_listing(run_id) or listed

    def list_for_lease_check(self, run_id: RunId) -> MachineListing:
        """Ask the scheduler for the run's machines, for the periodic check that they still exist.

        A failed request normally raises ProviderError.  But if a background thread is polling the
        scheduler too, that thread already warns the user.  The last successful list is then
        returned, if there is one.
        """
        try:
            return self.fresh_listing(run_id)
        except ProviderError:
            listed = self.cached_listing(run_id)
            if listed is not None and self.is_watched(run_id):
                return listed
            raise

    def recent_listing(self, run_id: RunId) -> MachineListing | None:
        """Return the run's machines as the scheduler last listed them, or None if no list has
        arrived yet.

        This does not raise if the scheduler cannot be queried.  The method `last_error` returns
        that error.
        """
        if not self.is_watched(run_id):
            self.refresh(run_id)
        return self.cached_listing(run_id)

    def refresh(self, run_id: RunId) -> None:
        """Update the cached machine list, waiting only briefly for the scheduler's answer.

        No new request is sent if the rate limit would delay it for long.
        """
        wait_for_future(self._request_or_reuse_listing(run_id), BRIEF_WAIT_S)

    def force_refresh(self, run_id: RunId, since: float) -> None:
        """Update the cached machine list if it is from before the monotonic time `since`, even if
        the rate limit forbids it, and wait briefly.

        Callers share a request that is under way.  A failed request is repeated only after
        `RETRY_AFTER_ERROR_S`.
        """
        with self._lock:
            calls = self.request_state(run_id)
            if calls.newest is not None and calls.newest.began >= since:
                return
            if calls.last is not None and calls.is_running and not calls.hangs:
                answer = calls.last
            elif calls.error and monotonic() < calls.began + RETRY_AFTER_ERROR_S:
                return
            else:
                self._pacer.allow_next_call_now()
                answer = self.request_listing(run_id)
        wait_for_future(answer, BRIEF_WAIT_S)

    def list_all_runs(self) -> Sequence[Machine]:
        """Return this user's machines of all runs.  The result is cached, so that garbage
        collection need not ask the scheduler again for each run.
        """
        began = monotonic()
        self._of_owner = began, super().list_all_runs()
        return self._of_owner[1]

    def list_directly(self, run_id: RunId) -> MachineListing:
        """List the run's machines in the calling thread, leaving out those confirmed as gone."""
        listed = super().list_directly(run_id)
        with self._lock:
            self._gone = {machine: at for machine, at in self._gone.items() if at > listed.began}
            return self._without_destroyed_machines(listed)

    def mark_gone(self, run_id: RunId, machine: str) -> None:
        """Record that a machine is gone, so that listings that began earlier no longer show it."""
        with self._callback_lock, self._lock:
            self._gone[machine] = monotonic()
            calls = self.request_state(run_id)
            calls.newest = calls.newest and self._without_destroyed_machines(calls.newest)

    def _without_destroyed_machines(self, listed: MachineListing) -> MachineListing:
        """Return a copy of the scheduler's list without the machines that we know to be gone."""
        machines = {}
        for identity, entries in listed.machines.items():
            remaining = [entry for entry in entries if entry.id not in self._gone]
            if remaining:
                machines[identity] = remaining
        return replace(listed, machines=machines)

    def _request_or_reuse_listing(self, run_id: RunId) -> Future[MachineListing]:
        """Request a new machine list if the rate limit allows it soon, or else reuse the last."""
        with self._lock:
            calls = self.request_state(run_id)
            if self.may_list_soon(run_id):
                return self.request_listing(run_id)
            if calls.last is None and self._of_owner is not None:
                calls.newest, calls.last = self._group_by_attempt(run_id, *self._of_owner), Future()
                calls.last.set_result(calls.newest)
            return calls.last or self.request_listing(run_id)
