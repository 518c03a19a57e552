"""Follows the logs of jobs that have `scalars`, and puts their final numbers into their records."""

import threading
from collections.abc import Callable
from pathlib import Path
from time import monotonic

from cluster_reconciler.actors.results.logs.journal import node_log_folder
from cluster_reconciler.actors.results.logs.scalars import read_printed_metrics
from cluster_reconciler.actors.results.records.recorder import Recorder
from cluster_reconciler.executors.support.background import LIMIT_S
from cluster_reconciler.executors.support.locks import held

READING = "the reading of the jobs' metrics"
POLL_S = 1.0
RUNNING_POLL_S = 30.0
"""How often the logs of running jobs are read.  Clients read the newer lines themselves."""


class ScalarsFollower:
    """Reads the metrics in a run's logs.  Any thread but the driver's may call it."""

    def __init__(self, folder: Path, recorder: Recorder, flush_logs: Callable[[], None]) -> None:
        self._folder, self._recorder, self._flush_logs = folder, recorder, flush_logs
        self.renew_deadline: Callable[[float], None] = lambda _extra_s: None
        """Renews the deadline of the background work that reads the logs."""
        self._lock = threading.Lock()
        self._running_due = monotonic() + RUNNING_POLL_S
        self._read: dict[str, object] = {}
        """The state in which each job's log was last read, by the id of the job's record."""

    def poll(self) -> float:
        """Read the logs that are due, and return the seconds until the next poll."""
        is_due = monotonic() >= self._running_due
        self._scan_logs(with_running=is_due)
        if is_due:
            self._running_due = monotonic() + RUNNING_POLL_S
        return POLL_S

    def record_final_metrics(self, *, is_last: bool = False) -> None:
        """Write the printed numbers of all ended jobs to their records now.

        Pass `is_last` at the run's end, to also read lines that arrived after a job had ended.
        """
        if self._recorder.scalar_patterns_by_group():
            self._recorder.flush()
            self._scan_logs(again=is_last)
            self._recorder.flush()

    def _scan_logs(self, *, with_running: bool = False, again: bool = False) -> None:
        """Extract metrics from the logs of changed jobs, and record those of ended jobs.

        `with_running` also scans unchanged running jobs, and `again` unchanged ended jobs.
        """
        if not (scalars := self._recorder.scalar_patterns_by_group()):
            return
        with held(self._lock, LIMIT_S):
            jobs, found = self._recorder.latest_job_records().values(), []
            read: dict[str, object] = {}
            # Flush the logs after listing the jobs, so that each job that is listed as ended has
            # its last lines on disk.
            self._flush_logs()
            for job in (job for job in jobs if job.began_at and job.group in scalars):
                patterns, is_over = scalars[job.group], job.outcome != "started"
                # Include `ended_at`, because a job can go on printing after its `outcome` has
                # become "cancelled".
                state = job.attempt, job.life, job.outcome, job.ended_at, job.fetch, patterns
                first = self._recorder.first_scalars.get(job.node)
                # Skip the log if the job is unchanged since the last scan, unless the caller asks
                # for a rescan.
                if self._read.get(job.id) == state and not (again if is_over else with_running):
                    continue
                read[job.id] = state
                # Give each log its own time, however short `operation_timeout` is.
                self.renew_deadline(LIMIT_S)
                log = node_log_folder(self._folder, job.node)
                printed = read_printed_metrics(
                    log,
                    patterns,
                    job.attempt,
                    is_over=is_over,
                    saves=True,
                    began_with=first,
                    has_succeeded=job.outcome == "succeeded",
                )
                if printed and is_over and printed.for_record() != job.printed:
                    found.append((job, printed.for_record()))
            if found:
                self._recorder.add_printed_metrics(found)
            self._read |= read
