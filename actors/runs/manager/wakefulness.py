"""Keeps a Mac from idle sleep while the jobs of a run need their reconciler."""

import os
import subprocess
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.decider.leaving import SafeToLeave, must_stay_awake
from cluster_reconciler.executors.redaction.handed_over import is_controller
from cluster_reconciler.executors.support.background import BackgroundRunner

CHECK_INTERVAL_S = 1.0
CHECK_INTERVAL_MAX_S = 30.0
"""The longest pause between checks.  It is below macOS's shortest idle time of one minute."""


def jobs_need_computer_awake(status: RunStatus) -> bool:
    """Return whether the jobs of a running cluster would suffer if this computer slept."""
    assert status.leaving is not None, "the run is running"
    return must_stay_awake(
        SafeToLeave[status.leaving.safe.upper()],
        has_open_jobs=any(not job.result and job.state != "stopped" for job in job_nodes(status)),
        is_controller=is_controller(),
    )


class SleepPreventer:
    """Keeps a Mac from sleeping whenever `is_needed()`, by running `caffeinate`, until closed."""

    def __init__(self, is_needed: Callable[[], bool], background: BackgroundRunner) -> None:
        self._is_needed = is_needed
        self._warn = background.warn
        self._child: subprocess.Popen[bytes] | None = None
        self._is_closed = False
        self._loop = background.repeat("keeping this Mac awake", self._check, thread="wakefulness")

    def close(self) -> None:
        """Let the computer sleep again."""
        self._is_closed = True
        self._loop.stop()
        self._loop.join(CHECK_INTERVAL_S)
        self._allow_sleep()

    def _check(self) -> float:
        """Prevent or allow the computer's sleep, and return the pause until the next check."""
        began = monotonic()
        try:
            # Skip this check if the driver is busy or has ended.
            with suppress(ClusterError):
                if self._is_needed() and not self._is_closed:
                    self._prevent_sleep()
                else:
                    self._allow_sleep()
                self._warn("sleep", None)
        except OSError as error:
            text = f"this Mac may fall asleep ({error}); keep it awake until the jobs end"
            self._warn("sleep", text)
        return max(CHECK_INTERVAL_S, min(CHECK_INTERVAL_MAX_S, 100 * (monotonic() - began)))

    def _prevent_sleep(self) -> None:
        if self._child is not None and self._child.poll() is None:
            return
        self._child = subprocess.Popen(
            # With `-w`, caffeinate exits even if this process is killed.
            ["caffeinate", "-i", "-w", str(os.getpid())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            # Shield caffeinate from Ctrl-C, since the Mac must stay awake for the drain.
            start_new_session=True,
        )

    def _allow_sleep(self) -> None:
        if self._child is not None:
            self._child.kill()
            self._child.wait()
            self._child = None
