"""Keeps a Mac from idle sleep while the jobs of a run need their reconciler."""

import os
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress
from time import monotonic

from cluster_reconciler.actors.control.api.jobs import jobs_of
from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.decider.leaving import Safe, must_stay_awake
from cluster_reconciler.executors.redaction.handed_over import is_controller

LOOK_S = 1.0
LOOK_MAX_S = 30.0
"""A large run is looked at less often, but within the shortest idle time of macOS, a minute."""


def needs_computer(status: RunStatus) -> bool:
    """Return whether the jobs of a running cluster would suffer if this computer slept."""
    assert status.leaving is not None, "the run is running"
    return must_stay_awake(
        Safe[status.leaving.safe.upper()],
        has_open_jobs=any(not job.result and job.state != "stopped" for job in jobs_of(status)),
        is_controller=is_controller(),
    )


class Wakefulness:
    """Runs `caffeinate` whenever `is_needed()`, from its creation until `close()`."""

    def __init__(self, is_needed: Callable[[], bool], warn: Callable[[str], None]) -> None:
        self._is_needed = is_needed
        self._warn = warn
        self._child: subprocess.Popen[bytes] | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="wakefulness", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Let the computer sleep again."""
        self._closed.set()
        self._thread.join(LOOK_S)

    def _watch(self) -> None:
        pause = 0.0
        try:
            while not self._closed.wait(pause):
                began = monotonic()
                with suppress(ClusterError):  # The driver is busy, or has ended.
                    if self._is_needed():
                        self._hold()
                    else:
                        self._release()
                pause = max(LOOK_S, min(LOOK_MAX_S, 100 * (monotonic() - began)))
        except OSError as error:
            self._warn(f"this Mac may fall asleep ({error}); keep it awake until the jobs end")
        finally:
            self._release()

    def _hold(self) -> None:
        if self._child is not None and self._child.poll() is None:
            return
        self._child = subprocess.Popen(
            ["caffeinate", "-i", "-w", str(os.getpid())],  # It also ends if we are killed.
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # The drain after Ctrl-C still needs it.
        )

    def _release(self) -> None:
        if self._child is not None:
            self._child.kill()
            self._child.wait()
            self._child = None
