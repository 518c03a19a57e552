"""Polls the runs that the dashboard shows, sharing each answer among all browser tabs."""

import asyncio
import gzip
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic
from typing import TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.jobs import with_counts
from cluster_reconciler.actors.control.api.reports import (
    DownReport,
    NodeView,
    RunEvent,
    RunInfo,
    RunStatus,
)
from cluster_reconciler.actors.control.api.stale_jobs import unchecked, with_verdicts_of
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.live import reader_of
from cluster_reconciler.actors.control.client.reader import judged_by_records
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.client.selection import find_run, is_exactly, past_runs
from cluster_reconciler.actors.control.client.waiting import kept_lines
from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of, is_archived
from cluster_reconciler.actors.control.run_dir.experiments import experiments_table
from cluster_reconciler.actors.control.run_dir.folder import run_folders
from cluster_reconciler.actors.control.run_dir.recorded import RecordedSource, kept_logs
from cluster_reconciler.actors.control.run_dir.stored import RunFiles, saved_source
from cluster_reconciler.actors.control.run_dir.summaries import Summaries
from cluster_reconciler.actors.web.access import Refusal
from cluster_reconciler.actors.web.curves import curves_of
from cluster_reconciler.actors.web.history import EventHistory, Timeline
from cluster_reconciler.actors.web.logs import DashboardLogs, LogLines, Query
from cluster_reconciler.actors.web.thread_pools import Lane, Shared, in_thread

INTERVAL_S, INTERVAL_MAX_S, PAUSE_FACTOR = 0.9, 30.0, 15
"""The settings for how often the dashboard polls a run's status.

It pauses for `PAUSE_FACTOR` times the response time, but at least `INTERVAL_S` and at most
`INTERVAL_MAX_S` seconds, to limit the load on the reconciler.
"""
DETAILS_S, DETAILS_MAX_S, DETAILS_FACTOR = 15.0, 120.0, 100
"""The settings for how often the dashboard polls a run's detailed status, which queries providers
and reads project files.

It pauses for `DETAILS_FACTOR` times the response time, but at least `DETAILS_S` and at most
`DETAILS_MAX_S` seconds.
"""
TIMEOUT_S, LIST_TIMEOUT_S = 3.0, 0.2
"""The seconds that the dashboard waits for a reconciler's status: when showing one run, and when
listing all runs.
"""
STALE_S = 10.0
"""The seconds for which a cached status is still shown after its refresh was due."""
DOWN_S = 2.0
"""The seconds that the dashboard waits for a `down` request to fail before reporting it as
accepted.
"""

_SLOW = "the reconciler has not answered yet; it may be busy or paused"

RECENT = timedelta(seconds=60)
"""How long after a failure the dashboard flags a node as restarted, so that a node which keeps
crashing does not look healthy between crashes.
"""

_AT_REST = {"queued", "stopped", "unknown"}

T = TypeVar("T")


class Trouble(Struct, frozen=True):
    """Counts the nodes of a run that may need attention, for the dashboard's overview of runs.

    Finished jobs are not included, even if they failed.  `RunInfo` counts those.
    """

    failing: int = 0
    restarted: int = 0
    idle: int = 0
    idle_per_hour: float = 0.0


def trouble_of(status: RunStatus) -> Trouble:
    """Count the run's failing, recently restarted and idle nodes.

    Each node counts once, in the most urgent category.  `assets/health.js` has the same rules.
    """
    failing, restarted, idle = 0, 0, []
    for node in status.nodes:
        if node.result or node.state in _AT_REST:
            continue
        if node.error or node.state in {"failed", "unreachable"}:
            failing += 1
        elif node.last_failure_at and status.at - node.last_failure_at < RECENT:
            restarted += 1
        elif node.is_idle:
            idle.append(node.price or 0.0)
    return Trouble(failing, restarted, len(idle), sum(idle))


class Seen(Struct, frozen=True):
    """A run's status with its JSON and gzip encodings, which all requests share."""

    status: RunStatus
    json: bytes
    packed: bytes
    trouble: Trouble

    @classmethod
    def of(cls, status: RunStatus) -> "Seen":
        """Encode and compress a status.  This is slow, so call it outside the event loop."""
        return cls(status, *_encoded(status), trouble_of(status))


class ListedRuns(Struct, frozen=True, omit_defaults=True):
    """The dashboard's list of runs: the active ones first, then those that have ended."""

    runs: list[RunInfo]
    chosen: str | None
    """The id of the run that the dashboard shows first: the one named with `--run`, or else the
    current project's, if any.
    """
    troubles: dict[str, Trouble] = {}
    """The counts of nodes that need attention, by run id."""


class _Findings(Struct, frozen=True):
    """A run's status as its records complete it, and the stored nodes from which that was made."""

    stored_nodes: tuple[NodeView, ...]
    judged: RunStatus


class _End(Struct, frozen=True):
    """The outcome of shutting down a run from the dashboard."""

    notes: tuple[str, ...] = ()
    has_failed: bool = False
    has_ended: bool = False
    """Whether the run had ended when the dashboard's `down` request returned.  If not, that
    request's warnings are hidden as outdated once the run ends.
    """


class Watched:
    """Serves the dashboard's requests about one active or ended run.  Call its methods only from
    the event loop's thread.
    """

    def __init__(self, folder: RunFiles) -> None:
        self._folder = folder
        self._seen = Shared(self._look)
        self._detailed = Shared(self._look_closely)
        self._shape: object = None
        self._findings = Shared(self._judge)
        self._ending: asyncio.Future[_End] | None = None
        self._end = _End()
        self._cost = INTERVAL_S / 4
        """The seconds that the last status request took, or an estimate before the first."""
        self._history = EventHistory(folder.path)
        self._logs = DashboardLogs(partial(kept_logs, folder))
        self._for_orders = Lane()
        self._for_files = Lane()
        self._for_logs = Lane()
        self._summaries = Summaries()
        self._for_results = Lane()
        # Curves need whole files, whose first reading must not hold up the table.
        self._series = Summaries()
        self._for_curves = Lane()

    def moved(self, folder: RunFiles) -> None:
        """Update the run's folder, which moves when the run is archived."""
        if folder.path != self._folder.path:
            self._folder = folder
            self._seen.outdate()

    async def status(self) -> Seen:
        """Return the run's status, or a cached or stored one if the reconciler is slow."""
        had_answered = self._is_fresh(STALE_S)
        await self._seen.refresh(TIMEOUT_S)
        seen = self._seen.value
        if not seen or not self._is_fresh(STALE_S):
            return await self._for_files.run(lambda: Seen.of(self._stored(_SLOW)))
        # Skip the details on the first request, so that the page loads quickly.
        if had_answered and seen.status.run.state == "running":
            if self._shape != (shape := _shape_of(seen.status)):
                self._shape = shape
                self._detailed.outdate()  # The details of another shape are not shown.
            await self._detailed.refresh(0)
        if seen.status.run.pid is None and seen.status.run.jobs:
            return await self._with_records(seen.status)
        return seen

    async def _with_records(self, status: RunStatus) -> Seen:
        """Return the status of a run without a reconciler as its records complete it."""
        earlier = self._findings.value
        if earlier and earlier.stored_nodes != status.nodes:
            self._findings.outdate()
        await self._findings.refresh(TIMEOUT_S)
        is_recent = monotonic() < self._findings.due + STALE_S
        findings = self._findings.value if is_recent else None
        return await self._for_files.run(lambda: Seen.of(_with_findings(status, findings)))

    async def info(self) -> tuple[RunInfo, Trouble]:
        """Return the run's entry for the list of runs, preferring cached data to waiting."""
        known = self._seen.value and self._seen.value.status.run.state
        if known != "ended" and (is_archived(self._folder) or not self._is_fresh(STALE_S / 2)):
            await self._seen.refresh(LIST_TIMEOUT_S)
        if self._seen.value:
            return self._seen.value.status.run, self._seen.value.trouble
        return await self._for_files.run(saved_source(self._folder).info), Trouble()

    def _is_fresh(self, seconds: float) -> bool:
        return monotonic() < self._seen.due + seconds

    def _look(self) -> tuple[Seen, float]:
        began = monotonic()
        cost = 0.0
        try:
            status = reader_of(self._connection()).source.status(details=False)
            cost = monotonic() - began
        except ControlError as error:
            status = self._stored(str(error))
        if (end := self._end).has_ended or status.run.state != "ended":
            status = replace(status, warnings=(*end.notes, *status.warnings))
        seen = Seen.of(_with_details(status, self._detailed.value))
        usual, self._cost = min(cost, self._cost), cost  # One slow answer must not stall the page.
        return seen, min(max(INTERVAL_S, PAUSE_FACTOR * usual), INTERVAL_MAX_S)

    def _look_closely(self) -> tuple[RunStatus | None, float]:
        began = monotonic()
        status = None
        with suppress(ControlError):
            status = self._connection().status(details=True)
        return status, min(max(DETAILS_S, DETAILS_FACTOR * (monotonic() - began)), DETAILS_MAX_S)

    def _judge(self) -> tuple[_Findings, float]:
        """Check whether an ended or killed run's results still match the project's code and data.

        Return the findings, and how many seconds to cache them.
        """
        began = monotonic()
        stored = replace(self._known(), warnings=())
        judged = judged_by_records(self._connection().readable(), stored)
        return _Findings(stored.nodes, judged.status), _pause_since(began)

    def _connection(self) -> Connection:
        return Connection(self._folder, None, polls=True)

    def _stored(self, why: str) -> RunStatus:
        folder = self._connection().readable()
        status = saved_source(folder).last_status()
        if is_archived(folder):
            return status
        if status.run.pid is None:
            return replace(status, warnings=(why,))
        return replace(status, run=replace(status.run, state="not answering"), warnings=(why,))

    def _known(self) -> RunStatus:
        """Return the run's last known status from memory or disk, without asking the reconciler."""
        seen = self._seen.value
        is_present = seen and seen.status.run.folder == str(self._folder.path)
        return seen.status if seen and is_present and self._is_fresh(STALE_S) else self._stored("")

    async def timeline(self, names: Sequence[str]) -> Timeline:
        """Return the timeline of phases, such as booting and running, for each named node."""
        return await self._for_files.run(
            lambda: self._history.timeline(self._folder.path, names, self._known())
        )

    async def events(self, names: Sequence[str], tail: int) -> list[RunEvent]:
        """Return the last `tail` events of the named nodes or groups, or of all if none is
        named.
        """
        return await self._for_files.run(
            lambda: self._history.events(self._folder.path, names, tail)
        )

    async def logs(self, query: Query, cursor: str) -> LogLines:
        """Return the matching log lines since this cursor."""
        return await self._for_logs.run(
            lambda: self._logs.read(self._folder.path, query, cursor, self._known())
        )

    async def results(
        self, sort: str, wanted: Sequence[str], *, descending: bool, of_all: bool
    ) -> tuple[bytes, bytes]:
        """Return the sorted table of results as JSON, both plain and gzipped.

        With `of_all`, it is the table of all runs of this run's project.
        """

        # A reconciler's verdicts are among its details.  Without any, a stale result looks current.
        await self._detailed.refresh(0 if self._detailed.value else TIMEOUT_S)

        def encoded() -> tuple[bytes, bytes]:
            if of_all:
                table = experiments_table(Path(self._folder.origin().project), wanted=wanted)
            else:
                files = self._connection().readable()
                judged = judged_by_records(
                    files, _with_details(self._known(), self._detailed.value)
                )
                table = self._summaries.table(judged, (), files, wanted)
            return _encoded(table.sorted_by(sort, descending=descending).without_nan())

        return await self._for_results.run(encoded)

    async def curves(self, nodes: Sequence[str], number: str) -> tuple[bytes, bytes]:
        """Return these jobs' curves of `number` as JSON, both plain and gzipped."""

        def encoded() -> tuple[bytes, bytes]:
            files = self._connection().readable()
            judged = judged_by_records(files, self._known())
            asked = set(nodes)
            # A group's name, or no name, would select any number of jobs.
            names = [view.node for view in judged.status.nodes if view.node in asked]
            jobs = self._series.series(judged, names, files) if names else ()
            return _encoded(curves_of(jobs, number))

        return await self._for_curves.run(encoded)

    async def order(self, call: Callable[[Run], T]) -> T:
        """Run `call` on a worker thread, passing it a client for this run, and return its result.

        The cached status is expired afterwards, because the call may have changed the run.  Raises
        ControlError.
        """
        try:
            return await self._for_orders.run(lambda: call(Run(self._folder)))
        finally:
            self._seen.outdate()

    async def down(self) -> None:
        """Start shutting the run down in the background, and wait up to `DOWN_S` seconds for it.

        Raises Refusal (HTTP 409) if the shutdown fails during that wait.  If it fails later, the
        run's status shows a warning.
        """
        if self._ending is None or self._ending.done():
            self._ending = in_thread(self._down)
            self._ending.add_done_callback(lambda _: self._seen.outdate())
        done, _ = await asyncio.wait([self._ending], timeout=DOWN_S)
        self._seen.outdate()
        for ending in done:
            if (end := ending.result()).has_failed:
                raise Refusal(409, "\n".join(end.notes))

    def _down(self) -> _End:
        self._end, run = _End(), Run(self._folder)
        try:
            report = run.down()
            self._end = _End(_notes_of(report), not report.drained, run.has_ended())
        except Exception as error:  # noqa: BLE001 - the request may be over, and machines may bill
            self._end = _End((f"`down` has not ended the run: {error}",), has_failed=True)
        return self._end


def _encoded(answer: object) -> tuple[bytes, bytes]:
    json = msgspec.json.encode(answer)
    return json, gzip.compress(json, 1)


def _pause_since(began: float) -> float:
    """Return how many seconds to cache a value, based on how long it took to compute."""
    return min(PAUSE_FACTOR * (monotonic() - began), INTERVAL_MAX_S)


def _with_findings(status: RunStatus, findings: _Findings | None) -> RunStatus:
    """Return the judged status if it was made from this one, or else call no result checked."""
    if findings is None or findings.stored_nodes != status.nodes:
        return unchecked(status)
    judged = findings.judged
    return replace(
        judged,
        run=with_counts(status.run, judged.nodes, groups=judged.groups),
        at=status.at,
        warnings=(*status.warnings, *judged.warnings),
    )


def _with_details(status: RunStatus, detailed: RunStatus | None) -> RunStatus:
    """Return `status` completed with the providers' details about each node.

    Those details are taken from `detailed`, a slightly older status of the same run.  A node that
    has moved to another machine since then gets none.  If the run's configuration has changed, no
    node gets any.
    """
    if detailed is None or status.run.state != "running":
        return status
    if _shape_of(detailed) != _shape_of(status):
        return status
    known = {(n.node, n.attempt): n for n in detailed.nodes if n.details or n.has_old_code}
    nodes = []
    for node in status.nodes:
        if old := known.get((node.node, node.attempt)):
            has_old_code = node.has_old_code or old.has_old_code
            nodes.append(replace(node, details=old.details, has_old_code=has_old_code))
        else:
            nodes.append(node)
    status = replace(status, nodes=tuple(nodes), differences=detailed.differences)
    return with_verdicts_of(detailed, status)


def _shape_of(status: RunStatus) -> object:
    return status.run.pid, status.generation, [(g.count, g.stopped) for g in status.groups]


def _notes_of(report: DownReport) -> tuple[str, ...]:
    left = "\n".join([f"machines may be left: {report.error}", *report.left])
    return (
        *([] if report.drained else [left]),
        *report.unfetched,
        *(f"not checked: {text}" for text in report.unchecked),
        *kept_lines(report.kept_outputs),
    )


class DashboardRuns:
    """Tracks all of this user's runs for the dashboard.

    If several runs share an id, only one is shown: the one named on the command line, or else the
    latest.
    """

    def __init__(self, name: str | None) -> None:
        self._name = name
        self._folders, self._chosen = Shared(partial(_folders, name)), Shared(self._choose)
        self._recorded = Shared(partial(_recorded, name))
        self._watched: dict[str, tuple[int, Watched]] = {}

    async def listing(self) -> ListedRuns:
        """Return the list of runs, waiting only briefly for unresponsive reconcilers."""
        await asyncio.gather(self._look(), self._chosen.refresh(TIMEOUT_S))
        entries = await asyncio.gather(*(watched.info() for _, watched in self._watched.values()))
        troubles = {run.id: trouble for run, trouble in entries}
        return ListedRuns([run for run, _ in entries], self._chosen.value, troubles)

    async def find(self, key: str) -> Watched:
        """Return the run whose id is `key`, or raise Refusal.

        The key comes from the browser, so it is only looked up and never used as a file path.
        """
        await self._look()
        if key not in self._watched:
            raise Refusal(404, "there is no such run any more; choose one from the list")
        return self._watched[key][1]

    def _choose(self) -> tuple[str | None, float]:
        began = monotonic()
        with suppress(RequestRefused):
            folder = find_run(self._name, ended=True)
            return id_of(folder), 0.0 if folder.path.exists() else _pause_since(began)
        return None, 0.0

    async def _look(self) -> None:
        wait_s = TIMEOUT_S if self._recorded.value is None else 0
        await asyncio.gather(self._folders.refresh(TIMEOUT_S), self._recorded.refresh(wait_s))
        before, self._watched = self._watched, {}
        folders = (self._folders.value or {}) | (self._recorded.value or {})
        for key, (inode, folder) in folders.items():
            known = before[key][1] if key in before and before[key][0] == inode else Watched(folder)
            known.moved(folder)
            self._watched[key] = inode, known


def _recorded(name: str | None) -> tuple[dict[str, tuple[int, RunFiles]], float]:
    """Find this project's past runs that have job records but no state folder any more.

    Return `({run id: (0, folder)}, seconds to cache the result)`.  If runs share a name and shape
    file, the latest wins, unless `name` is the id of an older one.
    """
    began, past = monotonic(), past_runs()
    latest: dict[tuple[str, str], RunFiles] = {}
    for folder in (*(run for run in past if is_exactly(run, name)), *run_folders(), *past):
        run = folder.origin()
        latest.setdefault((run.name, run.directory if run.is_command else run.own_file), folder)
    recorded = (folder for folder in latest.values() if isinstance(folder, RecordedSource))
    return {id_of(folder): (0, folder) for folder in recorded}, INTERVAL_S + _pause_since(began)


def _folders(name: str | None) -> tuple[dict[str, tuple[int, RunFiles]], float]:
    """Find the state folder of every run, whether active or ended.

    Return `({run id: (inode, folder)}, 0.0)`.  The inode identifies a run even after its folder has
    moved.  The 0.0 tells the caller not to cache the result.

    If runs share an id, the active run wins, unless an ended run is called exactly `name`.
    """
    by_id: dict[str, tuple[int, RunFiles]] = {}
    ended = ended_runs()
    for folder in (
        *(archived for archived in ended if is_exactly(archived, name)),
        *run_folders(),
        *ended,
    ):
        with suppress(OSError):
            by_id.setdefault(id_of(folder), (folder.path.stat().st_ino, folder))
    return by_id, 0.0
