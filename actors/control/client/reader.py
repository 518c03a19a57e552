"""Reads a run's status, results, logs and events in the same way from any source.

A source gives the status as it knows it.  `RunReader.judged` then adds the verdicts: those of
whoever keeps the run, or else those that follow from its records.  Every table and view is made
from that.
"""

import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Protocol, TypeVar

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.job_series import JobSeries
from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import LogLine, NodeView, RunEvent, RunStatus
from cluster_reconciler.actors.control.api.result_table import ResultTable
from cluster_reconciler.actors.control.client.tables import arranged, needed_for
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.judged import Judged
from cluster_reconciler.actors.control.run_dir.stored import RunFiles
from cluster_reconciler.actors.logs.journal import EventReader, OutputReader, by_time
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.ids import ENTRY_POOL, is_pool_name, pool_of

if TYPE_CHECKING:
    from cluster_reconciler.actors.control.run_dir.summaries import Summaries

LAST_LINES = 10
FOLLOW_S = 0.1
_STEPS = {"stage", "destroyed", "diverged", "result"}

T = TypeVar("T")


class RunSource(Protocol):
    """Where a run is read from: its reconciler, its folder, its records or a cluster at hand."""

    def files(self) -> RunFiles:
        """Return where the run's logs, events and records are now.  A folder moves at the end."""

    def has_ended(self) -> bool:
        """Return whether the run has ended, leaving only its logs, events and results."""

    def status(self, *, details: bool) -> RunStatus:
        """Return the newest status that can be had.  Raises ControlError."""

    def last_status(self) -> RunStatus:
        """Return a status that may be behind, but never waits for another process."""

    def judged(self, status: RunStatus) -> Judged | None:
        """Add the verdicts of whoever keeps the run, or return None if nobody keeps it."""

    def collect_logs(self, *, follows: bool) -> None:
        """Bring the nodes' output into the run's files, if that does not happen by itself."""


def judged_by_records(files: RunFiles, status: RunStatus) -> Judged:
    """Mark the stale results of a run without a reconciler, and add the jobs' recorded numbers.

    The status of a reconciler is returned as it is.
    """
    if status.run.pid is not None or not status.run.jobs:
        return Judged(status)
    from cluster_reconciler.actors.control.run_dir import judging  # noqa: PLC0415  # slow

    return judging.judged(files, status)


class RunReader:
    """Answers the questions about one run.  `Run` documents the arguments."""

    def __init__(self, source: RunSource) -> None:
        self.source = source

    @cached_property
    def _summaries(self) -> "Summaries":
        from cluster_reconciler.actors.control.run_dir import summaries  # noqa: PLC0415  # slow

        return summaries.Summaries()

    def judged(self, status: RunStatus) -> Judged:
        """Complete a status of this run with the verdicts on its results."""
        return self.source.judged(status) or judged_by_records(self.source.files(), status)

    def status(self, node: str | None, *, details: bool) -> RunStatus:
        """Return the status of the run, or of one node or group with its last lines."""
        # A reconciler's verdicts are among its details, so that a poll does not pay for them.
        status = self.source.status(details=details)
        status = judged_by_records(self.source.files(), status).status
        if node is None:
            return status
        if not (nodes := _named(status, [node])):
            raise unknown_name(node, _groups_in(status))
        lines = self._output().stream(node)
        return replace(status, nodes=nodes, output=tuple(_last(lines, LAST_LINES)))

    def results(
        self,
        *names: str,
        sort: str | Sequence[str] | None,
        descending: bool,
        columns: str | Sequence[str],
        mean_over: str | Sequence[str],
        top: int | None,
    ) -> ResultTable:
        """Return the table of results for these jobs, groups or settings."""
        judged = self._account_of([name for name in names if "=" not in name])
        status = judged.status
        if any("=" in name for name in names):
            from cluster_reconciler.actors.control.run_dir.summaries import jobs_matching  # noqa: PLC0415

            names = (*jobs_matching(names, {job.node: job.values for job in jobs_of(status)}),)
        table = self._summaries.table(judged, names, self.source.files(), needed_for(sort, columns))
        if not table.rows:
            raise RequestRefused(
                f"there is no job {'among these' if names else f'in run {status.run.name}'}; "
                'a job is a group with restart = "on-failure" or "never"'
            )
        # Until a job has ended with its numbers, nobody knows all their names.
        done = (row for row in table.rows if row["state"] == "succeeded")
        is_known = any(row[name] is not None for row in done for name in table.numbers)
        is_open = not (status.finished or (table.numbers and status.run.state == "ended"))
        is_early = is_open and not is_known and any(g.has_numbers for g in status.groups)
        return arranged(
            table, sort, columns, mean_over, descending=descending, top=top, is_early=is_early
        )

    def series(self, names: Sequence[str]) -> tuple[JobSeries, ...]:
        """Return the curves of the jobs that `results` lists."""
        return self._summaries.series(self._account_of(names), names, self.source.files())

    def _account_of(self, names: Sequence[str]) -> Judged:
        """Return the newest status with its verdicts.  Refuse names of no node or group."""
        judged = self.judged(self.source.status(details=False))
        _refuse_unknown(judged.status, names)
        return judged

    def node_values(self, names: Sequence[str]) -> dict[str, dict[str, str]]:
        """Return the `matrix` variables of the named nodes or groups, or of all nodes."""
        return {node.node: node.values for node in _named(self.source.last_status(), names)}

    def logs(
        self,
        *names: str,
        tail: int | None,
        previous: bool,
        all: bool,  # noqa: A002 - as on the command line
        follow: bool,
        idle: Callable[[], None],
    ) -> Iterator[LogLine]:
        """Iterate over the nodes' output, and call `idle` while waiting for more."""
        lines = self.polled_logs(*names, tail=tail, previous=previous, all=all, follow=follow)
        return _waited(lines, idle)

    def polled_logs(
        self,
        *names: str,
        tail: int | None,
        previous: bool,
        all: bool,  # noqa: A002 - as on the command line
        follow: bool,
    ) -> Iterator[LogLine | None]:
        """Iterate like `logs`, but yield None instead of waiting for new lines."""
        if previous and all:
            raise RequestRefused("--all includes the previous output; give one of them, not both")
        self.source.collect_logs(follows=follow)
        lines, read_more = self.log_reader(names, tail=tail, previous=previous, whole=all)

        def read() -> Iterator[LogLine]:
            self.source.collect_logs(follows=True)
            return read_more(())

        return self._follow(lines, read) if follow and not previous else lines

    def log_reader(
        self,
        names: Sequence[str],
        *,
        tail: int | None = None,
        previous: bool = False,
        whole: bool = False,
    ) -> tuple[Iterator[LogLine], Callable[[Iterable[str]], Iterator[LogLine]]]:
        """Return the lines so far, and a function that reads newer lines once those are consumed.

        The function takes the names of further nodes to read.
        """
        status = self.source.last_status()
        reader = self._output()
        machines = {name: self._past_machines(name) for name in filter(is_pool_name, names)}
        _refuse_unknown(status, names, lambda name: reader.attempts(name) or machines.get(name))

        def nodes() -> list[str]:
            return sorted({*names, *self.node_values(names)}.union(*machines.values()))

        def past(node: str, start: tuple[int, int]) -> Iterable[LogLine]:
            reader.begin_at(node, start[0])
            # Also show the output of starts that happened after `start` was selected.
            shown = (
                line
                for line in reader.stream(node)
                if (line_start := (line.attempt, line.life)) == start
                or (not previous and line_start > start)
            )
            return _last(shown, tail)

        # A job that waits to run anew has printed nothing yet.
        waiting = {job.node for job in jobs_of(status) if job.attempt is None}

        def starts(node: str) -> list[tuple[int, int]]:
            newest_first = reader.starts(node)[::-1]
            if newest_first and node in waiting:
                return [(newest_first[0][0] + 1, 0), *newest_first]
            return newest_first

        chosen = {node: starts(node)[previous:][:1] for node in nodes()}
        if previous and not any(chosen.values()):
            raise RequestRefused("there was no restart, so there is no previous output")
        lines = by_time(
            past(node, (0, 0) if whole or not start else start[0])
            for node, start in chosen.items()
            if start or not previous
        )

        def read(further: Iterable[str]) -> Iterator[LogLine]:
            return by_time(map(reader.stream, {*chosen, *nodes(), *further}))

        return lines, read

    def _past_machines(self, pool: str) -> set[str]:
        """Return the nodes that the pool has had.  The status lacks those that were given back."""
        events = EventReader(self.source.files().path).read()
        return {event.node for event in events if event.node and pool in _names_of(event)}

    def _output(self) -> OutputReader:
        """Return a reader of the nodes' logs, including those kept with an ended run's outputs."""
        files = self.source.files()
        reader = OutputReader(files.path, lambda: self.source.files().path)
        if self.source.has_ended():
            from cluster_reconciler.actors.control.run_dir import recorded  # noqa: PLC0415  # slow

            reader.elsewhere = recorded.kept_logs(files)
        return reader

    def events(
        self,
        names: Sequence[str],
        *,
        tail: int | None,
        steps: bool,
        follow: bool,
        idle: Callable[[], None],
    ) -> Iterator[RunEvent]:
        """Iterate over the run's events, and call `idle` while waiting for more."""
        reader = EventReader(self.source.files().path)
        status = self.source.last_status()

        def read() -> list[RunEvent]:
            reader.folder = self.source.files().path
            return [x for x in reader.read() if (steps or not is_step(x)) and is_about(x, names)]

        past = read()
        _refuse_unknown(status, names, lambda name: any(name in _names_of(event) for event in past))
        shown = _last(past, tail)
        return _waited(self._follow(shown, read), idle) if follow else iter(shown)

    def _follow(self, past: Iterable[T], read: Callable[[], Iterable[T]]) -> Iterator[T | None]:
        yield from past
        while not self.source.has_ended():
            yield None
            yield from read()
        yield from read()  # A slow reader finds the rest in the folder of the ended run.


def _waited(items: Iterable[T | None], idle: Callable[[], None]) -> Iterator[T]:
    """Yield the items, but call `idle` and sleep in place of each None."""
    for item in items:
        if item is None:
            idle()
            time.sleep(FOLLOW_S)
        else:
            yield item


def _refuse_unknown(
    status: RunStatus, names: Sequence[str], has_past: Callable[[str], object] = lambda _: False
) -> None:
    """Raise RequestRefused for a name of no node or group, unless it has left lines or events."""
    for name in names:
        if not (name in _groups_in(status) or _named(status, [name]) or has_past(name)):
            raise unknown_name(name, _groups_in(status))


def unknown_name(name: str, groups: Sequence[str]) -> RequestRefused:
    """Return the error for a name that is neither a node nor a group."""
    known = ", ".join(groups) or "none"
    return RequestRefused(f"there is no node or group {name}; the groups are: {known}")


def _groups_in(status: RunStatus) -> list[str]:
    return [group.group for group in status.groups]


def _named(status: RunStatus, names: Sequence[str]) -> tuple[NodeView, ...]:
    if not names:
        return status.nodes
    wanted = set(names)
    return tuple(n for n in status.nodes if wanted & {n.node, *_names_of_group(n.group)})


def _names_of_group(group: str) -> tuple[str, ...]:
    """Return the names that select a group.  JOB.pool stands for the pools at all entries."""
    job, is_of_entry, _ = group.partition(ENTRY_POOL)
    return (group, pool_of(job)) if is_of_entry else (group,)


def is_step(event: RunEvent) -> bool:
    """Return whether the event is too minor to be shown by `events` without `-v`.

    That includes "converged" (all nodes are as desired) in a run with jobs, where it would appear
    after every job.
    """
    return event.kind in _STEPS or event.step == Step.CONVERGED_WITH_JOBS


def is_about(event: RunEvent, names: Sequence[str]) -> bool:
    """Return whether the event concerns one of these nodes or groups, or `names` is empty."""
    return not names or event.kind == "dropped" or not _names_of(event).isdisjoint(names)


def _names_of(event: RunEvent) -> set[str]:
    nodes = (event.node,) if event.node else event.nodes
    return set(nodes).union(*(_names_of_group(node.rpartition("-")[0]) for node in nodes))


def _last(items: Iterable[T], count: int | None) -> Iterable[T]:
    return items if count is None else deque(items, max(0, min(count, sys.maxsize)))
