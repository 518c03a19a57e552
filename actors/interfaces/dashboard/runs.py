"""Polls the runs that the dashboard shows, sharing each answer among all browser tabs."""

import asyncio
import gzip
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from time import monotonic
from zlib import crc32

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster_reconciler.actors.interfaces.dashboard.access import Refusal
from cluster_reconciler.actors.interfaces.dashboard.curves import downsampled_curves
from cluster_reconciler.actors.interfaces.dashboard.history import EventHistory, Timeline
from cluster_reconciler.actors.interfaces.dashboard.logs import DashboardLogs, LogLines, LogRequest
from cluster_reconciler.actors.interfaces.dashboard.thread_pools import (
    CachedCall,
    SerialQueue,
    run_in_daemon_thread,
)
from cluster_reconciler.actors.runs.control.api.causes import number_causes
from cluster_reconciler.actors.runs.control.api.jobs import (
    failover_text,
    job_nodes,
    with_job_counts,
)
from cluster_reconciler.actors.runs.control.api.reports import (
    DownReport,
    NodeView,
    RunEvent,
    RunInfo,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.api.stale_jobs import (
    copy_staleness,
    mark_staleness_unchecked,
)
from cluster_reconciler.actors.runs.control.client.connection import Connection
from cluster_reconciler.actors.runs.control.client.live import create_run_reader
from cluster_reconciler.actors.runs.control.client.reader import (
    mark_stale_from_records,
    refuse_unknown_names,
)
from cluster_reconciler.actors.runs.control.client.run import Run
from cluster_reconciler.actors.runs.control.client.selection import (
    find_run,
    matches_ended_run_id,
    past_runs,
)
from cluster_reconciler.actors.runs.control.client.waiting import unfetched_output_lines
from cluster_reconciler.actors.runs.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import (
    ended_runs,
    is_archived,
    run_id_from_folder,
)
from cluster_reconciler.actors.runs.control.run_dir.experiments import all_runs_result_table
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders
from cluster_reconciler.actors.runs.control.run_dir.moved_outputs import with_moved_outputs
from cluster_reconciler.actors.runs.control.run_dir.recorded import (
    RecordedSource,
    saved_log_folders,
    start_record_of,
)
from cluster_reconciler.actors.runs.control.run_dir.stored import RunFiles, saved_status_source
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobMetricsReader, jobs_matching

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

_SLOW_WARNING = "the reconciler has not answered yet; it may be busy or paused"

RECENT_FAILURE = timedelta(seconds=60)
"""How long after a failure the dashboard flags a node as restarted, so that a node which keeps
crashing does not look healthy between crashes.
"""

_INACTIVE_STATES = {"queued", "stopped", "unknown"}


class ProblemNodeCounts(Struct, frozen=True):
    """Counts the nodes of a run that may need attention, for the dashboard's overview of runs.

    Finished jobs are not included, even if they failed.  `RunInfo` counts those.
    """

    failing: int = 0
    restarted: int = 0
    idle: int = 0
    idle_per_hour: float = 0.0


def count_problem_nodes(status: RunStatus) -> ProblemNodeCounts:
    """Count the run's failing, recently restarted and idle nodes.

    Each node counts once, in the most urgent category.  `assets/health.js` has the same rules.
    """
    failing, restarted, idle = 0, 0, []
    for node in status.nodes:
        if node.result or node.state in _INACTIVE_STATES:
            continue
        if node.error or node.state in {"failed", "unreachable"}:
            failing += 1
        elif node.last_failure_at and status.at - node.last_failure_at < RECENT_FAILURE:
            restarted += 1
        elif node.is_idle:
            idle.append(node.price or 0.0)
    return ProblemNodeCounts(failing, restarted, len(idle), sum(idle))


class EncodedStatus(Struct, frozen=True):
    """A run's status with its JSON and gzip encodings, which all requests share."""

    status: RunStatus
    json: bytes
    packed: bytes
    trouble: ProblemNodeCounts

    @classmethod
    def of(cls, status: RunStatus, key: str) -> EncodedStatus:
        """Encode the status of the run `key` for the page.  This is slow, so call it outside the
        event loop.
        """
        # A reconciler looks for moved outputs only in a detailed status, which is polled rarely.
        nodes = (with_moved_outputs(status) if status.run.pid else status).nodes
        page = asdict(status) | {
            "run": replace(status.run, id=key),
            "nodes": nodes,
            "causes": number_causes((n, text) for n in nodes if (text := _trouble_text(n))),
            "failovers": {
                n.node: failover_text(n.failover, is_job=n.is_job) for n in nodes if n.failover
            },
        }
        return cls(status, *_json_and_gzip(page), count_problem_nodes(status))


def _trouble_text(node: NodeView) -> str | None:
    """Return the node's error, or else why it is queued or has last failed."""
    return node.error or (node.waits_for if node.state == "queued" else node.last_failure)


class ListedRuns(Struct, frozen=True, omit_defaults=True):
    """The dashboard's list of runs: the active ones first, then those that have ended.

    For the page, a run's `id` is its `_run_key`.
    """

    runs: list[RunInfo]
    chosen: str | None
    """The key of the run that the dashboard shows first: the one named with `--run`, or else the
    current project's, if any.
    """
    troubles: dict[str, ProblemNodeCounts] = {}
    """The counts of nodes that need attention, by run key."""


class _StalenessCheck(Struct, frozen=True):
    """The cached result of checking which of a run's results are stale.

    `stored_nodes` was the check's input.  `judged` is the status with the stale results marked.
    """

    stored_nodes: tuple[NodeView, ...]
    judged: RunStatus


class _DownOutcome(Struct, frozen=True):
    """The outcome of shutting down a run from the dashboard."""

    notes: tuple[str, ...] = ()
    has_failed: bool = False
    has_ended: bool = False
    """Whether the run had ended when the dashboard's `down` request returned.  If not, that
    request's warnings are hidden as outdated once the run ends.
    """


class WatchedRun:
    """Serves the dashboard's requests about one active or ended run.  Call its methods only from
    the event loop's thread.
    """

    def __init__(self, folder: RunFiles) -> None:
        self._key, self._folder = _run_key(folder), folder
        self._seen = CachedCall(self._poll_status)
        self._detailed = CachedCall(self._poll_detailed_status)
        self._shape: object = None
        self._findings = CachedCall(self._check_staleness)
        self._ending: asyncio.Future[_DownOutcome] | None = None
        self._end = _DownOutcome()
        self._cost = INTERVAL_S / 4
        """The seconds that the last status request took, or an estimate before the first."""
        self._history = EventHistory(folder.path)
        self._logs = DashboardLogs(partial(saved_log_folders, folder))
        self._for_orders = SerialQueue()
        self._for_files = SerialQueue()
        self._for_logs = SerialQueue()
        self._summaries = JobMetricsReader()
        self._for_results = SerialQueue()
        # Curves have their own reader and queue.  They need whole files, and reading those for the
        # first time must not delay the results table.
        self._series = JobMetricsReader()
        self._for_curves = SerialQueue()

    def update_folder(self, folder: RunFiles) -> None:
        """Update the run's folder, which moves when the run is archived."""
        if folder.path != self._folder.path:
            self._folder = folder
            self._seen.expire()

    async def status(self) -> EncodedStatus:
        """Return the run's status, or a cached or stored one if the reconciler is slow."""
        had_answered = self._is_cached_status_fresh(STALE_S)
        await self._seen.refresh(TIMEOUT_S)
        seen = self._seen.value
        if not seen or not self._is_cached_status_fresh(STALE_S):
            return await self._for_files.run(
                lambda: EncodedStatus.of(self._stored_status(_SLOW_WARNING), self._key)
            )
        # Ask the providers for details about the nodes only after a basic status has been served
        # (`had_answered`), so that the page's first load is quick.
        if had_answered and seen.status.run.state == "running":
            if self._shape != (shape := _details_cache_key(seen.status)):
                self._shape = shape
                # Request the providers' details about the nodes again.  The cached details describe
                # the previous shape, so `_with_provider_details` would ignore them.
                self._detailed.expire()
            await self._detailed.refresh(0)
        if seen.status.run.pid is None and seen.status.run.jobs:
            return await self._with_stale_results_marked(seen.status)
        return seen

    async def _with_stale_results_marked(self, status: RunStatus) -> EncodedStatus:
        """Return the status of a run that has no reconciler, with its stale results marked."""
        earlier = self._findings.value
        if earlier and earlier.stored_nodes != status.nodes:
            self._findings.expire()
        await self._findings.refresh(TIMEOUT_S)
        is_recent = monotonic() < self._findings.due + STALE_S
        findings = self._findings.value if is_recent else None
        return await self._for_files.run(
            lambda: EncodedStatus.of(_merge_staleness_check(status, findings), self._key)
        )

    async def info(self) -> tuple[RunInfo, ProblemNodeCounts]:
        """Return the run's entry for the list of runs, preferring cached data to waiting."""
        known = self._seen.value and self._seen.value.status.run.state
        if known != "ended" and (
            is_archived(self._folder) or not self._is_cached_status_fresh(STALE_S / 2)
        ):
            await self._seen.refresh(LIST_TIMEOUT_S)
        if self._seen.value:
            return self._seen.value.status.run, self._seen.value.trouble
        return await self._for_files.run(
            saved_status_source(self._folder).info
        ), ProblemNodeCounts()

    def _is_cached_status_fresh(self, seconds: float) -> bool:
        """Return whether the cached status is valid, or expired less than `seconds` ago."""
        return monotonic() < self._seen.due + seconds

    def _poll_status(self) -> tuple[EncodedStatus, float]:
        """Get the run's status, and return it with the number of seconds to cache it.

        If the reconciler cannot be reached, the status comes from the run's files.
        """
        began = monotonic()
        cost = 0.0
        try:
            status = create_run_reader(self._new_reconciler_client()).source.status(details=False)
            cost = monotonic() - began
        except ControlError as error:
            status = self._stored_status(str(error))
        if (end := self._end).has_ended or status.run.state != "ended":
            status = replace(status, warnings=(*end.notes, *status.warnings))
        seen = EncodedStatus.of(_with_provider_details(status, self._detailed.value), self._key)
        # The polling interval grows with the reconciler's response time (`cost`).  Use the shorter
        # of the last two response times, so that one slow response does not delay the next update.
        usual, self._cost = min(cost, self._cost), cost
        return seen, min(max(INTERVAL_S, PAUSE_FACTOR * usual), INTERVAL_MAX_S)

    def _poll_detailed_status(self) -> tuple[RunStatus | None, float]:
        """Ask the reconciler for a status that includes the providers' details about each node.

        Return that status, or None after an error, with the number of seconds to cache it.
        """
        began = monotonic()
        status = None
        with suppress(ControlError):
            status = self._new_reconciler_client().status(details=True)
        return status, min(max(DETAILS_S, DETAILS_FACTOR * (monotonic() - began)), DETAILS_MAX_S)

    def _check_staleness(self) -> tuple[_StalenessCheck, float]:
        """Check whether an ended or killed run's results still match the project's code and data.

        Return the findings, and how many seconds to cache them.
        """
        began = monotonic()
        stored = replace(self._last_known_status(), warnings=())
        judged = mark_stale_from_records(self._new_reconciler_client().current_files(), stored)
        return _StalenessCheck(stored.nodes, judged.status), _cache_seconds(began)

    def _new_reconciler_client(self) -> Connection:
        """Return a new client for sending requests to this run's reconciler."""
        return Connection(self._folder, None, polls=True)

    def _client_for_orders(self) -> Run:
        """Return a client that changes this run.  Raises RequestRefused if another project's run
        has taken over its folder.
        """
        if self._folder.path.exists() and _run_key(self._folder) != self._key:
            raise RequestRefused("this run has ended, and another project's run now has its name")
        return Run(self._folder)

    def _stored_status(self, why: str) -> RunStatus:
        """Return the status from the run's files, for when its reconciler gives no answer.

        Unless the run is archived, the reason `why` is included as a warning.
        """
        folder = self._new_reconciler_client().current_files()
        status = saved_status_source(folder).last_status()
        if is_archived(folder):
            return status
        if status.run.pid is None:
            return replace(status, warnings=(why,))
        return replace(status, run=replace(status.run, state="not answering"), warnings=(why,))

    def _last_known_status(self) -> RunStatus:
        """Return the run's last known status from memory or disk, without asking the reconciler."""
        seen = self._seen.value
        is_present = seen and seen.status.run.folder == str(self._folder.path)
        return (
            seen.status
            if seen and is_present and self._is_cached_status_fresh(STALE_S)
            else self._stored_status("")
        )

    async def timeline(self, names: Sequence[str]) -> Timeline:
        """Return the timeline of phases, such as booting and running, for each named node."""
        return await self._for_files.run(
            lambda: self._history.timeline(self._folder.path, names, self._last_known_status())
        )

    async def events(self, names: Sequence[str], tail: int) -> list[RunEvent]:
        """Return the last `tail` events of the named nodes or groups, or of all if none is
        named.
        """
        return await self._for_files.run(
            lambda: self._history.events(self._folder.path, names, tail)
        )

    async def logs(self, query: LogRequest, cursor: str) -> LogLines:
        """Return the matching log lines that are new since the response that gave `cursor`."""
        return await self._for_logs.run(
            lambda: self._logs.read(self._folder.path, query, cursor, self._last_known_status())
        )

    async def selected(self, words: Sequence[str]) -> list[str]:
        """Return the jobs that `results` lists for these words.  Raises RequestRefused."""
        return await self._for_files.run(lambda: _selected_in(self._last_known_status(), words))

    async def results(
        self,
        words: Sequence[str],
        sort: str,
        wanted: Sequence[str],
        *,
        descending: bool,
        of_all: bool,
    ) -> tuple[bytes, bytes]:
        """Return the sorted table of results as JSON, both plain and gzipped.

        `words` select jobs, as they do for `results`.  With `of_all`, it is the table of all runs
        of this run's project.
        """

        # Wait for the first detailed status, which says which results are stale.  Without it, a
        # stale result would look current.
        await self._detailed.refresh(0 if self._detailed.value else TIMEOUT_S)

        def encode_table() -> tuple[bytes, bytes]:
            """Build and sort the table of job results.  Return it as plain and gzipped JSON."""
            if of_all:
                table = all_runs_result_table(Path(self._folder.origin().project), words, wanted)
            else:
                files = self._new_reconciler_client().current_files()
                judged = mark_stale_from_records(
                    files, _with_provider_details(self._last_known_status(), self._detailed.value)
                )
                names = _selected_in(judged.status, words) if words else []
                table = self._summaries.table(judged, names, files, wanted)
            return _json_and_gzip(table.sorted_by(sort, descending=descending).without_nan())

        return await self._for_results.run(encode_table)

    async def curves(self, nodes: Sequence[str], number: str) -> tuple[bytes, bytes]:
        """Return these jobs' curves of the metric named `number`, as plain and gzipped JSON."""

        def encode_curves() -> tuple[bytes, bytes]:
            """Read the requested jobs' metric curves.  Return them as plain and gzipped JSON."""
            files = self._new_reconciler_client().current_files()
            judged = mark_stale_from_records(files, self._last_known_status())
            asked = set(nodes)
            # Limit the work to the nodes that were requested by name.  `series` would expand a
            # group's name to the whole group, and an empty list to all jobs.
            names = [view.node for view in judged.status.nodes if view.node in asked]
            jobs = self._series.series(judged, names, files) if names else ()
            return _json_and_gzip(downsampled_curves(jobs, number))

        return await self._for_curves.run(encode_curves)

    async def send_command[T](self, call: Callable[[Run], T]) -> T:
        """Run `call` on a worker thread, passing it a client for this run, and return its result.

        The cached status is expired afterwards, because the call may have changed the run.  Raises
        ControlError.
        """
        try:
            return await self._for_orders.run(lambda: call(self._client_for_orders()))
        finally:
            self._seen.expire()

    async def down(self) -> None:
        """Start shutting the run down in the background, and wait up to `DOWN_S` seconds for it.

        Raises Refusal (HTTP 409) if the shutdown fails during that wait.  If it fails later, the
        run's status shows a warning.
        """
        if self._ending is None or self._ending.done():
            self._ending = run_in_daemon_thread(self._shut_down_run)
            self._ending.add_done_callback(lambda _: self._seen.expire())
        done, _ = await asyncio.wait([self._ending], timeout=DOWN_S)
        self._seen.expire()
        for ending in done:
            if (end := ending.result()).has_failed:
                raise Refusal(409, "\n".join(end.notes))

    def _shut_down_run(self) -> _DownOutcome:
        """End the run as `down` does, and keep and return any warnings or error.  This blocks."""
        self._end = _DownOutcome()
        try:
            run = self._client_for_orders()
            report = run.down()
            self._end = _DownOutcome(_down_warnings(report), not report.drained, run.has_ended())
        except Exception as error:  # noqa: BLE001 - the request may be over, and machines may bill
            self._end = _DownOutcome((f"`down` has not ended the run: {error}",), has_failed=True)
        return self._end


def _selected_in(status: RunStatus, words: Sequence[str]) -> list[str]:
    """Return the jobs that `words` select, or the nodes if the run has no jobs."""
    refuse_unknown_names(status, [word for word in words if "=" not in word])
    return jobs_matching(words, {n.node: n.values for n in job_nodes(status) or status.nodes})


def _json_and_gzip(answer: object) -> tuple[bytes, bytes]:
    json = msgspec.json.encode(answer)
    return json, gzip.compress(json, 1)


def _cache_seconds(began: float) -> float:
    """Return how many seconds to cache a value, based on how long it took to compute."""
    return min(PAUSE_FACTOR * (monotonic() - began), INTERVAL_MAX_S)


def _merge_staleness_check(status: RunStatus, findings: _StalenessCheck | None) -> RunStatus:
    """Return `status` with the stale results marked, according to the cached check `findings`.

    If there is no check, or the nodes have changed since, mark the results as unchecked.
    """
    if findings is None or findings.stored_nodes != status.nodes:
        return mark_staleness_unchecked(status)
    judged = findings.judged
    return replace(
        judged,
        run=with_job_counts(status.run, judged.nodes, groups=judged.groups),
        at=status.at,
        warnings=(*status.warnings, *judged.warnings),
    )


def _with_provider_details(status: RunStatus, detailed: RunStatus | None) -> RunStatus:
    """Return `status` completed with the providers' details about each node.

    Those details are taken from `detailed`, a slightly older status of the same run.  A node that
    has moved to another machine since then gets none.  If the run's configuration has changed, no
    node gets any.
    """
    if detailed is None or status.run.state != "running":
        return status
    if _details_cache_key(detailed) != _details_cache_key(status):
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
    return copy_staleness(detailed, status)


def _details_cache_key(status: RunStatus) -> object:
    """Return a value that changes with the run's reconciler, shape or node counts."""
    return status.run.pid, status.generation, [(g.count, g.stopped) for g in status.groups]


def _down_warnings(report: DownReport) -> tuple[str, ...]:
    """Return warnings about the machines and outputs that a shutdown may have left behind."""
    left = "\n".join([f"machines may be left: {report.error}", *report.left])
    return (
        *([] if report.drained else [left]),
        *report.unfetched,
        *(f"not checked: {text}" for text in report.unchecked),
        *unfetched_output_lines(report.kept_outputs),
    )


class DashboardRuns:
    """Tracks all of this user's runs for the dashboard.

    If several runs share a `_run_key`, only one is shown: the one named on the command line, or
    else the latest.
    """

    def __init__(self, name: str | None) -> None:
        self._name = name
        self._folders, self._chosen = (
            CachedCall(partial(_find_run_folders, name)),
            CachedCall(self._choose_default_run),
        )
        self._recorded = CachedCall(partial(_find_recorded_runs, name))
        self._watched: dict[str, tuple[int, WatchedRun]] = {}

    async def listing(self) -> ListedRuns:
        """Return the list of runs, waiting only briefly for unresponsive reconcilers."""
        await asyncio.gather(self._refresh_runs(), self._chosen.refresh(TIMEOUT_S))
        keys = [*self._watched]
        entries = await asyncio.gather(*(watched.info() for _, watched in self._watched.values()))
        runs = [replace(run, id=key) for key, (run, _) in zip(keys, entries, strict=True)]
        troubles = {key: trouble for key, (_, trouble) in zip(keys, entries, strict=True)}
        return ListedRuns(runs, self._chosen.value, troubles)

    async def find(self, key: str) -> WatchedRun:
        """Return the run with this `_run_key`, or raise Refusal.

        The key comes from the browser, so it is only looked up and never used as a file path.
        """
        await self._refresh_runs()
        # Older bookmarks have only the run's id, which is enough unless a copy has the same id.
        found = [known for known in self._watched if key in {known, known.rpartition("-")[0]}]
        if len(found) != 1:
            raise Refusal(404, "there is no such run any more; choose one from the list")
        return self._watched[found[0]][1]

    def _choose_default_run(self) -> tuple[str | None, float]:
        """Return the key of the run to show first, or None, and the seconds to cache it."""
        began = monotonic()
        with suppress(RequestRefused):
            folder = find_run(self._name, ended=True)
            return _run_key(folder), 0.0 if folder.path.exists() else _cache_seconds(began)
        return None, 0.0

    async def _refresh_runs(self) -> None:
        """Update the dashboard's set of runs from the run folders and the project's job records."""
        wait_s = TIMEOUT_S if self._recorded.value is None else 0
        await asyncio.gather(self._folders.refresh(TIMEOUT_S), self._recorded.refresh(wait_s))
        before, self._watched = self._watched, {}
        folders = (self._folders.value or {}) | (self._recorded.value or {})
        for key, (inode, folder) in folders.items():
            is_known = key in before and before[key][0] == inode
            known = before[key][1] if is_known else WatchedRun(folder)
            known.update_folder(folder)
            self._watched[key] = inode, known


def _run_key(folder: RunFiles) -> str:
    """Return the name of a run in the page's addresses.

    The run's id would not do, because a copy of the project starts its runs under the same id.
    """
    run = folder.origin()
    owner = run.directory if run.is_command else run.own_file or run.directory
    return f"{run_id_from_folder(folder)}-{crc32(os.fsencode(owner)):08x}"


def _find_recorded_runs(name: str | None) -> tuple[dict[str, tuple[int, RunFiles]], float]:
    """Find this project's past runs that have job records but no state folder any more.

    Return `({run key: (0, folder)}, seconds to cache the result)`.  If runs share a name and shape
    file, the latest wins, unless `name` is the id of an older one.
    """
    began, past = monotonic(), past_runs()
    latest: dict[tuple[str, str], RunFiles] = {}
    for folder in (
        *(run for run in past if matches_ended_run_id(run, name)),
        *active_run_folders(),
        *past,
    ):
        run = folder.origin()
        latest.setdefault((run.name, run.directory if run.is_command else run.own_file), folder)
    # If a live run's project was moved, the records that moved with it are not a second run.
    moved = (run for run in active_run_folders() if not Path(run.origin().own_file).exists())
    live = {start.id for run in moved if (start := start_record_of(run))}
    recorded = (
        run
        for run in latest.values()
        if isinstance(run, RecordedSource) and run.listed.record.id not in live
    )
    return {_run_key(run): (0, run) for run in recorded}, INTERVAL_S + _cache_seconds(began)


def _find_run_folders(name: str | None) -> tuple[dict[str, tuple[int, RunFiles]], float]:
    """Find the state folder of every run, whether active or ended.

    Return `({run key: (inode, folder)}, 0.0)`.  The inode identifies a run even after its folder
    has moved.  The 0.0 tells the caller not to cache the result.

    If runs share a key, the active run wins, unless an ended run is called exactly `name`.
    """
    by_key: dict[str, tuple[int, RunFiles]] = {}
    ended = ended_runs()
    for folder in (
        *(archived for archived in ended if matches_ended_run_id(archived, name)),
        *active_run_folders(),
        *ended,
    ):
        with suppress(OSError):
            by_key.setdefault(_run_key(folder), (folder.path.stat().st_ino, folder))
    return by_key, 0.0
