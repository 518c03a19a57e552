"""A run's events, and the phases of its nodes.  Only the new part of the journal is read."""

from collections import deque
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunEvent, RunStatus
from cluster_reconciler.actors.control.client.reader import is_about, is_step
from cluster_reconciler.actors.logs.journal import EventReader
from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.messages import Step

EVENTS_MAX = 30_000
"""The most events that the dashboard keeps in memory for a run.  This exceeds what the run's event
log holds on disk.
"""
NODE_EVENTS_MAX, SPANS_MAX, TEXT_MAX = 1000, 200, 500
"""The limits of one node's timeline: events read, spans shown, and characters per text."""


Phase = Literal["queued", "booting", "setup", "running", "finishing", "stopping", "backoff"]
Outcome = Literal["failed", "succeeded", "stopped", "cancelled"]

_OUT_OF_QUEUE = {Step.LEFT_QUEUE, Step.MACHINE_REACHABLE, Step.START_BEGINS}


class Span(Struct, frozen=True, gc=False):
    """One segment of a node's timeline: a period spent in one phase, such as booting or running."""

    phase: Phase
    start: datetime
    end: datetime | None
    attempt: int | None
    outcome: Outcome | None = None
    text: str = ""
    """The label of this timeline segment: why the node's phase ended, or what the node is waiting
    for.
    """


class Timeline(Struct, frozen=True):
    """The data for the dashboard's timeline: each node's phases, such as booting and running, over
    time.
    """

    now: datetime
    nodes: dict[str, list[Span]]
    dropped: bool
    """Whether the beginning of the timeline is missing because old events were discarded."""


class EventHistory:
    """Reads a run's event journal incrementally.  Only one thread may use it at a time."""

    def __init__(self, folder: Path) -> None:
        self._reader = EventReader(folder)
        self._events: deque[RunEvent] = deque()
        self._of_node: dict[str, deque[RunEvent]] = {}
        self._has_dropped = False

    def events(self, folder: Path, names: Sequence[str], tail: int) -> list[RunEvent]:
        """Return the last `tail` events of the named nodes or groups, or of all if none is
        named.
        """
        self._read(folder)
        matching = (x for x in reversed(self._events) if not is_step(x) and is_about(x, names))
        return [*islice(matching, tail)][::-1]

    def timeline(self, folder: Path, names: Sequence[str], status: RunStatus) -> Timeline:
        """Return the timeline of phases, such as booting and running, for each named node.

        An unknown node's timeline is empty.
        """
        self._read(folder)
        views, dropped = {node.node: node for node in status.nodes}, self._has_dropped
        jobs = {group.group for group in status.groups if group.is_job}
        last = self._events[-1].at if self._events and status.run.state == "ended" else None
        nodes = {}
        for name in names:
            events = [*self._of_node.get(name, ())]
            spans = spans_of(events[-NODE_EVENTS_MAX:], is_job=name.rpartition("-")[0] in jobs)
            dropped |= len(events) > NODE_EVENTS_MAX or len(spans) > SPANS_MAX
            if not spans and self._has_dropped and name in views:
                spans = _from_status(views[name])
            if name in views and views[name].result == "cancelled":
                _mark_cancelled(spans)
            nodes[name] = [
                replace(span, end=span.end or last, text=span.text[:TEXT_MAX])
                for span in spans[-SPANS_MAX:]
            ]
        return Timeline(datetime.now(UTC), nodes, dropped)

    def _read(self, folder: Path) -> None:
        self._reader.folder = folder
        for event in self._reader.read():
            if event.kind == "dropped":  # What was open before the gap may have ended in it.
                self._of_node, self._has_dropped = {}, True
            self._events.append(event)
            for node in _nodes_of(event):
                self._of_node.setdefault(node, deque()).append(event)
        while len(self._events) > EVENTS_MAX:
            self._forget(self._events.popleft())

    def _forget(self, oldest: RunEvent) -> None:
        self._has_dropped = True
        for node in _nodes_of(oldest):
            if (node_events := self._of_node.get(node)) and node_events[0] is oldest:
                node_events.popleft()
                if not node_events:
                    del self._of_node[node]


def _nodes_of(event: RunEvent) -> Sequence[str]:
    return event.nodes if event.node is None else (event.node,)


def _mark_cancelled(spans: list[Span]) -> None:
    """Relabel the final stop of a cancelled job, whose events are those of any other stop."""
    ends = [index for index, span in enumerate(spans) if span.outcome]
    if ends and spans[ends[-1]].outcome == "stopped":
        spans[ends[-1]] = replace(spans[ends[-1]], outcome="cancelled", text="")


def _from_status(node: NodeView) -> list[Span]:
    """Build a node's timeline from its current status, for when its events have been discarded.

    A running node gets one "running" segment, which begins when the node started.  Any other node
    gets an empty timeline.
    """
    if node.state != "running" or node.started_at is None:
        return []
    text = "with its start, whose steps are no longer kept"
    return [Span("running", node.started_at, None, node.attempt, text=text)]


def spans_of(events: Iterable[RunEvent], *, is_job: bool) -> list[Span]:
    """Turn a node's events into its timeline: a list of phases such as booting and running.

    The list is in time order, and only its last phase can be unfinished.  `events` need not go back
    to the node's creation.

    A service counts as running from when it is ready.  A job may never become ready, so it counts
    as running from when its command starts.
    """
    track = _Track(is_job)
    for event in events:
        track.take(event)
    return track.spans


class _Track:
    def __init__(self, is_job: bool) -> None:
        self.spans: list[Span] = []
        self._is_job, self._has_result = is_job, False

    @property
    def _phase(self) -> Phase | None:
        return self.spans[-1].phase if self.spans and self.spans[-1].end is None else None

    def take(self, event: RunEvent) -> None:
        if event.node is None:
            return self._take_turn(event)
        match event.kind:
            case EventKind.INSERTED | EventKind.RESTARTED:
                self._has_result = False
                self._end(event, "stopped" if self._phase == "running" else None)
                self._begin("booting", event)
            case EventKind.STAGE | EventKind.PROGRESS:
                self._take_step(event)
            case EventKind.READY if self._phase in {None, "queued", "booting"}:
                self._begin("running", event)
            case EventKind.RETRY | EventKind.BLOCKED if self._phase:
                self.spans[-1] = replace(self.spans[-1], text=event.text)
            case EventKind.FAILED:
                self._conclude(event, "failed")
                self._begin("backoff", event)
            case EventKind.SUCCEEDED | EventKind.GIVEN_UP:
                self._take_result(event)
            case EventKind.DELETING if self._phase not in {"backoff", "finishing"}:
                self._end(event, "stopped")
                self._begin("finishing" if self._has_result else "stopping", event)
            case EventKind.DESTROYED if self._phase != "backoff":
                self._end(event)
            case EventKind.REAPED:
                self._end(event)
        return None

    def _take_turn(self, event: RunEvent) -> None:
        """Begin or end a "queued" segment in the node's timeline, as `event` says.

        Queue events can arrive late.  The event is ignored if the timeline already shows a later
        phase.
        """
        if event.step == Step.UNQUEUED:
            if self._phase == "queued" and self.spans[-1].attempt is None:
                self._end(event, "stopped", event.text)
        elif self._phase is None and all((s.end or s.start) <= event.at for s in self.spans[-1:]):
            self._begin("queued", event, event.text)

    def _take_step(self, event: RunEvent) -> None:
        """Update the node's timeline for a progress event.

        Startup events for a node that is already running are ignored, because a restarted
        reconciler repeats them.
        """
        step, text, phase = event.step, event.text, self._phase
        if step == Step.QUEUED and phase in {None, "booting"}:
            self._begin("queued", event, text)
        elif phase == "queued" and step in _OUT_OF_QUEUE:
            self._begin("booting", event)
        elif step == Step.SETUP_BEGINS:
            self._begin("setup", event)
        elif step == Step.SETUP_DONE:
            self._begin("booting", event)
        elif step == Step.COMMAND_RUNS and self._is_job and phase in {None, "booting"}:
            self._begin("running", event)
        elif step == Step.DONE_BEFORE_GANG:
            self._conclude(event, "succeeded")
            self._begin("finishing", event)
        elif step == Step.STOPPING and phase in {"booting", "setup", "running"}:
            self._end(event, "stopped", text)
            self._begin("stopping", event)

    def _take_result(self, event: RunEvent) -> None:
        self._has_result = True
        if self._phase == "backoff":  # No restart follows.
            self.spans[-1] = replace(self.spans[-1], phase="finishing")
        elif event.kind == EventKind.GIVEN_UP:
            self._conclude(event, "failed")
        elif self._phase != "finishing":
            self._conclude(event, "succeeded")

    def _conclude(self, event: RunEvent, outcome: Outcome) -> None:
        """Close the node's timeline with a final `outcome`, at the time of `event`.

        The outcome is attached to the open segment.  A "running" segment of zero length is added if
        none is open, or if a job's command has exited before its start could be reported.
        """
        has_exited = outcome == "succeeded" or event.exit_code is not None
        if self._phase is None or (self._is_job and self._phase == "booting" and has_exited):
            self._begin("running", event)
        self._end(event, outcome, event.text)

    def _begin(self, phase: Phase, event: RunEvent, text: str = "") -> None:
        if phase != self._phase:
            self._end(event)
            start = max([event.at, *(span.end or span.start for span in self.spans[-1:])])
            self.spans.append(Span(phase, start, None, event.attempt, text=text))

    def _end(self, event: RunEvent, outcome: Outcome | None = None, text: str = "") -> None:
        """End the node's current timeline segment at the event's time, but never before the
        segment's start, in case the clock was set back.
        """
        if self._phase is not None:
            last = self.spans[-1]
            end = max(event.at, last.start)
            self.spans[-1] = replace(last, end=end, outcome=outcome, text=text or last.text)
