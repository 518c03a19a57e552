"""Detects when a command's checkpoints are completely written, without help from the command.

They are *at rest* when no process has one open for writing, and none has changed for `QUIET_S`.  A
program that saves more often than that gets a shorter time, once its interval is known.  Log files
among the checkpoints change constantly, so they are ignored.

    FOLDER/checkpoints.json   the globs, and their mark if one was open at the latest probe,
                              whose time is the file's mtime

Functions raise OSError.
"""

from __future__ import annotations

import os
import re
import stat
import time
from contextlib import suppress

from cluster_reconciler.executors.node.files import BEGUN, list_outputs_of_node
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE, STATE_FILE, read_life_record
from cluster_reconciler.executors.node.keeper.logs import encode_json_line, write_atomically
from cluster_reconciler.executors.node.machine import read_json_object
from cluster_reconciler.executors.node.trees.listing import listing_digest

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, Sequence

QUIET_S, POLL_S = 5.0, 0.02
SAVES_MIN, SHARE_OF_PAUSE = 3, 0.6
"""These values shorten the wait for a checkpoint to stop changing, if a command saves very often.

After `SAVES_MIN` saves, the wait is `SHARE_OF_PAUSE` times the longest pause seen.  For example,
with 2 s between saves, a checkpoint counts as complete after 1.2 s without a change.
"""
HANDLER_S = 0.25
"""The seconds after a stop signal during which a write does not count as a new checkpoint, because
the program may only be flushing a half-written file.
"""
START_S = 120.0
"""The length of a command's startup phase, in seconds.  Files written in this phase may be mere
configuration files, so they do not prove that a new checkpoint was saved.
"""
UNWATCHED_S = 600.0
"""The seconds after the latest probe from which a save counts as unwatched.  The newest copy may
then be hours older than that save.
"""
FULL_BYTES, FULL_FOR_ROOT_BYTES = 2**20, 2**25
RECORD_FILE = "checkpoints.json"
_LOG = r"tfevents|\.(log|wandb)$|(^|_)(logs?|metrics)\.(txt|csv|jsonl)$"
_STEP = r"(checkpoint|ckpt|step|epoch|iter)[-_=]?\d+|\b\d+/"
NUMBERED = r"((?:.*/)?(?:[^/]*(?:checkpoint|ckpt|step|epoch|iter)[-_=]?)?)(\d+)"
"""The pattern of a numbered checkpoint's path.  It matches `checkpoint-500`, but not `rank1`."""


def is_log(path: str) -> bool:
    """Return whether the file's name looks like that of a log or metrics file."""
    return re.search(_LOG, os.path.basename(path)) is not None


class CheckpointScan:
    """A listing of a command's checkpoint files at one moment."""

    def __init__(self, work: str, paths: Sequence[str], folder: str = "") -> None:
        self.at = time.time()
        self.outputs = outputs = list_outputs_of_node(folder, work, paths)
        files = (entry for entry in outputs.entries if not stat.S_ISDIR(entry.mode))
        self.entries = [entry for entry in files if not is_log(entry.path)]
        self.mark = listing_digest(self.entries)[:12]
        """A fingerprint that changes whenever any checkpoint file changes."""
        self.written, self.newest = 0.0, ""
        """The ctime and path of the most recently changed file.  The mtime is not used, because a
        restored file keeps its mtime from another machine.
        """
        self._paths: dict[str, str] = {}
        self._times: list[float] = []
        for entry in (entry for entry in self.entries if stat.S_ISREG(entry.mode)):
            source = outputs.sources.get(entry.key)
            full = source.path if source else os.path.realpath(f"{outputs.work}/{entry.path}")
            self._paths[full] = entry.path
            with suppress(FileNotFoundError):
                at = (source.version[-1] if source else os.stat(full).st_ctime_ns) / 1e9
                self.written, self.newest = max((self.written, self.newest), (at, entry.path))
                self._times.append(at)

    def empty_checkpoint_folder(self) -> str:
        """Return the path of a checkpoint folder, such as `step-500`, that was just created and is
        still empty, or "" if there is none.

        Such a folder must not be copied, because a resuming program would try to load it.
        """
        entries = self.outputs.entries
        latest = max((entry.mtime_ns for entry in self.entries), default=0)
        for entry in (
            entry for entry in entries if stat.S_ISDIR(entry.mode) and entry.mtime_ns >= latest
        ):
            files = (other for other in entries if not stat.S_ISDIR(other.mode))
            inside = (other for other in files if other.path.startswith(f"{entry.path}/"))
            if re.fullmatch(NUMBERED, entry.path) and not any(inside):
                return entry.path
        return ""

    def has_save_since(self, folder: str, begun: float) -> bool:
        """Return whether the node's command has saved a checkpoint since it started at time
        `begun`.

        A restarted command often writes configuration files next to an old, incomplete checkpoint,
        which would look like a new save.  So if there are checkpoint files from before the restart,
        writes in the first `START_S` seconds are ignored.
        """
        with suppress(FileNotFoundError):
            first = _mtime(folder, BEGUN)
            begun += START_S * any(first < changed_at < begun for changed_at in self._times)
        return self.written > begun

    def is_disk_full(self) -> bool:
        """Return whether the disk with the checkpoints is full.  If so, a checkpoint that has
        stopped growing may be truncated rather than complete.
        """
        disk = os.statvfs(os.path.join(self.outputs.work, os.path.dirname(self.newest)))
        has_reserve = os.getuid() == 0 and disk.f_bfree * disk.f_frsize > FULL_FOR_ROOT_BYTES
        return disk.f_blocks > 0 and disk.f_bavail * disk.f_frsize < FULL_BYTES and not has_reserve

    def was_save_interrupted(self, open_mark: str) -> bool:
        """Return whether the files show that the writing of a checkpoint was interrupted.

        `open_mark` is the files' fingerprint from when one of them was last seen open for writing.
        """
        return self.mark == open_mark or self.is_disk_full() or bool(self.empty_checkpoint_folder())

    def file_being_written(self) -> str:
        """Return a checkpoint file that /proc shows to be open for writing, or "" if there
        is none."""
        for pid in filter(str.isdigit, _names_in("/proc")):
            for link in (f"/proc/{pid}/fd/{fd}" for fd in _names_in(f"/proc/{pid}/fd")):
                with suppress(OSError):
                    path = self._paths.get(os.readlink(link))
                    if path and os.lstat(link).st_mode & stat.S_IWUSR:
                        return path
        return ""


def _names_in(folder: str) -> list[str]:
    with suppress(OSError):
        return os.listdir(folder)
    return []


def _mtime(folder: str, name: str) -> float:
    """Return the file's mtime in seconds, which may come from the clock of a file server."""
    return os.stat(os.path.join(folder, name)).st_mtime_ns / 1e9


def is_life_running(folder: str, number: int) -> bool:
    """Return whether, according to the record in `folder`, the `number`-th start of the node's
    command is still running.
    """
    life = read_life_record(folder)
    return life is not None and life["number"] == number and life["end"] is None


def fingerprint_checkpoints(folder: str, work: str, paths: Sequence[str], number: int) -> str:
    """Return a fingerprint of the checkpoint files `paths`, which changes whenever the command
    saves.

    `number` is the sequence number of the command's start.  The result is "" if that start is no
    longer running, or has saved nothing yet.

    This also notes in `folder` whether a save is in progress, so that a half-written checkpoint can
    be recognized if the command dies.
    """
    if not is_life_running(folder, number):
        return ""
    scan = CheckpointScan(work, paths, folder)
    has_saved = scan.has_save_since(folder, _mtime(folder, LIFE_FILE))
    record = {
        "paths": list(paths),
        "open": scan.mark if has_saved and scan.file_being_written() else "",
    }
    # Return the fingerprint even if the record cannot be written, for example on a full disk.
    with suppress(OSError):
        if record == read_json_object(folder, RECORD_FILE):
            os.utime(os.path.join(folder, RECORD_FILE))
        elif is_life_running(folder, number):
            write_atomically(os.path.join(folder, RECORD_FILE), encode_json_line(record))
    return scan.mark if has_saved else ""


def wait_until_written(
    work: str,
    paths: Sequence[str],
    patience: float,
    quiet: float,
    check: Callable[[], None],
    folder: str = "",
) -> CheckpointScan:
    """Wait until a running command has finished writing the checkpoint files `paths` in the
    directory `work`.  Return a listing of them.

    Files count as finished once they have been closed and unchanged for `quiet` seconds.  A shorter
    pause is accepted from a command that saves very often.  Raises OSError if that has not happened
    after `patience + quiet` seconds.

    A killed command's files stop changing too.  So `check`, which is called after each scan, must
    raise if the command has ended.
    """
    until, mark = time.monotonic() + patience, ""
    since = pause = longest = 0.0
    versions: dict[str, set[float]] = {}
    while True:
        now, scan = time.monotonic(), CheckpointScan(work, paths, folder)
        busy = scan.file_being_written()
        check()
        if busy or scan.mark != mark or not scan.written:
            since = time.monotonic()
            mark = "" if busy else scan.mark
            longest = max(longest, pause)
        else:
            versions.setdefault(re.sub(_STEP, "", scan.newest), set()).add(scan.written)
            has_rhythm = max(map(len, versions.values())) >= SAVES_MIN
            pause = now - since
            required_pause = min(quiet, SHARE_OF_PAUSE * longest) if has_rhythm else quiet
            if pause >= required_pause:
                return scan
        if now > until + quiet:
            how = "is open for writing" if busy else "keeps changing"
            raise OSError(
                "timed out waiting for a complete checkpoint: the file "
                f"{(busy or scan.newest or paths[0])[:200]!r} {how}; if that file is not a "
                "checkpoint, leave it out of `checkpoints`"
            )
        time.sleep(max(POLL_S, 2 * (time.monotonic() - now)))


def may_be_half_written(folder: str, work: str, stop_time: float) -> bool | None:
    """Return whether the node's checkpoint may be half-written, now that its command has ended.
    Return None if the node has no checkpoint paths on record.

    When in doubt, the answer is True.  For example, if the command saved nothing, the files on disk
    may come from an earlier, interrupted save.

    `stop_time` is the number of seconds that the command was given to shut down.
    """
    if not (record := read_json_object(folder, RECORD_FILE)):
        return None
    life = read_life_record(folder)
    if life is None or (end := life["end"]) is None:
        return True
    scan, ended = CheckpointScan(work, record["paths"], folder), _mtime(folder, LIFE_FILE)
    if not scan.has_save_since(folder, life["begun"]):
        # The command has saved nothing since its last start.  The files are therefore older, and
        # might come from a save that was interrupted.
        return True
    if end["code"] == 0 or scan.was_save_interrupted(record["open"]):
        return end["code"] != 0
    if end["cause"] != "exit" and scan.written > ended + HANDLER_S:
        is_over = read_json_object(folder, STATE_FILE).get("stage") == "ended"
        return not is_over or _mtime(folder, STATE_FILE) > ended + stop_time - HANDLER_S
    # If the last write came just before the command ended, the save might have been cut short.
    return scan.written > ended - 2 * QUIET_S


def completeness_report(folder: str, work: str, stop_time: float) -> dict[str, bool | None]:
    """Report whether the checkpoints that are about to be fetched may be incomplete.

    "is_cut" says that they may be half-written, and "may_be_whole" that this is only a suspicion.
    "is_cut" is None for a suspect save made long after the last probe, so that the job does not
    fall back to a much older copy.
    """
    answer = may_be_half_written(folder, work, stop_time)
    if not answer:
        return {"is_cut": answer, "may_be_whole": False}
    record = read_json_object(folder, RECORD_FILE)
    scan = CheckpointScan(work, record["paths"], folder)
    if scan.was_save_interrupted(record["open"]):
        return {"is_cut": True, "may_be_whole": False}
    if scan.written > _mtime(folder, RECORD_FILE) + UNWATCHED_S:
        return {"is_cut": None, "may_be_whole": True}
    return {"is_cut": True, "may_be_whole": True}
