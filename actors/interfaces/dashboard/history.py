"""A run's events, and the phases of its nodes.  Only the new part of the journal is read."""

from collections import deque
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.results.logs.journal import EventReader
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunEvent, RunStatus
from cluster_reconciler.actors.runs.control.client.reader import (
    event_concerns_names,
    is_minor_event,
)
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


class TimelineSegment(Struct, frozen=True, gc=False):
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
    nodes: dict[str, list[TimelineSegment]]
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
        self._read_new_events(folder)
        matching = (
            x
            for x in reversed(self._events)
            if not is_minor_event(x) and event_concerns_names(x, names)
        )
        return [*islice(matching, tail)][::-1]

    def timeline(self, folder: Path, names: Sequence[str], status: RunStatus) -> Timeline:
        """Return the timeline of phases, such as booting and running, for each named node.

        An unknown node's timeline is empty.
        """
        self._read_new_events(folder)
        views, dropped = {node.node: node for node in status.nodes}, self._has_dropped
        jobs = {group.group for group in status.groups if group.is_job}
        last = self._events[-1].at if self._events and status.run.state == "ended" else None
        nodes = {}
        for name in names:
            events = [*self._of_node.get(name, ())]
            spans = build_node_timeline(
                events[-NODE_EVENTS_MAX:], is_job=name.rpartition("-")[0] in jobs
            )
            dropped |= len(events) > NODE_EVENTS_MAX or len(spans) > SPANS_MAX
            if not spans and self._has_dropped and name in views:
                spans = _spans_from_status(views[name])
            if name in views and views[name].result == "cancelled":
                _mark_cancelled(spans)
            nodes[name] = [
                replace(span, end=span.end or last, text=span.text[:TEXT_MAX])
                for span in spans[-SPANS_MAX:]
            ]
        return Timeline(datetime.now(UTC), nodes, dropped)

    def _read_new_events(self, folder: Path) -> None:
        self._reader.folder = folder
        for event in self._reader.read():
            # A "dropped" event means that some events were lost.  Start all timelines afresh,
            # because a lost event may have ended a node's current phase.
            if event.kind == "dropped":
                self._of_node, self._has_dropped = {}, True
            self._events.append(event)
            for node in _nodes_of(event):
                self._of_node.setdefault(node, deque()).append(event)
        while len(self._events) > EVENTS_MAX:
            self._drop_oldest_event(self._events.popleft())

    def _drop_oldest_event(self, oldest: RunEvent) -> None:
        self._has_dropped = True
        for node in _nodes_of(oldest):
            if (node_events := self._of_node.get(node)) and node_events[0] is oldest:
                node_events.popleft()
                if not node_events:
                    del self._of_node[node]


def _nodes_of(event: RunEvent) -> Sequence[str]:
    return event.nodes if event.node is None else (event.node,)


def _mark_cancelled(spans: list[TimelineSegment]) -> None:
    """Change the last outcome in a cancelled job's timeline from "stopped" to "cancelled".

    The job's events alone do not distinguish a cancellation from any other stop.
    """
    ends = [index for index, span in enumerate(spans) if span.outcome]
    if ends and spans[ends[-1]].outcome == "stopped":
        spans[ends[-1]] = replace(spans[ends[-1]], outcome="cancelled", text="")


def _spans_from_status(node: NodeView) -> list[TimelineSegment]:
    """Build a node's timeline from its current status, for when its events have been discarded.

    A running node gets one "running" segment, which begins when the node started.  Any other node
    gets an empty timeline.
    """
    if node.state != "running" or node.started_at is None:
        return []
    text = "with its start, whose steps are no longer kept"
    return [TimelineSegment("running", node.started_at, None, node.attempt, text=text)]


def build_node_timeline(events: Iterable[RunEvent], *, is_job: bool) -> list[TimelineSegment]:
    """Turn a node's events into its timeline: a list of phases such as booting and running.

    The list is in time order, and only its last phase can be unfinished.  `events` need not go back
    to the node's creation.

    A service counts as running from when it is ready.  A job may never become ready, so it counts
    as running from when its command starts.
    """
    track = _TimelineBuilder(is_job)
    for event in events:
        track.add_event(event)
    return track.spans


class _TimelineBuilder:
    """Turns one node's events into the phases that the dashboard draws, such as booting."""

    def __init__(self, is_job: bool) -> None:
        self.spans: list[TimelineSegment] = []
        self._is_job, self._has_result = is_job, False

    @property
    def _current_phase(self) -> Phase | None:
        return self.spans[-1].phase if self.spans and self.spans[-1].end is None else None

    def add_event(self, event: RunEvent) -> None:
        """Update the node's timeline for its next event, which may end a phase or begin one."""
        if event.node is None:
            return self._add_queue_event(event)
        match event.kind:
            case EventKind.INSERTED | EventKind.RESTARTED:
                self._has_result = False
                self._end_span(event, "stopped" if self._current_phase == "running" else None)
                self._begin_span("booting", event)
            case EventKind.STAGE | EventKind.PROGRESS:
                self._add_progress_event(event)
            case EventKind.READY if self._current_phase in {None, "queued", "booting"}:
                self._begin_span("running", event)
            case EventKind.RETRY | EventKind.BLOCKED if self._current_phase:
                self.spans[-1] = replace(self.spans[-1], text=event.text)
            case EventKind.FAILED:
                self._close_with_outcome(event, "failed")
                self._begin_span("backoff", event)
            case EventKind.SUCCEEDED | EventKind.GIVEN_UP:
                self._add_result_event(event)
            case EventKind.DELETING if self._current_phase not in {"backoff", "finishing"}:
                self._end_span(event, "stopped")
                self._begin_span("finishing" if self._has_result else "stopping", event)
            case EventKind.DESTROYED if self._current_phase != "backoff":
                self._end_span(event)
            case EventKind.REAPED:
                self._end_span(event)
        return None

    def _add_queue_event(self, event: RunEvent) -> None:
        """Begin or end a "queued" segment in the node's timeline, as `event` says.

        Queue events can arrive late.  The event is ignored if the timeline already shows a later
        phase.
        """
        if event.step == Step.UNQUEUED:
            if self._current_phase == "queued" and self.spans[-1].attempt is None:
                self._end_span(event, "stopped", event.text)
        elif self._current_phase is None and all(
            (s.end or s.start) <= event.at for s in self.spans[-1:]
        ):
            self._begin_span("queued", event, event.text)

    def _add_progress_event(self, event: RunEvent) -> None:
        """Update the node's timeline for a step such as entering a queue or beginning `setup`.

        Startup events for a node that is already running are ignored, because a restarted
        reconciler repeats them.
        """
        step, text, phase = event.step, event.text, self._current_phase
        if step == Step.QUEUED and phase in {None, "booting"}:
            self._begin_span("queued", event, text)
        elif phase == "queued" and step in _OUT_OF_QUEUE:
            self._begin_span("booting", event)
        elif step == Step.SETUP_BEGINS:
            self._begin_span("setup", event)
        elif step == Step.SETUP_DONE:
            self._begin_span("booting", event)
        elif step == Step.COMMAND_RUNS and self._is_job and phase in {None, "booting"}:
            self._begin_span("running", event)
        elif step == Step.DONE_BEFORE_GANG:
            self._close_with_outcome(event, "succeeded")
            self._begin_span("finishing", event)
        elif step == Step.STOPPING and phase in {"booting", "setup", "running"}:
            self._end_span(event, "stopped", text)
            self._begin_span("stopping", event)

    def _add_result_event(self, event: RunEvent) -> None:
        """Update the timeline for a job that has succeeded, or has failed for the last time."""
        self._has_result = True
        # Relabel the current "backoff" segment as "finishing".  The job now has its final result,
        # so it was not waiting for a restart after all.
        if self._current_phase == "backoff":
            self.spans[-1] = replace(self.spans[-1], phase="finishing")
        elif event.kind == EventKind.GIVEN_UP:
            self._close_with_outcome(event, "failed")
        elif self._current_phase != "finishing":
            self._close_with_outcome(event, "succeeded")

    def _close_with_outcome(self, event: RunEvent, outcome: Outcome) -> None:
        """Close the node's timeline with a final `outcome`, at the time of `event`.

        The outcome is attached to the open segment.  A "running" segment of zero length is added if
        none is open, or if a job's command has exited before its start could be reported.
        """
        has_exited = outcome == "succeeded" or event.exit_code is not None
        if self._current_phase is None or (
            self._is_job and self._current_phase == "booting" and has_exited
        ):
            self._begin_span("running", event)
        self._end_span(event, outcome, event.text)

    def _begin_span(self, phase: Phase, event: RunEvent, text: str = "") -> None:
        """Begin a new timeline segment at the event's time, if `phase` is a change of phase."""
        if phase != self._current_phase:
            self._end_span(event)
            start = max([event.at, *(span.end or span.start for span in self.spans[-1:])])
            self.spans.append(TimelineSegment(phase, start, None, event.attempt, text=text))

    def _end_span(self, event: RunEvent, outcome: Outcome | None = None, text: str = "") -> None:
        """End the node's current timeline segment at the event's time, but never before the
        segment's start, in case the clock was set back.
        """
        if self._current_phase is not None:
            last = self.spans[-1]
            end = max(event.at, last.start)
            self.spans[-1] = replace(last, end=end, outcome=outcome, text=text or last.text)
