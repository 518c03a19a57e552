"""Stops a command before a scheduler ends its machine, also while no reconciler is attached.

FOLDER/stop_at   when to stop, by the machine's clock; the agent writes it
FOLDER/beat      touched while the node is in use: other hosts of a shared disk see no process
NOTICE           made by a script of a spot machine when its cloud is about to take it back
"""

from __future__ import annotations

import os
import time
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import try_write_atomically, write_file
from cluster_reconciler.executors.node.machine import read_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Mapping

STOP_FILE, BEAT_FILE = "stop_at", "beat"
REASON = "was stopped before its machine's wall time"
NOTICE = "/run/cluster-reconciler-notice"
PREEMPTED = "its machine is being taken back by its cloud"
NOTICE_STOP_S = 60.0
"""The time that a command gets to stop after a spot interruption notice.  The other half of the two
minutes' notice is for fetching outputs.
"""
TOO_SLOW = f"killed {NOTICE_STOP_S:g} s after the notice of its cloud; make it stop sooner"
POLL_S, BEAT_S = 1.0, 10.0
FETCH_SHARE, FETCH_MIN_S, FETCH_MAX_S = 0.05, 10.0, 15 * 60.0
"""The time reserved for fetching outputs before a machine reaches its time limit, as on Slurm.  It
is `FETCH_SHARE` of that limit, but between `FETCH_MIN_S` and `FETCH_MAX_S` seconds.
"""
SQUEUE_TIMEOUT_S = 8.0
"""The seconds to wait for Slurm's answer.  They come out of the time for fetching outputs."""
AFTER_RESUME_S = 15.0
"""The seconds to wait before checking the wall time again after a suspended job resumes.  The wait
lets the reconciler update the deadline.

A check that is late by more than this time is taken as a sign of a suspension.
"""


class MachineEndWatcher:
    """Detects that the node's machine is about to be taken away, either because the scheduler's
    time limit is near or because the cloud is reclaiming a spot instance.
    """

    def __init__(self, folder: str, put_off: Callable[[], bool] = bool) -> None:
        """Prepare to watch for the end of the node's machine.

        `put_off` is called when the stop is due, and returns whether it planned a later stop.
        """
        self._put_off = put_off
        self.is_near = self.has_notice = self.is_limited = False
        self.kill_at = float("inf")
        self._folder = folder
        self._check_at = self._beat_at = time.monotonic()

    def tick(self, now: float) -> float:
        """Touch the node's heartbeat file, and check whether the command must stop because its
        machine is about to end.  Return the seconds until the next call is due.
        """
        if now >= self._beat_at:
            self._beat_at = now + BEAT_S
            touch_heartbeat(self._folder)
        if now > self._check_at + AFTER_RESUME_S:
            self._check_at = now + AFTER_RESUME_S
        elif now >= self._check_at:
            left = seconds_until_stop(self._folder)
            if left is not None and left <= 0 and not self.is_near and self._put_off():
                left = seconds_until_stop(self._folder)
            self.is_limited = left is not None
            self.has_notice = os.path.exists(NOTICE)
            if self.has_notice:
                self.kill_at = min(self.kill_at, now + NOTICE_STOP_S)
            self.is_near = self.has_notice or (left is not None and left <= 0)
            self._check_at = now + (POLL_S if left is None or left <= 0 else min(left, POLL_S))
        return min(self._check_at, self._beat_at) - now


def run_seconds_within_wall_time(length: float, stop_time: float) -> float:
    """Return how many seconds a command may run if the scheduler will end its machine in `length`
    seconds.

    This leaves `stop_time` seconds for the command to shut down, and some more to fetch its
    outputs.  The result is always at least half of `length`.
    """
    fetch = min(max(FETCH_SHARE * length, FETCH_MIN_S), FETCH_MAX_S)
    return length - min(stop_time + fetch, length / 2)


def postpone_stop_to_slurm_end(folder: str, env: Mapping[str, str], stop_time: float) -> bool:
    """Postpone the planned stop of the node's command if its Slurm job now ends later.  Return
    whether the stop was postponed.

    The end moves when an administrator raises the time limit, or after a suspension.
    """
    import subprocess  # noqa: PLC0415 - slow

    with suppress(KeyError, ValueError, OSError, subprocess.SubprocessError):
        first_end = int(env["SLURM_JOB_END_TIME"])
        words = "squeue", "--noheader", f"--jobs={env['SLURM_JOB_ID']}", "--format=%S %e %l"
        env = {**env, "SLURM_TIME_FORMAT": "%s"}
        done = subprocess.run(
            words, env=env, input=b"", capture_output=True, timeout=SQUEUE_TIMEOUT_S, check=True
        )
        start, end, limit = done.stdout.split()[-3:]
        if limit == b"UNLIMITED":
            return schedule_wall_time_stop(folder, None)
        left = (
            int(start)
            + run_seconds_within_wall_time(int(end) - int(start), stop_time)
            - time.time()
        )
        return int(end) > first_end and left > POLL_S and schedule_wall_time_stop(folder, left)
    return False


def seconds_until_stop(folder: str) -> float | None:
    """Return the seconds until the node's command must stop because of its machine's wall time.

    The result is negative if that moment has passed, and None if there is no such deadline.
    """
    with suppress(ValueError):
        return float(read_file(os.path.join(folder, STOP_FILE), 64)) - time.time()
    return None


def schedule_wall_time_stop(folder: str, seconds: float | None) -> bool:
    """Schedule the node's command to stop in `seconds`, ahead of its machine's wall time.  None
    cancels the stop.  Return whether the deadline could be written to `folder`.
    """
    text = "" if seconds is None else repr(time.time() + seconds)
    return try_write_atomically(os.path.join(folder, STOP_FILE), text.encode())


def touch_heartbeat(folder: str) -> None:
    """Touch the node's heartbeat file, to show other hosts that the node is in use."""
    with suppress(OSError):
        write_file(os.path.join(folder, BEAT_FILE), b"", os.O_TRUNC)
