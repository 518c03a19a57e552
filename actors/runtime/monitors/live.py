"""Copies the `summary` files of running jobs to this machine; see `records/live.py` for where.

No decision depends on the copies, so they bypass the driver and the trace.  Each round of each job
has its own thread, so a machine that hangs holds up no other.
"""

import heapq
import math
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.records import live
from cluster_reconciler.actors.records.live_copy import Interrupted, LiveCopy, files_below
from cluster_reconciler.actors.records.summary import read_summary
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.life import RUNNING
from cluster_reconciler.decider.state import life_of, lifecycle_of, outputs_folder
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.origins import Listing, names_in
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.common.outputs import fetched_in
from cluster_reconciler.messages import Fetched, LogicalNodeId
from cluster_reconciler.messages.ids import identity_in
from cluster_reconciler.messages.lifecycle import folder_name

FIRST_S, EVERY_S, TICK_S, CLOSE_S = 5.0, 15.0, 1.0, 2.0
ROUNDS_PER_TICK = 7
"""How many jobs may begin a copy in each tick.  This bounds the CPU time of a large sweep."""
SEARCH_SHARE = 0.02
"""The share of a core for matching globs, which is slow with `**` in a large local folder."""
BYTES_PER_S, READS_PER_S = 5 * 10**6, 40
"""The limits for all jobs together, which leave bandwidth for fetches and uploads."""
REREAD_BYTES_PER_S = 200_000
"""The limit for a job that keeps rewriting a large file, since clouds charge for traffic."""


class _Job:
    """The state of the copying for one start of a job's command."""

    def __init__(self, key: object, node: ManagedNode, due_at: float) -> None:
        self.key, self.node, self.due_at = key, node, due_at
        self.life = life_of(node).number
        self.cancelled = threading.Event()
        self.search_s = 0.0
        self.copy: LiveCopy | None = None


def _key_of(node: ManagedNode) -> object:
    """Return what identifies the job's live files, or None if its command does not run."""
    life, lifecycle = node.life, node.record.desired.boot.lifecycle
    if not (life and lifecycle and life.phase is RUNNING):
        return None
    return node.attempt, life.number, lifecycle.summary, lifecycle.outputs_to


def _is_fetched(node: ManagedNode) -> bool:
    life = life_of(node)
    return type(life.fetch) is Fetched and bool(life.fetched_to)


def _was_cut_short(copy: str, fetched: str, summary: str) -> bool:
    """Return whether a job ended while it rewrote its summary, so only the `copy` has numbers."""
    with suppress(OSError):  # Comparing the sizes is much cheaper than parsing.
        size = os.path.getsize
        if all(size(f"{copy}/{path}") <= size(f"{fetched}/{path}") for path in files_below(copy)):
            return False
    had, has = (read_summary(path, summary, is_growing=True).numbers for path in (copy, fetched))
    return bool(had and not has)


class RunLiveFiles:
    """Brings summary files home while jobs run, and removes them once the outputs are home."""

    def __init__(
        self,
        providers: Sequence[Provider],
        view: DriverView,
        to_wall_time: Callable[[datetime], datetime],
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._providers = by_kind(providers, lambda can: can.live_sources)
        self._view, self._to_wall_time, self._now = view, to_wall_time, now
        self._jobs: dict[LogicalNodeId, _Job] = {}
        self._to_tidy: dict[int, ManagedNode] = {}
        """The nodes whose command has begun or whose outputs have arrived, by attempt."""
        self._writing, self._pacing = threading.Lock(), threading.Lock()
        self._next_read_at = -math.inf
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="live-files", daemon=True)

    def look(self, touched: Iterable[LogicalNodeId]) -> None:
        """Schedule or cancel the copying for the nodes whose state has changed, without any I/O.

        Call it in the driver's thread, so that a copy ends before another task gets the machine.
        """
        for name in touched if self._providers else ():
            node = self._view.node(name)
            lifecycle = node.record.desired.boot.lifecycle if node else None
            has_summary = lifecycle and lifecycle.summary
            key = _key_of(node) if node and has_summary else None
            if name in self._jobs and self._jobs[name].key != key:
                self._jobs.pop(name).cancelled.set()
            if not (node and has_summary) or self._closed.is_set():
                continue
            if name in self._jobs:
                self._jobs[name].node = node
            elif key and node.record.desired.provider in self._providers:
                self._to_tidy[node.attempt] = node
                self._jobs[name] = _Job(key, node, self._now() + FIRST_S)
            elif _is_fetched(node):
                self._to_tidy[node.attempt] = node
            if self._thread.ident is None:
                with suppress(RuntimeError):  # The system has no free thread now.
                    self._thread.start()

    def close(self) -> None:
        """Stop copying, and remove the last obsolete copies.  This waits for no machine."""
        self._closed.set()
        for job in [*self._jobs.values()]:
            job.cancelled.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_S)

    def step(self) -> list[threading.Thread]:
        """Remove obsolete copies.  Start and return a thread for each job whose copy is due."""
        listed = cache(names_in)
        while self._to_tidy:
            with self._writing, suppress(OSError):
                self._tidy(self._to_tidy.popitem()[1], listed)
        now, threads = self._now(), []
        jobs = [] if self._closed.is_set() else [*self._jobs.values()]
        due = (job for job in jobs if job.due_at <= now and job.node.record.ready)
        for job in heapq.nsmallest(ROUNDS_PER_TICK, due, key=lambda job: job.due_at):
            job.due_at = math.inf
            thread = threading.Thread(target=self._round, args=[job], name="live", daemon=True)
            try:
                thread.start()
                threads.append(thread)
            except RuntimeError:
                job.due_at = now + EVERY_S
        return threads

    def _run(self) -> None:
        while not self._closed.wait(TICK_S):
            self.step()
        self.step()

    def _tidy(self, node: ManagedNode, listed: Listing) -> None:
        """Remove the copies that fetched outputs replace, and hide those of an earlier try."""
        life = node.life
        assert life is not None, "`look` passes no other node"
        for folder, label in self._folders_of(node, listed):
            is_own = self._is_own(label, node)
            if _is_fetched(node) and (is_own or life.has_succeeded):
                may_help = label.life == life.number and not life.has_succeeded
                summary = lifecycle_of(node).summary
                if not (may_help and _was_cut_short(folder, life.fetched_to, summary)):
                    live.remove_live(folder)
            elif is_own and label.life != life.number:
                live.write_label(folder, replace(label, life=life.number, written_at=None))

    def _round(self, job: _Job) -> None:
        began, node = self._now(), job.node
        copy = job.copy = job.copy or LiveCopy(
            self._folder_for(node), job.cancelled, self._writing, self._pace
        )
        made_at = datetime.now(UTC)
        new = live.Label(node.record.run_id, node.attempt, made_at, job.life)
        label = live.read_label(copy.folder) or new
        try:
            self._update(job, copy, label)
        except Interrupted:
            pass
        except Exception as error:  # noqa: BLE001 - the next round may work, and costs no try
            fault = f"the summary is not copied while the job runs: {one_line(str(error))[:300]}"
            with suppress(OSError, Interrupted):
                copy.label(replace(label, fault=fault))
        after_search = job.search_s * len(self._jobs) / SEARCH_SHARE
        job.due_at = began + max(EVERY_S, after_search, copy.reread_bytes / REREAD_BYTES_PER_S)

    def _update(self, job: _Job, copy: LiveCopy, label: live.Label) -> None:
        node, record = job.node, job.node.record
        identity = identity_in(record.run_id, record.logical_node_id, node.attempt)
        source = self._providers[record.desired.provider].live_source_of(identity)
        spent = time.thread_time()
        listing = source.listing(lifecycle_of(node).summary)
        job.search_s = time.thread_time() - spent
        lead = listing.now - time.time()  # The node's clock may be wrong.
        began_at = life_of(node).began_at
        since = self._to_wall_time(began_at).timestamp() + lead if began_at else -math.inf
        written = [file for file in listing.files if file.mtime >= since]
        if workdir := record.desired.shape.options.get("workdir"):  # Other jobs have been there.
            fetched = fetched_in(os.path.expanduser(workdir), outputs_folder(node))
            written = [file for file in written if not re.search(fetched, f"/{file.path}/")]
            listing = replace(listing, files=written)
        new = replace(label, fault="")
        copied = {*files_below(copy.folder)}
        is_being_rewritten = label.written_at and all(
            not file.size and file.path in copied for file in written
        )
        # Otherwise the files are all an earlier try's, or the machine has lost them.
        if written and not is_being_rewritten:
            if label.written_at is None:
                copy.label(label)
            if copy.update(source, listing) or label.written_at is None:
                newest = min(listing.now, max(file.mtime for file in written))
                new = replace(new, written_at=datetime.fromtimestamp(newest - lead, UTC))
        if new != label:
            copy.label(new)

    def _folder_for(self, node: ManagedNode) -> str:
        """Return the attempt's folder, which an earlier try or reconciler may have begun."""
        for folder, label in self._folders_of(node, names_in):
            if self._is_own(label, node):
                return folder
        home = lifecycle_of(node).outputs_to
        options = (group.shape.options for group in self._view.desired.shape.groups)
        workdirs = (os.path.expanduser(keys["workdir"]) for keys in options if keys.get("workdir"))
        real_home = Path(os.path.realpath(home))
        would_disturb = any(map(real_home.is_relative_to, map(os.path.realpath, workdirs)))
        root = [*live.live_roots(home)][-1 if would_disturb else 0]
        return f"{root}/{folder_name(node.record.logical_node_id)}.{os.urandom(3).hex()}"

    def _folders_of(self, node: ManagedNode, listed: Listing) -> Iterable[tuple[str, live.Label]]:
        home, record = lifecycle_of(node).outputs_to, node.record
        return live.labelled_folders(home, record.run_id, record.logical_node_id, listed)

    def _is_own(self, label: live.Label, node: ManagedNode) -> bool:
        return label.is_of(node.attempt, node.started_at and self._to_wall_time(node.started_at))

    def _pace(self, size: int) -> None:
        with self._pacing:
            now = self._now()
            turn = max(now, self._next_read_at)
            self._next_read_at = turn + max(size / BYTES_PER_S, 1 / READS_PER_S)
        self._closed.wait(turn - now)
