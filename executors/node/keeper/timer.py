"""Moves the deadline of the timer with which a rented machine destroys itself.

The timer is the shell script of `providers/remote/machines/timer_script.py`.  It runs as root, and
looks at `ORDERS` each second.  That file is in memory and is overwritten in place, so neither a
full disk nor a login without root stops a renewal.  The timer reads its first line:

    END LIMIT MARGIN MARGIN:LIMIT:END

The machine ends at END, which is never moved beyond LIMIT.  Both count from the boot, so clock
adjustments have no effect.  MARGIN is the minimum time left after a reboot.  The values are
repeated so that a partly written line can be detected.

Each renewal also writes a second line in that format, which only keepers read.  It has the time at
which a job without limits must have stopped, and the seconds that a machine without results waits.

A timer that can stop its machine also makes `OWED`, on the disk.  While that has a number, the
machine holds a job's result: it stops at END and keeps its disk, and END is at most so many seconds
ahead.  `OFF` gets a line for each boot, with the seconds for which the machine was off.

The time in `OWED` is too short for a keeper that stalls, as on a machine that swaps.  So such a
timer also makes `JOB`, in the format of `ORDERS`, with a keeper's pid and a time.  While that
process lives, an END counts only from that time, or from LIMIT.

`TRY` has the stderr of the last try to end the machine in this boot.  If that has failed, a line
with `FAILED` follows.
"""

from __future__ import annotations

import fcntl
import math
import os
from contextlib import contextmanager, suppress

from cluster_reconciler.executors.node.machine import (
    open_descriptor,
    proc_stat_fields,
    read_file,
    read_proc,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

ORDERS, NAME = "/dev/shm/.cluster-reconciler-timer", "cr-timer"  # noqa: S108 - only root makes it
DEADLINE = "/var/lib/cluster-reconciler-timer"
OWED, OFF, JOB = f"{DEADLINE}.owed", f"{DEADLINE}.off", f"{ORDERS}.job"
TRY, FAILED = f"{ORDERS}.try", "!"
LINE_BYTES = 80
NO_LIMIT = 999_999_999


def find_self_destruct_pid(last: int | None) -> int | None:
    """Return the pid of the script that destroys this rented machine at its deadline, or None if it
    is not running.  The pid `last` is tried first.
    """
    if last is not None and _is_self_destruct_process(last):
        return last
    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    return next(filter(_is_self_destruct_process, pids), None)


def renew_self_destruct_timer(
    seconds: float,
    limit: float | None,
    margin: float,
    *,
    job_limit: float | None = None,
    hold: float = 0.0,
) -> None:
    """Set the rented machine to destroy itself `seconds` from now.  Raises OSError.

    Args:
        limit: the hard deadline, in seconds from now, up to which a running job may postpone that.
            None means no deadline.
        margin: the minimum seconds between a reboot and the self-destruction.
        job_limit: the seconds from now by which a job without a reconciler must have stopped.
        hold: a longer time that replaces `seconds`, because the machine has unfetched results.
    """
    with _locked_timer_file() as orders:
        now = _uptime()
        latest, job_end = (
            NO_LIMIT if left is None else int(min(now + left, NO_LIMIT))
            for left in (limit, job_limit)
        )
        _write_deadline(orders, now, now + max(seconds, hold), latest, math.ceil(margin))
        _write_timer_values(orders, job_end, math.ceil(seconds), 0, line=1)


def postpone_self_destruct(seconds: float, *, needs_limit: bool = False) -> float:
    """Postpone the rented machine's self-destruction until `seconds` from now, but not past the
    reconciler's hard deadline.

    With `needs_limit`, do nothing if there is no hard deadline.  The machine could otherwise keep
    itself rented for ever.

    Return the seconds until the hard deadline, or infinity if nothing was done.
    """
    with suppress(OSError, ValueError), _locked_timer_file() as orders:
        end, latest, margin = _read_timer_values(orders)
        if not (needs_limit and latest == NO_LIMIT):
            now = _uptime()
            _write_deadline(orders, now, max(end, now + seconds), latest, margin)
            return latest - now
    return math.inf


def end_postponement() -> None:
    """Let the rented machine end as soon as after a plain renewal, because it has no results."""
    with suppress(OSError, ValueError), _locked_timer_file() as orders:
        _, latest, margin = _read_timer_values(orders)
        now = _uptime()
        _write_deadline(orders, now, now + _read_timer_values(orders, line=1)[1], latest, margin)


def seconds_until_job_limit() -> float:
    """Return the seconds until a job without a reconciler must have stopped, or infinity."""
    with suppress(OSError, ValueError), open_descriptor(ORDERS, os.O_RDONLY) as orders:
        return _read_timer_values(orders, line=1)[0] - _uptime()
    return math.inf


def register_job_with_timer(seconds: float) -> None:
    """Tell the rented machine's self-destruct timer that this process is running a job, which may
    take up to `seconds` more.
    """
    if 0 < seconds < math.inf:
        with suppress(OSError), open_descriptor(JOB, os.O_WRONLY | os.O_NOFOLLOW) as job:
            _write_timer_values(job, int(os.readlink("/proc/self")), int(_uptime() + seconds), 0)


def protect_unfetched_results(seconds: float | None) -> None:
    """Keep this rented machine from destroying itself while it has unfetched results.

    When its self-destruct timer expires, the machine will instead wait `seconds` for a reconciler
    and then power off, keeping its disk.  Pass None to allow self-destruction again.

    This has no effect on a machine that cannot power itself off.  Raises OSError.
    """
    with suppress(FileNotFoundError), open_descriptor(OWED, os.O_WRONLY | os.O_NOFOLLOW) as mark:
        if seconds is None:
            os.ftruncate(mark, 0)
        else:
            # Overwrite the file instead of replacing it, because only root can create files in the
            # folder that holds `OWED`.
            os.write(mark, f"{math.ceil(seconds):<15}\n".encode())
        os.fsync(mark)


def seconds_powered_off() -> int | None:
    """Return the total seconds for which this rented machine has been powered off.  Return None if
    the machine cannot power itself off.
    """
    if not os.path.exists(OWED):
        return None
    return sum(int(word) for word in read_file(OFF).split() if word.isdigit())


def last_shutdown_error() -> str | None:
    """Return the error message from the rented machine's last attempt to shut itself down, or None
    if no attempt has failed.
    """
    lines = read_file(TRY).decode("utf-8", "replace").strip().splitlines()
    if lines[-1:] != [FAILED]:
        return None
    return next(filter(None, map(str.strip, reversed(lines[:-1]))), "without a message")[:200]


def _result_wait_seconds() -> float:
    """Return the seconds for which this rented machine waits for its results to be downloaded
    before it powers off.  Return infinity if no such wait is set.
    """
    with suppress(ValueError):
        return int(read_file(OWED, LINE_BYTES))
    return math.inf


def _is_self_destruct_process(pid: int) -> bool:
    """Return whether `pid` is the running script that destroys this rented machine at its
    deadline.
    """
    return read_proc(pid, "comm").strip() == NAME.encode() and proc_stat_fields(pid)[:1] != [b"Z"]


@contextmanager
def _locked_timer_file() -> Iterator[int]:
    """Open and lock the file that says when this rented machine destroys itself, and yield its
    descriptor.  Raises OSError if the file is already locked.
    """
    with open_descriptor(ORDERS, os.O_RDWR | os.O_NOFOLLOW) as descriptor:
        # Lock the file, because the reconciler and the keepers all update it, and a keeper could
        # write back an outdated deadline.
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield descriptor


def _write_deadline(orders: int, now: float, end: float, latest: int, margin: int) -> None:
    """Write the self-destruct time `end` to the timer's file, capped at the limit `latest`.  A
    machine that will stop with its results gets only the time in `OWED`.
    """
    end = min(end, latest, now + _result_wait_seconds())
    _write_timer_values(orders, math.ceil(end), latest, margin)


def _read_timer_values(file: int, line: int = 0) -> tuple[int, int, int]:
    """Read a line of `_write_timer_values`.  Raises ValueError if it is missing or incomplete."""
    *numbers, check = os.pread(file, LINE_BYTES, line * LINE_BYTES).split()
    if check != b":".join(reversed(numbers)):
        raise ValueError(check)
    first, second, third = map(int, numbers)
    return first, second, third


def _write_timer_values(file: int, first: int, second: int, third: int, line: int = 0) -> None:
    """Overwrite a line in a file of the self-destruct timer with three numbers.

    The numbers are repeated in reverse order, so that a reader can detect a partly written line.
    """
    text = f"{first} {second} {third} {third}:{second}:{first}".ljust(LINE_BYTES - 1)
    os.pwrite(file, f"{text}\n".encode(), line * LINE_BYTES)


def _uptime() -> float:
    """Return the seconds since boot from /proc/uptime, which the self-destruct timer also reads.
    In a container, CLOCK_BOOTTIME may differ from that.
    """
    with open("/proc/uptime") as file:
        return float(file.read().split()[0])
