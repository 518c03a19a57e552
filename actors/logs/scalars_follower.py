"""Follows the logs of jobs that have `scalars`, and puts their final numbers into their records."""

import threading
from collections.abc import Callable
from pathlib import Path
from time import monotonic

from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.logs.scalars import read_printed
from cluster_reconciler.actors.records.recorder import Recorder

LOOK_S = 1.0
RUNNING_S = 30.0
"""How often the logs of running jobs are read.  Clients read the newer lines themselves."""


class ScalarsFollower:
    """Reads the numbers in a run's logs.  Any thread but the driver's may call it."""

    def __init__(self, folder: Path, recorder: Recorder, flush_logs: Callable[[], None]) -> None:
        self._folder, self._recorder, self._flush_logs = folder, recorder, flush_logs
        self._lock = threading.Lock()
        self._read: dict[str, object] = {}
        """The state in which each job's log was last read, by the id of the job's record."""

    def run(self, closed: threading.Event) -> None:
        """Follow the logs until `closed` is set."""
        due = monotonic() + RUNNING_S
        while not closed.wait(LOOK_S):
            is_due = monotonic() >= due
            self._look(with_running=is_due)
            if is_due:
                due = monotonic() + RUNNING_S

    def settle(self, *, is_last: bool = False) -> None:
        """Write the printed numbers of all ended jobs to their records now.

        Pass `is_last` at the run's end, to also read lines that arrived after a job had ended.
        """
        if self._recorder.scalars():
            self._recorder.flush()
            self._look(again=is_last)
            self._recorder.flush()

    def _look(self, *, with_running: bool = False, again: bool = False) -> None:
        if not (scalars := self._recorder.scalars()):
            return
        with self._lock:
            jobs, found = self._recorder.latest().values(), []
            self._flush_logs()  # A job's last lines arrive before its end.
            for job in (job for job in jobs if job.began_at and job.group in scalars):
                patterns, is_over = scalars[job.group], job.outcome != "started"
                # A cancelled job has its outcome before its command ends.
                state = job.attempt, job.life, job.outcome, job.ended_at, job.fetch, patterns
                first = self._recorder.first_scalars.get(job.node)
                if self._read.get(job.id) == state and not (again if is_over else with_running):
                    continue
                self._read[job.id] = state
                log = output_folder(self._folder, job.node)
                printed = read_printed(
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
                self._recorder.add_printed(found)
