"""Moves the deadline of the timer with which a rented machine destroys itself.

The timer is the shell script of `providers/remote/machines/timer_script.py`.  It runs as root, and
looks at `ORDERS` each second.  That file is in memory and is overwritten in place, so neither a
full disk nor a login without root stops a renewal.  It has one line:

    END LIMIT MARGIN MARGIN:LIMIT:END

The machine ends at END, which is never moved beyond LIMIT.  Both count from the boot, so clock
adjustments have no effect.  MARGIN is the minimum time left after a reboot.  The values are
repeated so that a partly written line can be detected.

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

from cluster_reconciler.executors.node.machine import opened, read, read_file, stat

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Iterator

ORDERS, NAME = "/dev/shm/.cluster-reconciler-timer", "cr-timer"  # noqa: S108 - only root makes it
DEADLINE = "/var/lib/cluster-reconciler-timer"
OWED, OFF, JOB = f"{DEADLINE}.owed", f"{DEADLINE}.off", f"{ORDERS}.job"
TRY, FAILED = f"{ORDERS}.try", "!"
LINE_BYTES = 80
NO_LIMIT = 999_999_999


def find_timer(last: int | None) -> int | None:
    """Return the pid of the self-destruct timer, or None if none runs.  The pid `last` is tried
    first.
    """
    if last is not None and _is_timer(last):
        return last
    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    return next(filter(_is_timer, pids), None)


def renew(seconds: float, limit: float | None, margin: float) -> None:
    """Set the rented machine to destroy itself `seconds` from now.  Raises OSError.

    Args:
        limit: the hard deadline, in seconds from now, up to which a running job may postpone that.
            None means no deadline.
        margin: the minimum seconds between a reboot and the self-destruction.
    """
    with _orders() as orders:
        now = _uptime()
        latest = NO_LIMIT if limit is None else int(min(now + limit, NO_LIMIT))
        _write(orders, math.ceil(now + min(seconds, _wait())), latest, math.ceil(margin))


def extend(seconds: float, *, needs_limit: bool = False) -> float:
    """Postpone the rented machine's self-destruction until `seconds` from now, but not past the
    reconciler's hard deadline.

    With `needs_limit`, do nothing if there is no hard deadline.  The machine could otherwise keep
    itself rented for ever.

    Return the seconds until the hard deadline, or infinity if nothing was done.
    """
    with suppress(OSError, ValueError), _orders() as orders:
        *numbers, check = os.read(orders, LINE_BYTES).split()
        end, latest, margin = map(int, numbers)
        if check == b":".join(reversed(numbers)) and not (needs_limit and latest == NO_LIMIT):
            now = _uptime()
            wanted = min(max(end, now + seconds), now + _wait())
            _write(orders, math.ceil(wanted), latest, margin)
            return latest - now
    return math.inf


def note_job(seconds: float) -> None:
    """Tell the rented machine's self-destruct timer that this process is running a job, which may
    take up to `seconds` more.
    """
    if 0 < seconds < math.inf:
        with suppress(OSError), opened(JOB, os.O_WRONLY | os.O_NOFOLLOW) as job:
            _put(job, int(os.readlink("/proc/self")), int(_uptime() + seconds), 0)


def hold_result(seconds: float | None) -> None:
    """Keep this rented machine from destroying itself while it has unfetched results.

    When its self-destruct timer expires, the machine will instead wait `seconds` for a reconciler
    and then power off, keeping its disk.  Pass None to allow self-destruction again.

    This has no effect on a machine that cannot power itself off.  Raises OSError.
    """
    with suppress(FileNotFoundError), opened(OWED, os.O_WRONLY | os.O_NOFOLLOW) as mark:
        if seconds is None:
            os.ftruncate(mark, 0)
        else:  # In place, because only root can make files there.
            os.write(mark, f"{math.ceil(seconds):<15}\n".encode())
        os.fsync(mark)


def seconds_off() -> int | None:
    """Return the total seconds for which this rented machine has been powered off.  Return None if
    the machine cannot power itself off.
    """
    if not os.path.exists(OWED):
        return None
    return sum(int(word) for word in read_file(OFF).split() if word.isdigit())


def last_failure() -> str | None:
    """Return the error message from the rented machine's last attempt to shut itself down, or None
    if no attempt has failed.
    """
    lines = read_file(TRY).decode("utf-8", "replace").strip().splitlines()
    if lines[-1:] != [FAILED]:
        return None
    return next(filter(None, map(str.strip, reversed(lines[:-1]))), "without a message")[:200]


def _wait() -> float:
    with suppress(ValueError):
        return int(read_file(OWED, LINE_BYTES))
    return math.inf


def _is_timer(pid: int) -> bool:
    return read(pid, "comm").strip() == NAME.encode() and stat(pid)[:1] != [b"Z"]


@contextmanager
def _orders() -> Iterator[int]:
    with opened(ORDERS, os.O_RDWR | os.O_NOFOLLOW) as descriptor:
        # A keeper must not write an old limit over a new one.
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield descriptor


def _write(orders: int, end: int, latest: int, margin: int) -> None:
    _put(orders, min(end, latest), latest, margin)


def _put(file: int, first: int, second: int, third: int) -> None:
    line = f"{first} {second} {third} {third}:{second}:{first}".ljust(LINE_BYTES - 1)
    os.pwrite(file, f"{line}\n".encode(), 0)


def _uptime() -> float:
    """Return the seconds since boot from /proc/uptime, which the self-destruct timer also reads.
    In a container, CLOCK_BOOTTIME may differ from that.
    """
    with open("/proc/uptime") as file:
        return float(file.read().split()[0])
