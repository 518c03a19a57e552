"""Watches the machines of a scheduler, whose listing is believed.

One thread decides when to list: soon after a change, and then ever less often.  Orders and destroys
that follow each other count as one change, so the listings do not grow with the nodes.
"""

import math
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from time import monotonic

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
from cluster_reconciler.executors.providers.remote.agent.node import Node
from cluster_reconciler.executors.providers.remote.batch.pending_exits import Held, PendingExit
from cluster_reconciler.executors.providers.remote.machines.listing import Listed, QueueListing
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord, Records
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.executors.text import printable, some
from cluster_reconciler.messages import AttemptIdentity, RunId, WaitKind
from cluster_reconciler.messages.addresses import group_of

GAP_MIN_S, GAP_MAX_S, GAP_SHARE = 0.15, 5.0, 0.25
"""Between two listings while a machine does not answer: this share of the time since its change."""
IDLE_S = 8.0
"""The same while all machines answer."""
QUIET_S = 0.15
"""A series of orders or destroys has ended when none has come for so long."""
LOOKUP_S, LOOKUP_MAX_S = 0.01, 30.0
"""Between two look-ups of all nodes together, and at most between those of one node."""
MEET_S, MEET_MOST = 0.3, 32
"""A look-up waits for a listing that is so near, unless it would hold up more look-ups."""
TICK_S = 0.5
CAUSE_S = 5.0
"""A scheduler gets so long to name the cause of an end."""
FETCH_FIRST_S = 2.0
"""The same if outputs are to be fetched from a machine that is about to end."""
SILENT_S = 5.0
"""A shorter silence of a machine gets no warning."""
NEXT_LISTING = scheduler_wait("its next listing (poll_interval)", WaitKind.SCHEDULER)
UNLISTED = scheduler_wait("a listing that has its machine", WaitKind.SCHEDULER)
WORTH_S = 2.0
"""A shorter wait gets no line."""
AGAIN_S = 600.0
"""A reason gets another line only if nobody has waited for it for so long."""


class QueueRecord(LeaseRecord):
    """A machine of a scheduler."""

    cause: str = ""
    """Why it is lost, once its node has been told."""
    dead_since: float | None = None
    """Since when it is listed as not alive."""
    changed_at: float = field(default_factory=monotonic)
    """The latest event after which a listing may soon have news of it."""
    destroyed_at: float | None = None
    """When its destroy was first accepted."""
    destroy_again_at: float = -math.inf
    was_queued: bool = False
    """At the latest look-up."""
    cut_off: Node | None = None
    """Its node, if a stop has found that silent during an outage of the server."""
    is_quiet: bool = False
    """With `is_ending`: certainly no command runs there."""
    exit_code: int | None = None
    """Of its latest command, if that has exited by itself."""
    exits: bool = False
    """With `is_ending`: it has promised to end by itself, with that code."""
    exit: PendingExit = field(default_factory=PendingExit)

    @property
    def needs_looks(self) -> bool:
        """Whether a listing may have news of it."""
        return self.machine is not None or self.is_unconfirmed or self.is_ending


class QueueNews:
    """Tells people about a scheduler, once for all nodes that wait alike.  For any thread."""

    def __init__(self, kind: str, links: Links) -> None:
        self._kind, self._links, settings = kind, links, links.settings
        key = "unattended" if settings.unattended > settings.lost_after else "lost_after"
        self._timeout = f"{format_duration(timedelta(seconds=settings.orphan_after))} (`{key}`)"
        self._lock = threading.Lock()
        self._since: dict[AttemptIdentity, float] = {}
        self._seen_at: dict[tuple[str, str], float] = {}
        self._trouble = ""

    def waits(self, identity: AttemptIdentity, what: str | None) -> None:
        """Call it whenever the node is found to wait in a queue, and with None at the end."""
        with self._lock:
            if what is None:
                self._since.pop(identity, None)
                return
            now, group = monotonic(), group_of(identity.node)
            if now < self._since.setdefault(identity, now) + WORTH_S:
                return
            key = group, re.sub(r"\d+", "0", what)  # Counts and expected times keep changing.
            is_news = now > self._seen_at.get(key, -AGAIN_S) + AGAIN_S
            self._seen_at[key] = now
        if is_news:
            self._links.notices.progress(printable(f"group {group} waits for {what}"))

    def show(self, error: str, silent: dict[str, str]) -> None:
        """`error`: of the latest listing.  `silent`: the nodes whose machines are listed as running
        and do not answer, each with the cause."""
        kind, notices = self._kind, self._links.notices
        trouble = "server" if error else "links" if silent else ""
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
    """For any thread."""

    def __init__(self, records: Records[QueueRecord]) -> None:
        runner = records.runner
        self._records, self._machines, self._links = records, records.machines, runner.links
        self.listing = QueueListing(self._machines, runner.ownership, self._take)
        self.listing.is_watched = self._is_watched
        self.on_listing: Callable[[Listed], None] = lambda _listed: None
        self.on_judged: Callable[[QueueRecord], None] = lambda _record: None
        self.tell_end: Callable[[QueueRecord, BootstrapContext, str], None] | None = None
        """See `PendingExit.lose`."""
        self.news = QueueNews(runner.kind, runner.links)
        self.listed = threading.Condition()
        """Notified after each listing."""
        self._lock, self._woken = threading.Lock(), threading.Event()
        self._is_looking = False
        self._due: dict[RunId, float] = {}
        """When each watched run is listed next."""
        self._began = self._urged_at = self._changed_at = -math.inf
        self._changing, self._has_packed = 0, False
        self._least = 0.0
        """All nodes that wait are looked up within this time.  More listings would be wasted."""
        self._judged: dict[RunId, float] = {}
        """When the latest listing began from which all conclusions are drawn."""

    # -- when to list -----------------------------------------------------------------------------

    def wake(self) -> None:
        """Something has happened to a machine, so look now.  Never blocks."""
        self._urged_at = monotonic()
        self.watch()

    def watch(self) -> None:
        """Look from time to time, as long as there are machines."""
        with self._lock:
            self._woken.set()
            if not self._is_looking:
                self._is_looking, self._began = True, monotonic()
                in_background("poller", self._look)

    def _is_watched(self, run_id: RunId) -> bool:
        is_watched = any(one.needs_looks for one in self._records.of_run(run_id))
        if is_watched and not self._is_looking:
            self.watch()
        return is_watched

    @contextmanager
    def changing(self, identity: AttemptIdentity) -> Iterator[None]:
        """Around an order or a destroy."""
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

    def _look(self) -> None:
        while True:
            with self._lock:
                self._woken.clear()
                watched = [one for one in self._records.copy().values() if one.needs_looks]
                if not watched or self._machines.closed.is_set():
                    self._is_looking, self._due = False, {}
                    break
            runs = {record.identity.run_id for record in watched}
            self._due = {run_id: self._due_at(run_id, watched) for run_id in runs}
            pause = TICK_S
            for run_id, due in self._due.items():
                if not self.listing.is_out(run_id):
                    pause = min(pause, due - monotonic())
                    if due <= monotonic():
                        self.listing.ask(run_id).add_done_callback(lambda _: self._woken.set())
            with suppress(ProviderError):  # It is closed.
                self._tick(watched)
            self._machines.closed.wait(0.02)
            self._woken.wait(max(0.0, pause - 0.02))
        self.news.show("", {})

    def _due_at(self, run_id: RunId, watched: Sequence[QueueRecord]) -> float:
        calls = self.listing.calls(run_id)
        changes = [
            max(record.changed_at, node.link.down_since if (node := record.node) else 0.0)
            for record in watched
            if record.identity.run_id == run_id and not self._is_calm(record)
        ]
        least = self._least = min(LOOKUP_S * len(changes), GAP_MAX_S)
        last = max(calls.began, calls.ended)
        due = last + (max(_gap(calls.began - max(changes)), least) if changes else IDLE_S)
        if self._urged_at > calls.began:
            due = calls.began + GAP_MIN_S
        elif self._changing or self._changed_at > calls.began:
            quiet = max(QUIET_S, least, 2 * self._machines.pacers["create"].seconds)
            ends = math.inf if self._changing else max(self._changed_at + quiet, last + QUIET_S)
            due = min(ends, max(last, self._began) + GAP_MAX_S)
        return max(due, self.listing.allowed_at(run_id))

    def has_ended(self, record: QueueRecord) -> bool:
        """Whether a listing confirms its destroy."""
        listed, machine = self.listing.newest(record.identity.run_id), record.machine
        if record.destroyed_at is None or listed is None:
            return False
        if any(one.id == machine for one in listed.machines.get(record.identity, ())):
            return False
        return listed.began > record.destroyed_at or machine in listed.ended or bool(record.cause)

    def _is_calm(self, record: QueueRecord) -> bool:
        if record.is_ending:
            return self.has_ended(record)
        if (node := record.node) is None or not record.answers or node.link.is_ending:
            return False
        return record.dead_since is None and record.exit.held is None

    def meet(self, run_id: RunId) -> None:
        """Wait for a near listing.  A look-up that has just missed it would lose a whole gap."""
        is_near = self._due.get(run_id, math.inf) < monotonic() + MEET_S / 2
        is_near |= self.listing.is_out(run_id)
        if is_near and len(self._records) <= MEET_MOST and not self.listing.trouble(run_id):
            with self.listed:
                self.listed.wait(MEET_S)

    def news_in(self, record: QueueRecord) -> float:
        """The seconds after which a look-up of this machine is worth while."""
        now, run_id = monotonic(), record.identity.run_id
        gap, took = _gap(now - record.changed_at), self.listing.calls(run_id).took
        listed_at = max(self._due.get(run_id, now), now) + took + 0.05
        seconds = max(min(gap, listed_at - now), gap / 3, self._least)
        if record.node is None:  # Only a listing can bring its address.
            seconds = max(seconds, min(self.listing.allowed_at(run_id) - now, LOOKUP_MAX_S))
        return seconds

    # -- what follows -----------------------------------------------------------------------------

    def _take(self, listed: Listed) -> None:
        self.on_listing(listed)
        if not self._has_packed and any(one.is_queued for one in listed.all()):
            self._has_packed = True
            in_background("packing", agent_program)  # Else the first link holds up all others.
        for record in self._records.of_run(listed.run_id):
            if (found := listed.find(record.identity, record.machine)) is not None:
                self._note(record, found)
            self._judge(record, listed, found)
            self.on_judged(record)
        if self.listing.calls(listed.run_id).error:  # That of the listing before.
            self._links.run(self._links.try_now())
        with self.listed:
            self._judged[listed.run_id] = listed.began
            self.listed.notify_all()

    def inherit(self, record: QueueRecord) -> None:
        """Watch the machine of an earlier process.  The newest listing may have its end already."""
        listed = self.listing.newest(record.identity.run_id)
        if listed is not None and record.listed is not None:
            self._judge(record, listed, record.listed)
        self._changed_at = monotonic()
        self.watch()

    def _note(self, record: QueueRecord, found: Machine) -> None:
        before = record.listed
        if before is not None and _stage(before) != _stage(found):
            record.changed_at = monotonic()
            if before.is_queued and (node := record.node) is not None:
                self._links.run(self._links.try_now(node.link))
        self._records.note(record, found)

    def _judge(self, record: QueueRecord, listed: Listed, found: Machine | None) -> None:
        if record.machine is None:
            record.is_unconfirmed &= found is not None or listed.began < record.settled_at
        elif record.is_ending:
            return
        elif found is None:
            # One that answers may be hidden by a wrong filter.  If it was deleted, it soon won't.
            if record.is_due(listed.began) and not self._is_calm(record):
                held, last = record.exit.held, record.listed
                if held is None or held.is_odd or not record.answers:
                    name = self._records.name_of(record.machine)
                    gone = f"{name} is gone: it was deleted, or ended unseen"
                    reason = self._records.why_stopped(last) if last and last.cause else gone
                    self._give_up(record, reason)
        elif found.alive or record.offline_timeout():
            record.dead_since = None
        elif record.has_had_login or not found.never_starts:
            record.dead_since = record.dead_since or monotonic()
            is_all = found.cause or found.is_over or not self.listing.is_near(listed.run_id)
            if is_all or record.has_died:
                self._give_up(record, self._records.why_stopped(found))

    def _give_up(self, record: QueueRecord, reason: str) -> None:
        """Fail its node, also if its machine still answers: it won't for long."""
        if record.is_ending:
            return
        is_news, record.cause, record.has_died = not record.has_died, reason, True
        notices = self._links.notices
        tell = self.tell_end and partial(self.tell_end, record)
        is_untold = is_news and not record.exit.lose(reason, answers=record.answers, tell=tell)
        # Until the first login a look-up tells it.
        if is_untold and record.has_had_login and isinstance(notices, HearsLosses):
            notices.lost(record.identity, reason)
        if (node := record.node) is not None:
            self._links.run(node.machine_has_stopped())

    def hears_end(self, record: QueueRecord, held: Held) -> bool:
        """Whether this end of its command has to wait for a listing."""
        if record.is_ending or self._records.get(record.identity) is not record:
            return False
        record.changed_at = monotonic()
        self.wake()
        return held.is_odd or self.listing.is_near(record.identity.run_id)

    def _tick(self, watched: Sequence[QueueRecord]) -> None:
        """What follows from time alone."""
        now, silent = monotonic(), {}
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

    def _decide(self, record: QueueRecord, held: Held) -> None:
        """Release the end if its machine is not the cause, or if that cannot be told in time."""
        run_id, waited = record.identity.run_id, monotonic() - held.since
        time = self._time_for_cause(record)
        has_looked = self._judged.get(run_id, 0) > held.since or bool(self.listing.trouble(run_id))
        if not held.is_odd:
            if has_looked or waited > CAUSE_S:
                record.exit.release()
        elif waited > time and (has_looked or self._fetches_first(record)):
            record.waits(None)
            record.exit.release()
        else:
            what = "the cause of its command's end"
            record.waits(scheduler_wait(what, WaitKind.SCHEDULER, unreachable=True))

    def _is_silent(self, record: QueueRecord, node: Node) -> bool:
        is_running = record.listed is not None and record.listed.alive and not record.listed.waiting
        since, calls = node.link.down_since, self.listing.calls(record.identity.run_id)
        has_looked = calls.ended > since or self.listing.is_slow
        return is_running and has_looked and monotonic() > since + SILENT_S

    def excuse(self, record: QueueRecord) -> Wait | None:
        """See `Node.excuse`.  The keeper of a suspended machine is frozen too, and will go on."""
        if (node := record.node) is None or record.has_died:
            return None
        if (listed := record.listed) is not None and listed.alive and listed.is_queued:
            return wait_in_queue(listed, unreachable=True)
        # `lost_after` must not pass before a listing has had the chance to say so.
        is_slower = self._machines.pacers["list"].seconds > self._links.settings.lost_after
        is_unlisted = self.listing.calls(record.identity.run_id).ended < node.link.down_since
        if is_slower and is_unlisted:
            return Wait(f"an answer of {node.link.name}", unreachable=True)
        return None


def wait_in_queue(machine: Machine, *, unreachable: bool = False) -> Wait:
    """For a machine that is listed as queued."""
    return scheduler_wait(machine.waiting or "its turn", machine.wait_kind, unreachable=unreachable)


def _gap(age: float) -> float:
    return min(max(GAP_SHARE * age, GAP_MIN_S), GAP_MAX_S)


def _stage(machine: Machine) -> tuple[bool, ...]:
    return machine.alive, machine.is_queued, machine.is_placed


async def _show_excuse(node: Node) -> None:
    session = node.session
    if session and not (session.end or session.asked_to_end or node.link.up.is_set()):
        await node.show_silence()
