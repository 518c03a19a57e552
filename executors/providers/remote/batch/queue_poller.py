"""Polls a scheduler for the state of its machines.  Unlike a cloud's, its listing is trusted.

One thread decides when to list: soon after a change, and then ever less often.  Consecutive create
and destroy calls count as one change, so more nodes do not cause more listings.
"""

import math
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial

from msgspec import field

from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.provider import (
    BootstrapContext,
    HearsLosses,
    ProviderError,
    Wait,
    scheduler_wait,
)
from cluster_reconciler.executors.providers.common.keeper_program import agent_program
from cluster_reconciler.executors.providers.remote.agent.links import Links
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.batch.pending_exits import HeldEnd, PendingExit
from cluster_reconciler.executors.providers.remote.clock import monotonic, wait_for_event, wait_with
from cluster_reconciler.executors.providers.remote.machines.listing import Listed, QueueListing
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord, LeaseRecords
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.executors.text import printable, some
from cluster_reconciler.messages import AttemptIdentity, RunId, WaitKind
from cluster_reconciler.messages.addresses import group_of

GAP_MIN_S, GAP_MAX_S, GAP_SHARE = 0.15, 5.0, 0.5
"""The limits, in seconds, on the interval for polling the scheduler while a machine is not
connected.  Within them, the interval is `GAP_SHARE` times the time since the machine's state last
changed.
"""
ALONE_S = 2.0
"""The least seconds between polls for a job that starts by itself, and so does not wait for one."""
IDLE_S = 8.0
"""The seconds between polls of the scheduler while all machines are connected."""
QUIET_S = 0.15
"""The seconds without a request to create or destroy a machine after which a burst of such requests
counts as over, and the scheduler is polled.
"""
LOOKUP_S, LOOKUP_MAX_S = 0.01, 30.0
"""The settings for how long a queued node pauses before it asks for its machine's address again.

Each waiting node adds `LOOKUP_S` seconds to the minimum pause.  If the scheduler may not be polled
yet, the pause is extended, up to `LOOKUP_MAX_S` seconds.
"""
MEET_S, MEET_MOST = 0.3, 32
"""The most seconds that a node which asks for its machine's address waits for fresh data, if the
scheduler is about to be polled.

With more than `MEET_MOST` machines, nodes do not wait, because they would hold each other up.
"""
TICK_S = 0.5
CAUSE_S = 5.0
"""The seconds to wait for a scheduler to report why a machine has ended."""
FETCH_FIRST_S = 2.0
"""The seconds to wait for a scheduler to report why a machine is ending, if outputs must still be
downloaded from that machine.
"""
SILENT_S = 5.0
"""The seconds for which a machine may fail to answer before the user gets a warning."""
NEXT_LISTING = scheduler_wait("its next listing (poll_interval)", WaitKind.SCHEDULER)
UNLISTED = scheduler_wait("a listing that has its machine", WaitKind.SCHEDULER)
WORTH_S = 2.0
"""The seconds that a node must wait in the queue before a progress line is printed."""
AGAIN_S = 600.0
"""The seconds for which a message about why a group is queued is not printed again.  The period
restarts each time the scheduler gives the same reason.
"""


class QueueRecord(LeaseRecord):
    """What we know about one machine requested from a batch scheduler, such as whether it is queued
    or why it was lost.
    """

    cause: str = ""
    """Why the machine is lost.  Empty until the loss is reported."""
    dead_since: float | None = None
    """The time at which the scheduler first listed the machine as not alive, or None."""
    changed_at: float = field(default_factory=monotonic)
    """The time at which the machine's state last changed.  The scheduler is polled more often
    shortly after a change.
    """
    destroyed_at: float | None = None
    """When a request to destroy the machine was first accepted."""
    destroy_again_at: float = -math.inf
    was_queued: bool = False
    """Whether the machine was still in the scheduler's queue at the latest check for its address.
    """
    sought_since: float | None = None
    """When the stop that is under way first needed a listing out of turn, or None."""
    cut_off: RemoteNode | None = None
    """The node on this machine that could not be stopped because the scheduler's server was down,
    or None.
    """
    is_quiet: bool = False
    """Whether it is certain that no command runs on the machine.  Only meaningful once the machine
    is being destroyed.
    """
    exit_code: int | None = None
    """The exit code of the machine's latest command, if the command exited by itself."""
    exits: bool = False
    """Whether the machine's batch job has agreed to exit by itself with its command's exit code, so
    that it need not be cancelled.
    """
    exit: PendingExit = field(default_factory=PendingExit)

    @property
    def needs_polling(self) -> bool:
        """Return whether the scheduler must be polled for this machine."""
        return self.machine is not None or self.is_unconfirmed or self.is_ending


class QueueNews:
    """Reports queue waits and scheduler outages to the user, without repeating a message for each
    node.  Thread-safe.
    """

    def __init__(self, kind: str, links: Links) -> None:
        self._kind, self._links, settings = kind, links, links.settings
        key = "unattended" if settings.unattended > settings.lost_after else "lost_after"
        self._timeout = f"{format_duration(timedelta(seconds=settings.orphan_after))} (`{key}`)"
        self._lock = threading.Lock()
        self._since: dict[AttemptIdentity, float] = {}
        self._seen_at: dict[tuple[str, str], float] = {}
        self._trouble = ""

    def waits(self, identity: AttemptIdentity, reason: str | None) -> None:
        """Record why a node is queued, and print the reason if it is new for the node's group.

        Call this each time the node is found waiting, and with None when the wait ends.
        """
        with self._lock:
            if reason is None:
                self._since.pop(identity, None)
                return
            now = monotonic()
            group = group_of(identity.node)
            if now < self._since.setdefault(identity, now) + WORTH_S:
                return
            key = group, re.sub(r"\d+", "0", reason)  # Counts and expected times keep changing.
            is_news = now > self._seen_at.get(key, -AGAIN_S) + AGAIN_S
            self._seen_at[key] = now
        if is_news:
            self._links.notices.progress(printable(f"group {group} waits for {reason}"))

    def show(self, error: str, silent: dict[str, str]) -> None:
        """Set or clear the warning about an unreachable scheduler or unreachable machines.

        `error` says why the latest poll of the scheduler failed, if it did.  `silent` has the
        connection error of each node that should be running but does not answer.
        """
        kind, notices = self._kind, self._links.notices
        if error:
            trouble = "server"
        elif silent:
            trouble = "links"
        else:
            trouble = ""
        with self._lock:
            before, self._trouble = self._trouble, trouble
        if trouble == before:
            return
        text = None
        if error:
            text = (
                f"provider {kind} cannot list its machines: {error}; queued nodes keep their "
                f"places, and the others get {self._timeout} to answer"
            )
        elif silent:
            names = sorted(silent)
            text = f"no answer from {some(names)}: {silent[names[0]]}"
        if before == "server":
            notices.progress(f"provider {kind} lists its machines again")
        notices.warn(f"scheduler {kind}", text)


class QueuePoller:
    """Lists a scheduler's machines in the background, and reports those that end.  Thread-safe."""

    def __init__(self, records: LeaseRecords[QueueRecord]) -> None:
        runner = records.runner
        self._records, self._machines, self._links = records, records.machines, runner.links
        self.listing = QueueListing(self._machines, runner.ownership, self._take)
        self.listing.is_watched = self._is_watched
        self.on_listing: Callable[[Listed], None] = lambda _listed: None
        self.on_judged: Callable[[QueueRecord], None] = lambda _record: None
        self.report_end: Callable[[QueueRecord, BootstrapContext, str], None] | None = None
        """An optional callback that reports the outcome of a command whose machine was lost before
        the command was seen to end.
        """
        self.news = QueueNews(runner.kind, runner.links)
        self.listed = threading.Condition()
        """A condition variable that is notified after each successful poll of the scheduler."""
        self._lock = threading.Lock()
        self._woken = threading.Event()
        self._is_polling = False
        self._due: dict[RunId, float] = {}
        """The monotonic time at which the scheduler is next polled for each run's machines."""
        self._began = self._urged_at = self._changed_at = -math.inf
        self._changing, self._has_packed = 0, False
        self._least = 0.0
        """The minimum seconds between polls of the scheduler.  It grows with the number of waiting
        nodes, so that all can read one result before the next arrives.
        """
        self._judged: dict[RunId, float] = {}
        """For each run, the start time of the latest scheduler poll whose result has been fully
        processed.
        """

    # -- when to list -----------------------------------------------------------------------------

    def wake(self) -> None:
        """Have the scheduler polled as soon as possible, because a machine's state may have
        changed.  Never blocks.
        """
        self._urged_at = monotonic()
        self.watch()

    def watch(self) -> None:
        """Start the polling thread unless it is running.  It ends when no machines are left."""
        with self._lock:
            self._woken.set()
            if not self._is_polling:
                self._is_polling, self._began = True, monotonic()
                in_background("poller", self._poll)

    def _is_watched(self, run_id: RunId) -> bool:
        is_watched = any(record.needs_polling for record in self._records.of_run(run_id))
        if is_watched and not self._is_polling:
            self.watch()
        return is_watched

    @contextmanager
    def changing(self, identity: AttemptIdentity) -> Iterator[None]:
        """Postpone polling while the `with` block creates or destroys a machine, so that a burst of
        such requests is followed by a single poll of the scheduler.
        """
        with self._lock:
            self._changing += 1
        try:
            yield
        finally:
            with self._lock:
                self._changing -= 1
                self._changed_at = monotonic()
            if (record := self._records.get(identity)) is not None:
                record.changed_at = monotonic()
            self.watch()

    def _poll(self) -> None:
        while True:
            with self._lock:
                self._woken.clear()
                watched = [
                    record for record in self._records.copy().values() if record.needs_polling
                ]
                if not watched or self._machines.closed.is_set():
                    self._is_polling, self._due = False, {}
                    break
            runs = {record.identity.run_id for record in watched}
            self._due = {run_id: self._due_at(run_id, watched) for run_id in runs}
            pause = TICK_S
            for run_id, due in self._due.items():
                if not self.listing.is_pending(run_id):
                    pause = min(pause, due - monotonic())
                    if due <= monotonic():
                        self.listing.ask(run_id).add_done_callback(lambda _: self._woken.set())
            with suppress(ProviderError):  # The provider is closed.
                self._tick(watched)
            wait_for_event(self._machines.closed, 0.02)
            wait_for_event(self._woken, max(0.0, pause - 0.02))
        self.news.show("", {})

    def _due_at(self, run_id: RunId, watched: Sequence[QueueRecord]) -> float:
        """Return the monotonic time at which to poll the scheduler next for this run's machines."""
        calls = self.listing.calls(run_id)
        if not calls.began and not any(record.is_new for record in watched):
            return self._began + GAP_MAX_S / 2  # A takeover is about to ask for a listing itself.
        gaps = [
            _gap_after(calls.began, record)
            for record in watched
            if record.identity.run_id == run_id
            if not (record.has_ended_for_good or self._is_calm(record))
        ]
        least = self._least = min(LOOKUP_S * len(gaps), GAP_MAX_S)
        last = max(calls.began, calls.ended)
        due = last + max(min(gaps, default=IDLE_S), least)
        if self._urged_at > calls.began:
            due = calls.began + GAP_MIN_S
        elif self._changing or self._changed_at > calls.began:
            quiet = max(QUIET_S, least, 2 * self._machines.pacers["create"].seconds)
            ends = math.inf if self._changing else max(self._changed_at + quiet, last + QUIET_S)
            due = min(ends, max(last, self._began) + GAP_MAX_S)
        return max(due, self.listing.allowed_at(run_id))

    def has_ended(self, record: QueueRecord) -> bool:
        """Return whether the scheduler's latest list of machines confirms that this machine has
        been destroyed.
        """
        listed = self.listing.newest(record.identity.run_id)
        machine = record.machine
        if record.destroyed_at is None or listed is None:
            return False
        if any(entry.id == machine for entry in listed.machines.get(record.identity, ())):
            return False
        return listed.began > record.destroyed_at or machine in listed.ended or bool(record.cause)

    def _is_calm(self, record: QueueRecord) -> bool:
        """Return whether no change of the machine is expected, so that slow polling is enough."""
        if record.is_ending:
            return self.has_ended(record)
        node = record.node
        if node is None or not record.answers or node.link.is_ending:
            return False
        return record.dead_since is None and record.exit.held is None

    def wait_for_near_listing(self, run_id: RunId) -> None:
        """Wait briefly if the scheduler is about to be polled, so that the caller sees the new
        result.
        """
        is_near = self._due.get(run_id, math.inf) < monotonic() + MEET_S / 2
        is_near |= self.listing.is_pending(run_id)
        if is_near and len(self._records) <= MEET_MOST and not self.listing.trouble(run_id):
            with self.listed:
                wait_with(self.listed.wait, MEET_S)

    def seconds_to_next_lookup(self, record: QueueRecord) -> float:
        """Return the seconds to wait before checking again whether this machine is reachable."""
        now = monotonic()
        run_id = record.identity.run_id
        gap = _gap(now - record.changed_at)
        took = self.listing.calls(run_id).took
        listed_at = max(self._due.get(run_id, now), now) + took + 0.05
        seconds = max(min(gap, listed_at - now), gap / 3, self._least)
        if record.node is None:  # Only a listing can bring its address.
            seconds = max(seconds, min(self.listing.allowed_at(run_id) - now, LOOKUP_MAX_S))
        return seconds

    # -- what follows -----------------------------------------------------------------------------

    def _take(self, listed: Listed) -> None:
        self.on_listing(listed)
        if not self._has_packed and any(machine.is_queued for machine in listed.all()):
            self._has_packed = True
            in_background("packing", agent_program)  # Else the first link holds up all others.
        for record in self._records.of_run(listed.run_id):
            if (entry := listed.find(record.identity, record.machine)) is not None:
                self._note(record, entry)
            self._judge(record, listed, entry)
            self.on_judged(record)
        if self.listing.calls(listed.run_id).error:  # This is still the previous listing's error.
            self._links.run(self._links.try_now())
        with self.listed:
            self._judged[listed.run_id] = listed.began
            self.listed.notify_all()

    def inherit(self, record: QueueRecord) -> None:
        """Start watching a machine that an earlier reconciler created.  Report it as lost if the
        scheduler already lists it as ended.
        """
        listed = self.listing.newest(record.identity.run_id)
        if listed is not None and record.listed is not None:
            self._judge(record, listed, record.listed)
        else:
            self._changed_at = monotonic()
        self.watch()

    def _note(self, record: QueueRecord, entry: Machine) -> None:
        before = record.listed
        if before is not None and _stage(before) != _stage(entry):
            record.changed_at = monotonic()
            if before.is_queued and (node := record.node) is not None:
                self._links.run(self._links.try_now(node.link))
        self._records.note(record, entry)

    def _judge(self, record: QueueRecord, listed: Listed, entry: Machine | None) -> None:
        """After a poll of the scheduler, report the machine in `record` as lost if it has ended or
        disappeared.

        `listed` is the poll's result, and `entry` is this machine's line in it, or None if it was
        not listed.
        """
        if record.machine is None:
            record.is_unconfirmed &= entry is not None or listed.began < record.settled_at
        elif record.is_ending:
            return
        elif entry is None:
            # A wrong filter may hide a machine that answers.  A deleted one soon stops answering.
            if record.is_due(listed.began) and not self._is_calm(record):
                held, last = record.exit.held, record.listed
                if held is None or held.is_abnormal or not record.answers:
                    name = self._records.name_of(record.machine)
                    gone = f"{name} is gone: it was deleted, or ended unseen"
                    reason = self._records.why_stopped(last) if last and last.cause else gone
                    self._give_up(record, reason)
        elif entry.alive or record.offline_timeout():
            record.dead_since = None
        elif record.has_had_login or not entry.never_starts:
            record.dead_since = record.dead_since or monotonic()
            is_final = entry.cause or entry.is_over or not self.listing.is_near(listed.run_id)
            if is_final or record.has_died:
                self._give_up(record, self._records.why_stopped(entry))

    def _give_up(self, record: QueueRecord, reason: str) -> None:
        """Report the machine as lost, even if it still answers: the scheduler is about to
        end it."""
        if record.is_ending:
            return
        is_news = not record.has_died
        record.cause, record.has_died = reason, True
        notices = self._links.notices
        report_end = self.report_end and partial(self.report_end, record)
        is_unreported = is_news and not record.exit.lose(
            reason, answers=record.answers, report_end=report_end
        )
        # Before the first login, the next look-up reports the loss.
        if is_unreported and record.has_had_login and isinstance(notices, HearsLosses):
            notices.lost(record.identity, reason)
        if (node := record.node) is not None:
            self._links.run(node.machine_has_stopped())

    def should_hold_end(self, record: QueueRecord, held: HeldEnd) -> bool:
        """Decide whether to delay `held`, the report that a command has ended, and trigger a poll
        of the scheduler.

        The poll may reveal that the scheduler killed the command.  An abnormal end is worth that
        wait.  A normal exit is delayed only if the poll will come soon.
        """
        if record.is_ending or self._records.get(record.identity) is not record:
            return False
        record.changed_at = monotonic()
        self.wake()
        return held.is_abnormal or self.listing.is_near(record.identity.run_id)

    def _tick(self, watched: Sequence[QueueRecord]) -> None:
        """Do the periodic checks on the `watched` machines: send any delayed reports that are due,
        and update the warning about unreachable machines.

        The end of a machine or command is reported with a delay, so that the scheduler has time to
        say what caused it.
        """
        now = monotonic()
        silent = {}
        for record in watched:
            node, held = record.node, record.exit.held
            if record.is_ending:
                continue
            if record.dead_since and record.listed and not record.has_died:
                if now > record.dead_since + self._time_for_cause(record):
                    self._give_up(record, self._records.why_stopped(record.listed))
            elif held is not None:
                self._decide(record, held)
            if node is not None and record.is_cut_off and not record.has_died:
                if self.excuse(record):
                    self._links.run(_show_excuse(node))
                elif self._is_silent(record, node):
                    silent[str(record.identity.node)] = node.link.trouble()
        errors = (self.listing.trouble(run_id) for run_id in self._due)
        self.news.show(next(filter(None, errors), ""), silent)

    def _time_for_cause(self, record: QueueRecord) -> float:
        seconds = FETCH_FIRST_S if self._fetches_first(record) else CAUSE_S
        return seconds + self._machines.traits.cause_delay

    def _fetches_first(self, record: QueueRecord) -> bool:
        has_outputs = record.lifecycle.outputs and self._machines.traits.shared_disk is None
        return bool(has_outputs and record.answers)

    def _decide(self, record: QueueRecord, held: HeldEnd) -> None:
        """Send the delayed report that a command has ended (`held`), if it has waited long enough.

        The delay gives the batch scheduler time to reveal that it killed the command.  A normal
        exit waits only for the next poll, or for `CAUSE_S` if that is sooner.  An abnormal end
        waits longer, and the node's status says so.  If the machine is already listed as offline,
        the listed cause is reported instead, but not while the machine may still come back with its
        outputs.
        """
        run_id, listed = record.identity.run_id, record.listed
        offline = listed if listed and listed.is_offline and not listed.alive else None
        waited = monotonic() - held.since
        timeout = self._time_for_cause(record)
        has_looked = self._judged.get(run_id, 0) > held.since or bool(self.listing.trouble(run_id))
        if not held.is_abnormal:
            if has_looked or waited > CAUSE_S:
                record.exit.release()
        elif offline and record.answers and waited > timeout:
            self._give_up(record, self._records.why_stopped(offline))
        elif not offline and waited > timeout and (has_looked or self._fetches_first(record)):
            record.waits(None)
            record.exit.release()
        else:
            what = "the cause of its command's end"
            record.waits(scheduler_wait(what, WaitKind.SCHEDULER, unreachable=True))

    def _is_silent(self, record: QueueRecord, node: RemoteNode) -> bool:
        is_running = record.listed is not None and record.listed.alive and not record.listed.waiting
        since = node.link.down_since
        calls = self.listing.calls(record.identity.run_id)
        has_looked = calls.ended > since or self.listing.is_slow
        return is_running and has_looked and monotonic() > since + SILENT_S

    def excuse(self, record: QueueRecord) -> Wait | None:
        """Return a reason to keep waiting for a machine that does not answer, or None.

        For example, the scheduler may have suspended the machine, whose command will then continue
        later.
        """
        node = record.node
        if node is None or record.has_died:
            return None
        listed = record.listed
        if listed is not None and listed.alive and listed.is_queued:
            return wait_in_queue(listed, unreachable=True)
        # `lost_after` must not expire before a listing could show that the machine is suspended.
        is_slower = self._machines.pacers["list"].seconds > self._links.settings.lost_after
        is_unlisted = self.listing.calls(record.identity.run_id).ended < node.link.down_since
        if is_slower and is_unlisted:
            return Wait(f"an answer of {node.link.name}", unreachable=True)
        return None


def wait_in_queue(machine: Machine, *, unreachable: bool = False) -> Wait:
    """Return the status that says why a node's machine is waiting in the scheduler's queue."""
    return scheduler_wait(
        machine.waiting or "its turn",
        machine.wait_kind,
        unreachable=unreachable,
        needs_user=machine.needs_user,
    )


def _gap(age: float) -> float:
    return min(max(GAP_SHARE * age, GAP_MIN_S), GAP_MAX_S)


def _gap_after(began: float, record: QueueRecord) -> float:
    """Return the seconds for which this machine can do without a poll after that at `began`."""
    node = record.node
    gap = _gap(began - max(record.changed_at, node.link.down_since if node else 0.0))
    awaits_end = record.is_ending or record.dead_since or record.exit.held
    if record.starts_alone and not (awaits_end or record.has_had_login):
        return max(gap, ALONE_S)
    return gap


def _stage(machine: Machine) -> tuple[bool, ...]:
    return machine.alive, machine.is_queued, machine.is_placed


async def _show_excuse(node: RemoteNode) -> None:
    session = node.session
    if session and not (session.end or session.asked_to_end or node.link.up.is_set()):
        await node.show_silence()
