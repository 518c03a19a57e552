"""Copies the `summary` files of running jobs to this machine; see `records/live.py` for where.

No decision depends on the copies, so they bypass the driver and the trace.  Each download has its
own thread, so a machine that hangs holds up no other.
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
from functools import cache, partial
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.driver.view import DriverView
from cluster_reconciler.actors.results.records import live
from cluster_reconciler.actors.results.records.live_copy import (
    Interrupted,
    SummaryFilesMirror,
    files_below,
)
from cluster_reconciler.actors.results.records.summary import read_summary
from cluster_reconciler.actors.system.text import one_line
from cluster_reconciler.decider import ManagedNode
from cluster_reconciler.decider.life import RUNNING
from cluster_reconciler.decider.state import life_of, lifecycle_of, outputs_folder
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.origins import Listing, names_in
from cluster_reconciler.executors.provider import Provider, ProviderError
from cluster_reconciler.executors.providers.common.outputs import download_folders_pattern
from cluster_reconciler.executors.support.background import CHECK_MACHINE, BackgroundRunner, Loop
from cluster_reconciler.messages import Fetched, LogicalNodeId
from cluster_reconciler.messages.ids import attempt_identity
from cluster_reconciler.messages.lifecycle import output_folder_name

FIRST_S, EVERY_S, TICK_S, CLOSE_S = 5.0, 15.0, 1.0, 2.0
ROUNDS_PER_TICK = 7
"""How many jobs may begin a copy in each tick.  This bounds the CPU time of a large sweep."""
SEARCH_SHARE = 0.02
"""The share of a core for matching globs, which is slow with `**` in a large local folder."""
BYTES_PER_S, READS_PER_S = 5 * 10**6, 40
"""The limits for all jobs together, which leave bandwidth for fetches and uploads."""
REREAD_BYTES_PER_S = 200_000
"""The limit for a job that keeps rewriting a large file, since clouds charge for traffic."""


class _SummaryCopyState:
    """The schedule and the local copy of one running job's `summary` file."""

    download: Loop

    def __init__(self, key: object, node: ManagedNode, due_at: float) -> None:
        self.key, self.node, self.due_at = key, node, due_at
        self.life = life_of(node).number
        self.cancelled = threading.Event()
        self.search_s = 0.0
        self.copy: SummaryFilesMirror | None = None

    def cancel(self) -> None:
        """Interrupt the current download, and begin no other."""
        self.cancelled.set()
        self.download.stop()


def _summary_copy_key(node: ManagedNode) -> object:
    """Return a value that changes whenever the copying of the job's summary must start over.

    That happens when the job restarts or the summary's paths change.  Return None if the job's
    command is not running.
    """
    life, lifecycle = node.life, node.record.desired.boot.lifecycle
    if not (life and lifecycle and life.phase is RUNNING):
        return None
    return node.attempt, life.number, lifecycle.summary, lifecycle.outputs_to


def _has_fetched_outputs(node: ManagedNode) -> bool:
    life = life_of(node)
    return type(life.fetch) is Fetched and bool(life.fetched_to)


def _is_summary_truncated(copy: str, fetched: str, summary: str) -> bool:
    """Return whether a job's final summary file has no metrics, although an earlier copy has.

    That happens if the job ends while it rewrites the file.  `copy` is the folder that was
    downloaded while the job ran, and `fetched` holds the final outputs.
    """
    # Compare the file sizes first, which is much cheaper than parsing the summaries.
    with suppress(OSError):
        size = os.path.getsize
        if all(size(f"{copy}/{path}") <= size(f"{fetched}/{path}") for path in files_below(copy)):
            return False
    had, has = (read_summary(path, summary, is_growing=True).numbers for path in (copy, fetched))
    return bool(had and not has)


class LiveSummaryCopier:
    """Downloads summary files while jobs run, and removes the copies once outputs are fetched."""

    def __init__(
        self,
        providers: Sequence[Provider],
        view: DriverView,
        to_wall_time: Callable[[datetime], datetime],
        background: BackgroundRunner,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._providers = capabilities_by_kind(providers, lambda can: can.live_sources)
        self._view, self._to_wall_time, self._now = view, to_wall_time, now
        self._jobs: dict[LogicalNodeId, _SummaryCopyState] = {}
        self._to_tidy: dict[int, ManagedNode] = {}
        """The nodes whose command has begun or whose outputs have arrived, by attempt."""
        self._writing, self._pacing = threading.Lock(), threading.Lock()
        self._next_read_at = -math.inf
        self._closed = threading.Event()
        self._background = background
        self._loop = background.repeat(
            "the copying of running jobs' summaries",
            self._run_round,
            thread="live-files",
            after=None,
        )

    def update_schedule(self, touched: Iterable[LogicalNodeId]) -> None:
        """Schedule or cancel downloads of the `summary` files of nodes whose state has changed.

        This does no I/O.  Call it in the driver's thread, so that a download ends before another
        task gets the machine.
        """
        for name in touched if self._providers else ():
            node = self._view.node(name)
            lifecycle = node.record.desired.boot.lifecycle if node else None
            has_summary = lifecycle and lifecycle.summary
            key = _summary_copy_key(node) if node and has_summary else None
            if name in self._jobs and self._jobs[name].key != key:
                self._jobs.pop(name).cancel()
            if not (node and has_summary) or self._closed.is_set():
                continue
            if name in self._jobs:
                self._jobs[name].node = node
            elif key and node.record.desired.provider in self._providers:
                self._to_tidy[node.attempt] = node
                self._jobs[name] = self._schedule_first_copy(key, node)
            elif _has_fetched_outputs(node):
                self._to_tidy[node.attempt] = node
            self._loop.start(TICK_S)

    def _schedule_first_copy(self, key: object, node: ManagedNode) -> _SummaryCopyState:
        job = _SummaryCopyState(key, node, self._now() + FIRST_S)
        job.download = self._background.repeat(
            f"the download of a summary from provider {node.record.desired.provider}",
            partial(self._copy_and_reschedule, job),
            thread="live",
            advice=CHECK_MACHINE,
            after=None,
        )
        return job

    def close(self) -> None:
        """Stop downloading `summary` files, and delete the local copies that are obsolete.

        This does not wait for any machine to answer.
        """
        self._closed.set()
        for job in [*self._jobs.values()]:
            job.cancel()
        self._loop.join(CLOSE_S)

    def start_due_copies(self) -> list[Loop]:
        """Start the due downloads of running jobs' `summary` files, and return them.

        Obsolete local copies are deleted first.
        """
        listed = cache(names_in)
        while self._to_tidy:
            with self._writing, suppress(OSError):
                self._remove_obsolete_copies(self._to_tidy.popitem()[1], listed)
        now = self._now()
        jobs = [] if self._closed.is_set() else [*self._jobs.values()]
        due = (job for job in jobs if job.due_at <= now and job.node.record.ready)
        chosen = heapq.nsmallest(ROUNDS_PER_TICK, due, key=lambda job: job.due_at)
        for job in chosen:
            job.due_at = math.inf
            job.download.wake()
        return [job.download for job in chosen]

    def _run_round(self) -> float | None:
        """Start the downloads that are due, and return the seconds until the next round, if any."""
        is_last = self._closed.is_set()
        self.start_due_copies()
        return None if is_last else TICK_S

    def _remove_obsolete_copies(self, node: ManagedNode, listed: Listing) -> None:
        """Delete the local copies of a job's summary once its final outputs have been fetched.

        A copy from an earlier try is instead marked as not written, so that readers ignore it.
        """
        life = node.life
        assert life is not None, "`update_schedule` passes no other node"
        for folder, label in self._existing_copy_folders(node, listed):
            is_own = self._is_from_current_attempt(label, node)
            if _has_fetched_outputs(node) and (is_own or life.has_succeeded):
                may_help = label.life == life.number and not life.has_succeeded
                summary = lifecycle_of(node).summary
                if not (may_help and _is_summary_truncated(folder, life.fetched_to, summary)):
                    live.remove_live_summary_copy(folder)
            elif is_own and label.life != life.number:
                live.write_live_copy_label(
                    folder, replace(label, life=life.number, written_at=None)
                )

    def _copy_and_reschedule(self, job: _SummaryCopyState) -> None:
        """Download a running job's `summary` file, and set the time of the next download."""
        began, node = self._now(), job.node
        copy = job.copy = job.copy or SummaryFilesMirror(
            self._choose_copy_folder(node),
            job.cancelled,
            self._writing,
            partial(self._throttle_read, job),
        )
        made_at = datetime.now(UTC)
        new = live.LiveCopyLabel(node.record.run_id, node.attempt, made_at, job.life)
        label = live.read_live_copy_label(copy.folder) or new
        try:
            self._download_summary(job, copy, label)
        except Interrupted:
            pass
        except Exception as error:
            fault = f"the summary is not copied while the job runs: {one_line(str(error))[:300]}"
            with suppress(OSError, Interrupted):
                copy.save_label(replace(label, fault=fault))
            # Warn only of errors that a `LiveSource` should not raise.
            if not isinstance(error, ProviderError | OSError | ValueError):
                raise
        after_search = job.search_s * len(self._jobs) / SEARCH_SHARE
        job.due_at = began + max(EVERY_S, after_search, copy.reread_bytes / REREAD_BYTES_PER_S)

    def _download_summary(
        self, job: _SummaryCopyState, copy: SummaryFilesMirror, label: live.LiveCopyLabel
    ) -> None:
        """Update the local copy of a running job's `summary` file from the job's machine.

        `label` is the copy's metadata, which says when the job last wrote the file.
        """
        node, record = job.node, job.node.record
        identity = attempt_identity(record.run_id, record.logical_node_id, node.attempt)
        source = self._providers[record.desired.provider].live_source_of(identity)
        spent = time.thread_time()
        listing = source.listing(lifecycle_of(node).summary)
        job.search_s = time.thread_time() - spent
        # Measure how far the node's clock is ahead, in order to correct its file times.
        lead = listing.now - time.time()
        began_at = life_of(node).began_at
        since = self._to_wall_time(began_at).timestamp() + lead if began_at else -math.inf
        written = [file for file in listing.files if file.mtime >= since]
        # A `workdir` may also hold the fetched outputs of other jobs, so skip those files.
        if workdir := record.desired.shape.options.get("workdir"):
            fetched = download_folders_pattern(os.path.expanduser(workdir), outputs_folder(node))
            written = [file for file in written if not re.search(fetched, f"/{file.path}/")]
            listing = replace(listing, files=written)
        new = replace(label, fault="")
        copied = {*files_below(copy.folder)}
        is_being_rewritten = label.written_at and all(
            not file.size and file.path in copied for file in written
        )
        # Update the local copy from the summary files that this try has written.  A job empties
        # those files briefly when it rewrites them, so keep the old copy during a rewrite.
        if written and not is_being_rewritten:
            if label.written_at is None:
                copy.save_label(label)
            if copy.update(source, listing) or label.written_at is None:
                newest = min(listing.now, max(file.mtime for file in written))
                new = replace(new, written_at=datetime.fromtimestamp(newest - lead, UTC))
        if new != label:
            copy.save_label(new)

    def _choose_copy_folder(self, node: ManagedNode) -> str:
        """Return the folder for the copy of this attempt's summary, reusing one if it exists."""
        for folder, label in self._existing_copy_folders(node, names_in):
            if self._is_from_current_attempt(label, node):
                return folder
        home = lifecycle_of(node).outputs_to
        options = (group.shape.options for group in self._view.desired.shape.groups)
        workdirs = (os.path.expanduser(keys["workdir"]) for keys in options if keys.get("workdir"))
        real_home = Path(os.path.realpath(home))
        would_disturb = any(map(real_home.is_relative_to, map(os.path.realpath, workdirs)))
        root = [*live.live_summary_roots(home)][-1 if would_disturb else 0]
        return f"{root}/{output_folder_name(node.record.logical_node_id)}.{os.urandom(3).hex()}"

    def _existing_copy_folders(
        self, node: ManagedNode, listed: Listing
    ) -> Iterable[tuple[str, live.LiveCopyLabel]]:
        """Return the local folders with copies of the node's `summary`, each with its metadata."""
        home, record = lifecycle_of(node).outputs_to, node.record
        return live.live_summary_copies(home, record.run_id, record.logical_node_id, listed)

    def _is_from_current_attempt(self, label: live.LiveCopyLabel, node: ManagedNode) -> bool:
        """Return whether the `summary` copy with metadata `label` is from the current attempt."""
        return label.matches_attempt(
            node.attempt, node.started_at and self._to_wall_time(node.started_at)
        )

    def _throttle_read(self, job: _SummaryCopyState, size: int) -> None:
        """Wait as needed to limit the rate of `summary` downloads, for a read of `size` bytes."""
        with self._pacing:
            now = self._now()
            turn = max(now, self._next_read_at)
            self._next_read_at = turn + max(size / BYTES_PER_S, 1 / READS_PER_S)
        job.download.renew(extra_s=turn - now)
        self._closed.wait(turn - now)
