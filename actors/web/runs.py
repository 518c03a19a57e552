"""The runs that the page shows.  However many tabs look at one, it is asked once in an interval."""

import asyncio
import gzip
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from time import monotonic
from typing import TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import DownReport, RunEvent, RunInfo, RunStatus
from cluster_reconciler.actors.control.client.connection import Connection
from cluster_reconciler.actors.control.client.run import Run
from cluster_reconciler.actors.control.client.selection import find_run, is_exactly
from cluster_reconciler.actors.control.client.waiting import kept_lines
from cluster_reconciler.actors.control.errors import ControlError, RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs, id_of, is_archived
from cluster_reconciler.actors.control.run_dir.folder import RunFolder, run_folders
from cluster_reconciler.actors.control.run_dir.summaries import Summaries
from cluster_reconciler.actors.web.access import Refusal
from cluster_reconciler.actors.web.history import History, Timeline
from cluster_reconciler.actors.web.logs import Lines, Logs, Query
from cluster_reconciler.actors.web.thread_pools import Lane, Shared, in_thread

INTERVAL_S, INTERVAL_MAX_S, PAUSE_FACTOR = 0.9, 30.0, 15
"""An answer is work for the reconciler, so the pause after it is a multiple of its time."""
DETAILS_S, DETAILS_MAX_S, DETAILS_FACTOR = 15.0, 120.0, 100
"""The same for the details, for which it asks the providers and reads the project's files."""
TIMEOUT_S, LIST_TIMEOUT_S = 3.0, 0.2
"""How long a request waits for the reconciler."""
STALE_S = 10.0
"""So long after the next answer was due, the last one is no longer shown."""
DOWN_S = 2.0
"""`down` counts as accepted if it has not been refused by then."""

_SLOW = "the reconciler has not answered yet; it may be busy or paused"

RECENT = timedelta(seconds=60)
"""A node in a crash loop runs most of the time, and must not look healthy in between."""

_AT_REST = {"queued", "stopped", "unknown"}

T = TypeVar("T")


class Trouble(Struct, frozen=True):
    """Numbers of nodes, for the list of runs, which does not load their nodes.  Jobs that have
    their result are counted in RunInfo."""

    failing: int = 0
    restarted: int = 0
    idle: int = 0
    idle_per_hour: float = 0.0


def trouble_of(status: RunStatus) -> Trouble:
    """Each node counts once, for what is most urgent.  `assets/health.js` judges alike."""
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
    """A status, encoded once for all requests."""

    status: RunStatus
    json: bytes
    packed: bytes
    trouble: Trouble

    @classmethod
    def of(cls, status: RunStatus) -> "Seen":
        """For a thread, as it takes a while."""
        json = msgspec.json.encode(status)
        return cls(status, json, gzip.compress(json, 1), trouble_of(status))


class Listing(Struct, frozen=True, omit_defaults=True):
    """The runs that go on, then those that have ended."""

    runs: list[RunInfo]
    chosen: str | None
    """The id of the one that the command line means."""
    troubles: dict[str, Trouble] = {}
    """By id."""


class _End(Struct, frozen=True):
    """What `down` has to say."""

    notes: tuple[str, ...] = ()
    has_failed: bool = False
    has_ended: bool = False
    """If not, a later end outdates the notes."""


class Watched:
    """One run, from its start until it has left the archive.  Use it in the event loop."""

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._seen, self._detailed = Shared(self._look), Shared(self._look_closely)
        self._ending: asyncio.Future[_End] | None = None
        self._end = _End()
        self._cost = INTERVAL_S / 4
        """What the last answer took.  A guess stands for the one before the first."""
        self._history, self._logs = History(folder.path), Logs()
        self._for_orders, self._for_files, self._for_logs = Lane(), Lane(), Lane()
        self._summaries, self._for_results = Summaries(), Lane()

    def moved(self, folder: RunFolder) -> None:
        """Tell it where the run is now."""
        if folder.path != self._folder.path:
            self._folder = folder
            self._seen.outdate()

    async def status(self) -> Seen:
        """If the reconciler takes long: its answer before, or else what is stored."""
        had_answered = self._is_fresh(STALE_S)
        await self._seen.refresh(TIMEOUT_S)
        if not (seen := self._seen.value) or not self._is_fresh(STALE_S):
            return await self._for_files.run(lambda: Seen.of(self._stored(_SLOW)))
        if had_answered and seen.status.run.state == "running":  # The first page comes first.
            await self._detailed.refresh(0)
        return seen

    async def info(self) -> tuple[RunInfo, Trouble]:
        """For the list, which makes do with an older answer and hardly waits."""
        known = self._seen.value and self._seen.value.status.run.state
        if known != "ended" and (is_archived(self._folder) or not self._is_fresh(STALE_S / 2)):
            await self._seen.refresh(LIST_TIMEOUT_S)
        if self._seen.value:
            return self._seen.value.status.run, self._seen.value.trouble
        return await self._for_files.run(self._folder.info), Trouble()

    def _is_fresh(self, seconds: float) -> bool:
        return monotonic() < self._seen.due + seconds

    def _look(self) -> tuple[Seen, float]:
        began, cost = monotonic(), 0.0
        try:
            if is_archived(self._folder):
                status = self._stored("")
            else:
                status = self._connection().status()
                cost = monotonic() - began
        except ControlError as error:
            status = self._stored(str(error))
        if (end := self._end).has_ended or status.run.state != "ended":
            status = replace(status, warnings=(*end.notes, *status.warnings))
        seen = Seen.of(_with_details(status, self._detailed.value))
        usual, self._cost = min(cost, self._cost), cost  # One slow answer must not stall the page.
        return seen, min(max(INTERVAL_S, PAUSE_FACTOR * usual), INTERVAL_MAX_S)

    def _look_closely(self) -> tuple[RunStatus | None, float]:
        began, status = monotonic(), None
        with suppress(ControlError):
            status = self._connection().status(details=True)
        return status, min(max(DETAILS_S, DETAILS_FACTOR * (monotonic() - began)), DETAILS_MAX_S)

    def _connection(self) -> Connection:
        return Connection(self._folder, None, polls=True)

    def _stored(self, why: str) -> RunStatus:
        folder = self._connection().readable()
        status = folder.last_status()
        if is_archived(folder):
            return status
        if status.run.pid is None:
            return replace(status, warnings=(why,))
        return replace(status, run=replace(status.run, state="not answering"), warnings=(why,))

    def _known(self) -> RunStatus:
        """For the names of groups and nodes, without a wait for the reconciler."""
        seen = self._seen.value
        is_present = seen and seen.status.run.folder == str(self._folder.path)
        return seen.status if seen and is_present and self._is_fresh(STALE_S) else self._stored("")

    async def timeline(self, names: Sequence[str]) -> Timeline:
        """Of these nodes."""
        return await self._for_files.run(
            lambda: self._history.timeline(self._folder.path, names, self._known())
        )

    async def events(self, names: Sequence[str], tail: int) -> list[RunEvent]:
        """The last ones of these nodes or groups, or of all."""
        return await self._for_files.run(
            lambda: self._history.events(self._folder.path, names, tail)
        )

    async def logs(self, query: Query, cursor: str) -> Lines:
        """The lines since this cursor."""
        return await self._for_logs.run(
            lambda: self._logs.read(self._folder.path, query, cursor, self._known())
        )

    async def results(self, sort: str, *, descending: bool) -> tuple[bytes, bytes]:
        """The table as JSON, plain and packed."""

        def encoded() -> tuple[bytes, bytes]:
            table = self._summaries.table(self._known()).sorted_by(sort, descending=descending)
            json = msgspec.json.encode(table.without_nan())
            return json, gzip.compress(json, 1)

        return await self._for_results.run(encoded)

    async def order(self, call: Callable[[Run], T]) -> T:
        """Raises ControlError."""
        try:
            return await self._for_orders.run(lambda: call(Run(self._folder)))
        finally:
            self._seen.outdate()

    async def down(self) -> None:
        """Begin the end.  What goes wrong later shows among the warnings.  Raises Refusal."""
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


def _with_details(status: RunStatus, detailed: RunStatus | None) -> RunStatus:
    """Details are some seconds older, so they count only for the same shape and attempt."""
    if detailed is None or status.run.state != "running":
        return status
    if _shape_of(detailed) != _shape_of(status):
        return status
    known = {(n.node, n.attempt): n for n in detailed.nodes if n.details or n.has_old_code}
    nodes = (
        replace(node, details=old.details, has_old_code=node.has_old_code or old.has_old_code)
        if (old := known.get((node.node, node.attempt)))
        else node
        for node in status.nodes
    )
    return replace(status, nodes=tuple(nodes), differences=detailed.differences)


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


class Runs:
    """All runs of this user.  Of those with the same id, only the latest, or the one named."""

    def __init__(self, name: str | None) -> None:
        self._name = name
        self._folders, self._chosen = Shared(partial(_folders, name)), Shared(self._choose)
        self._watched: dict[str, tuple[int, Watched]] = {}

    async def listing(self) -> Listing:
        """A reconciler that does not answer hardly delays it."""
        await asyncio.gather(self._look(), self._chosen.refresh(TIMEOUT_S))
        found = await asyncio.gather(*(one.info() for _, one in self._watched.values()))
        troubles = {run.id: trouble for run, trouble in found}
        return Listing([run for run, _ in found], self._chosen.value, troubles)

    async def find(self, key: str) -> Watched:
        """The id is only compared, and never becomes a path.  Raises Refusal."""
        await self._look()
        if key not in self._watched:
            raise Refusal(404, "there is no such run any more; choose one from the list")
        return self._watched[key][1]

    def _choose(self) -> tuple[str | None, float]:
        with suppress(RequestRefused):
            return id_of(find_run(self._name, ended=True)), 0.0
        return None, 0.0

    async def _look(self) -> None:
        await self._folders.refresh(TIMEOUT_S)
        before, self._watched = self._watched, {}
        for key, (inode, folder) in (self._folders.value or {}).items():
            known = before[key][1] if key in before and before[key][0] == inode else Watched(folder)
            known.moved(folder)
            self._watched[key] = inode, known


def _folders(name: str | None) -> tuple[dict[str, tuple[int, RunFolder]], float]:
    """By id.  The inode stays when a run ends, and tells it from the next one of its id."""
    found: dict[str, tuple[int, RunFolder]] = {}
    ended = ended_runs()
    for folder in *(one for one in ended if is_exactly(one, name)), *run_folders(), *ended:
        with suppress(OSError):
            found.setdefault(id_of(folder), (folder.path.stat().st_ino, folder))
    return found, 0.0
