"""Reads a run's status, results, logs and events in the same way from any source.

A source gives the status as it knows it.  `RunReader.mark_stale_results` then adds the verdicts:
those of whoever keeps the run, or else those that follow from its records.  Every table and view is
made from that.
"""

import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from typing import Protocol

from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import EventReader, OutputReader, merge_by_time
from cluster_reconciler.actors.runs.control.api.job_series import JobSeries
from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.api.reports import (
    LogLine,
    NodeView,
    RunEvent,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.api.result_table import ResultTable
from cluster_reconciler.actors.runs.control.client.tables import arrange_table, needed_columns
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.judged import StatusWithStaleness
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles
from cluster_reconciler.messages import Step
from cluster_reconciler.messages.ids import ENTRY_POOL, is_pool_name, pool_group_id
lazy from cluster_reconciler.actors.runs.control.run_dir import judging, recorded, summaries
lazy from cluster_reconciler.actors.runs.control.run_dir.summaries import (
    JobMetricsReader,
    jobs_matching,
)

LAST_LINES = 10
FOLLOW_INTERVAL_S = 0.1
_MINOR_EVENT_KINDS = {"stage", "destroyed", "diverged", "result"}


class RunSource(Protocol):
    """Supplies a run's status and files to a `RunReader`.

    They may come from a reconciler, the run's folder, job records, or a cluster in this process.
    """

    def files(self) -> RunFiles:
        """Return where the run's logs, events and records are now.

        The answer changes when the run ends, because its folder moves to the archive.
        """

    def has_ended(self) -> bool:
        """Return whether the run has ended, leaving only its logs, events and results."""

    def status(self, *, details: bool) -> RunStatus:
        """Return the most recent status that is available.  Raises ControlError."""

    def last_status(self) -> RunStatus:
        """Return the last known status at once, even if it is out of date."""

    def mark_stale_results(self, status: RunStatus) -> StatusWithStaleness | None:
        """Ask the reconciler to mark the stale results, or return None if no reconciler runs."""

    def collect_logs(self, *, follows: bool) -> None:
        """Fetch the nodes' latest logs, if the reconciler runs only as short Slurm jobs.

        Any other reconciler collects the logs continuously.
        """


def mark_stale_from_records(files: RunFiles, status: RunStatus) -> StatusWithStaleness:
    """Mark the stale results of a run without a reconciler, and add the jobs' recorded metrics.

    If `status` came from a running reconciler, it is left unchanged.
    """
    if status.run.pid is not None or not status.run.jobs:
        return StatusWithStaleness(status)
    return judging.mark_stale_in_saved_status(files, status)


class RunReader:
    """Reads one run's status, logs, events and results.  `Run` documents the arguments."""

    def __init__(self, source: RunSource) -> None:
        self.source = source

    @cached_property
    def _metrics_reader(self) -> JobMetricsReader:
        return summaries.JobMetricsReader()

    def mark_stale_results(self, status: RunStatus) -> StatusWithStaleness:
        """Return the status, marking each job whose code, data or settings changed since it ran.

        The reconciler does this check.  If none is running, the job records are used.
        """
        return self.source.mark_stale_results(status) or mark_stale_from_records(
            self.source.files(), status
        )

    def status(self, node: str | None, *, details: bool) -> RunStatus:
        """Return the status of the run, or of one node or group with its last lines."""
        # A running reconciler marks stale results only if `details` is set, to keep polling cheap.
        status = self.source.status(details=details)
        # If no reconciler is running, find the stale results from the job records.
        status = mark_stale_from_records(self.source.files(), status).status
        if node is None:
            return status
        if not (nodes := _select_nodes(status, [node])):
            raise unknown_name_error(node, _groups_in(status))
        lines = self._node_log_reader().stream(node)
        return replace(status, nodes=nodes, output=tuple(_tail(lines, LAST_LINES)))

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
        judged = self._status_with_staleness([name for name in names if "=" not in name])
        status = judged.status
        if any("=" in name for name in names):
            names = (*jobs_matching(names, {job.node: job.values for job in job_nodes(status)}),)
        table = self._metrics_reader.table(
            judged, names, self.source.files(), needed_columns(sort, columns)
        )
        if not table.rows:
            raise RequestRefused(
                "there are no results to show, because there is no job "
                f"{'among the given names' if names else f'in run {status.run.name}'}; "
                'a job is a group with restart = "on-failure" or "never"'
            )
        # The metrics' names are unknown until a job has succeeded and reported them.  Until then
        # (`is_early`), an option such as `--sort loss` may name a column that does not exist yet.
        done = (row for row in table.rows if row["state"] == "succeeded")
        is_known = any(row[name] is not None for row in done for name in table.numbers)
        is_open = not (status.finished or (table.numbers and status.run.state == "ended"))
        is_early = is_open and not is_known and any(g.has_metrics for g in status.groups)
        return arrange_table(
            table, sort, columns, mean_over, descending=descending, top=top, is_early=is_early
        )

    def series(self, names: Sequence[str]) -> tuple[JobSeries, ...]:
        """Return each metric's values over time, for the jobs that `results` lists."""
        return self._metrics_reader.series(
            self._status_with_staleness(names), names, self.source.files()
        )

    def _status_with_staleness(self, names: Sequence[str]) -> StatusWithStaleness:
        """Return the newest status, with stale results marked.  Refuse unknown `names`."""
        judged = self.mark_stale_results(self.source.status(details=False))
        refuse_unknown_names(judged.status, names)
        return judged

    def node_values(self, names: Sequence[str]) -> dict[str, dict[str, str]]:
        """Return the `matrix` variables of the named nodes or groups, or of all nodes."""
        return {node.node: node.values for node in _select_nodes(self.source.last_status(), names)}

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
        lines = self.logs_without_blocking(
            *names, tail=tail, previous=previous, all=all, follow=follow
        )
        return _sleep_between_polls(lines, idle)

    def logs_without_blocking(
        self,
        *names: str,
        tail: int | None,
        previous: bool,
        all: bool,  # noqa: A002 - as on the command line
        follow: bool,
    ) -> Iterator[LogLine | None]:
        """Iterate like `logs`, but yield None instead of waiting for new lines."""
        if previous and all:
            raise RequestRefused(
                "--all includes the previous output; give --all or --previous, not both"
            )
        self.source.collect_logs(follows=follow)
        lines, read_more = self.open_logs(names, tail=tail, previous=previous, whole=all)

        def read_new_lines() -> Iterator[LogLine]:
            self.source.collect_logs(follows=True)
            return read_more(())

        return (
            self._poll_until_run_ends(lines, read_new_lines) if follow and not previous else lines
        )

    def open_logs(
        self,
        names: Sequence[str],
        *,
        tail: int | None = None,
        previous: bool = False,
        whole: bool = False,
    ) -> tuple[Iterator[LogLine], Callable[[Iterable[str]], Iterator[LogLine]]]:
        """Return the log lines so far, and a function to call afterwards for newer lines.

        The function takes the names of further nodes to read.
        """
        status = self.source.last_status()
        reader = self._node_log_reader()
        machines = {name: self._all_pool_nodes(name) for name in filter(is_pool_name, names)}
        refuse_unknown_names(
            status, names, lambda name: reader.attempts(name) or machines.get(name)
        )

        def selected_nodes() -> list[str]:
            """Return the names whose logs to read, including the nodes of named groups or pools."""
            return sorted({*names, *self.node_values(names)}.union(*machines.values()))

        def past_lines(node: str, start: tuple[int, int]) -> Iterable[LogLine]:
            """Return the node's stored log lines, beginning at `start`, an (attempt, life) pair."""
            reader.begin_at_attempt(node, start[0])
            # Select the lines that the command printed during this `start`.  Without `--previous`,
            # include later starts too, because the node might have just restarted.
            shown = (
                line
                for line in reader.stream(node)
                if (line_start := (line.attempt, line.life)) == start
                or (not previous and line_start > start)
            )
            return _tail(shown, tail)

        # Find the jobs that wait to start.  Any logs that they have are from before a rerun, and
        # count as `--previous` output.
        waiting = {job.node for job in job_nodes(status) if job.attempt is None}

        def starts_newest_first(node: str) -> list[tuple[int, int]]:
            """Return an (attempt, life) pair for each start of the node's command, newest first.

            A job that waits for a rerun gets an extra pair, for the start that is yet to come.
            """
            newest_first = reader.command_starts(node)[::-1]
            if newest_first and node in waiting:
                return [(newest_first[0][0] + 1, 0), *newest_first]
            return newest_first

        chosen = {node: starts_newest_first(node)[previous:][:1] for node in selected_nodes()}
        if previous and not any(chosen.values()):
            raise RequestRefused(
                "no previous output to show: no selected node has restarted; leave out --previous"
            )
        lines = merge_by_time(
            past_lines(node, (0, 0) if whole or not start else start[0])
            for node, start in chosen.items()
            if start or not previous
        )

        def read_new_lines(further: Iterable[str]) -> Iterator[LogLine]:
            """Return the unread log lines of the selected and the `further` nodes, by time."""
            return merge_by_time(map(reader.stream, {*chosen, *selected_nodes(), *further}))

        return lines, read_new_lines

    def _all_pool_nodes(self, pool: str) -> set[str]:
        """Return all nodes that the pool has ever had, from the event log.

        The status would not do, because it omits the machines that were released.
        """
        events = EventReader(self.source.files().path).read()
        return {
            event.node for event in events if event.node and pool in _node_and_group_names(event)
        }

    def _node_log_reader(self) -> OutputReader:
        """Return a reader of the nodes' logs, including those kept with an ended run's outputs."""
        files = self.source.files()
        reader = OutputReader(files.path, lambda: self.source.files().path)
        if self.source.has_ended():
            reader.elsewhere = recorded.saved_log_folders(files)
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

        def read_new_events() -> list[RunEvent]:
            """Read the events logged since the last call, and return those that were asked for."""
            reader.folder = self.source.files().path
            return [
                x
                for x in reader.read()
                if (steps or not is_minor_event(x)) and event_concerns_names(x, names)
            ]

        past = read_new_events()
        refuse_unknown_names(
            status, names, lambda name: any(name in _node_and_group_names(event) for event in past)
        )
        shown = _tail(past, tail)
        return (
            _sleep_between_polls(self._poll_until_run_ends(shown, read_new_events), idle)
            if follow
            else iter(shown)
        )

    def _poll_until_run_ends[T](
        self, past: Iterable[T], read: Callable[[], Iterable[T]]
    ) -> Iterator[T | None]:
        """Yield the `past` items, and then new ones from `read()` until the run has ended.

        None is yielded between polls, so that the caller can sleep.
        """
        yield from past
        while not self.source.has_ended():
            yield None
            yield from read()
        # Read once more after the run has ended, to get the last items from its archived folder.
        yield from read()


def _sleep_between_polls[T](items: Iterable[T | None], idle: Callable[[], None]) -> Iterator[T]:
    """Yield the items, but call `idle` and sleep in place of each None."""
    for item in items:
        if item is None:
            idle()
            time.sleep(FOLLOW_INTERVAL_S)
        else:
            yield item


def refuse_unknown_names(
    status: RunStatus, names: Sequence[str], has_past: Callable[[str], object] = lambda _: False
) -> None:
    """Raise RequestRefused if a name matches no node or group.

    A removed node is accepted if `has_past(name)` finds its logs or events.
    """
    for name in names:
        if not (name in _groups_in(status) or _select_nodes(status, [name]) or has_past(name)):
            raise unknown_name_error(name, _groups_in(status))


def unknown_name_error(name: str, groups: Sequence[str]) -> RequestRefused:
    """Return the error for a name that is neither a node nor a group."""
    known = ", ".join(groups) or "none"
    return RequestRefused(f"there is no node or group {name}; the groups are: {known}")


def _groups_in(status: RunStatus) -> list[str]:
    return [group.group for group in status.groups]


def _select_nodes(status: RunStatus, names: Sequence[str]) -> tuple[NodeView, ...]:
    if not names:
        return status.nodes
    wanted = set(names)
    return tuple(n for n in status.nodes if wanted & {n.node, *_names_selecting_group(n.group)})


def _names_selecting_group(group: str) -> tuple[str, ...]:
    """Return the names by which the user can select this group.

    A job with several providers has a pool on each, and `JOB.pool` selects all of those pools.
    """
    job, is_of_entry, _ = group.partition(ENTRY_POOL)
    return (group, pool_group_id(job)) if is_of_entry else (group,)


def is_minor_event(event: RunEvent) -> bool:
    """Return whether the event is too minor to be shown by `events` without `-v`.

    That includes "converged" (all nodes are as desired) in a run with jobs, where it would appear
    after every job.
    """
    return event.kind in _MINOR_EVENT_KINDS or event.step == Step.CONVERGED_WITH_JOBS


def event_concerns_names(event: RunEvent, names: Sequence[str]) -> bool:
    """Return whether the event concerns one of these nodes or groups, or `names` is empty."""
    return (
        not names or event.kind == "dropped" or not _node_and_group_names(event).isdisjoint(names)
    )


def _node_and_group_names(event: RunEvent) -> set[str]:
    """Return the names of the nodes that an event is about, and of their groups."""
    nodes = (event.node,) if event.node else event.nodes
    return set(nodes).union(*(_names_selecting_group(node.rpartition("-")[0]) for node in nodes))


def _tail[T](items: Iterable[T], count: int | None) -> Iterable[T]:
    return items if count is None else deque(items, max(0, min(count, sys.maxsize)))
