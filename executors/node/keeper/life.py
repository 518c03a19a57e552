"""Records the latest life (start of a command) on a machine, so that no life runs twice.

    FOLDER/life.json      the `LifeRecord`; only a keeper writes it, under the folder's lock
    FOLDER/life.json.new  the record with its end; until then room for it, against a full disk
    FOLDER/fence          a link to a number; no life up to it may begin
    FOLDER/unread         the last output of a life that has ended with nobody attached
    FOLDER/spool.N        all output of a job's latest life; see `spool.py`

To start a life, find out whether a keeper runs, and then ask `decide_start`.  To stop one, call
`block_starts_up_to`, end the keeper, and then ask `read_end_record`.  A keeper has written its
record before it listens, and looks at the fence again after that, so a start cannot slip past a
stop.

An end costs one sync.  It is written into `life.json.new`, whose name is on the disk since the
start, and synced there.  Only then is `life.json` overwritten, without a sync.  So if that file has
no end or is torn, as after a power cut, the other one counts.

A start costs two syncs, and neither covers the other.  After the folder's sync alone, ext4 without
a journal has a name whose inode is not on the disk.  `fsck` removes that name, and the life would
run again.  And only the folder's sync covers the rename, and the names of the node's other records.
"""

from __future__ import annotations

import json
import os
import time
from collections import deque
from contextlib import suppress
from itertools import accumulate

from cluster_reconciler.executors.node.keeper.logs import encode_json_line, output_report
from cluster_reconciler.executors.node.keeper.recent_output import OutputChunk
from cluster_reconciler.executors.node.keeper.spool import SpoolReader, remove_spool
from cluster_reconciler.executors.node.machine import boot_id, open_descriptor, read_file
from cluster_reconciler.executors.node.reasons import (
    ANOTHER_BOOT,
    STOPPED_BEFORE_START,
    full_disk_advice,
    keeper_gone_message,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Iterator, Literal

    from cluster_reconciler.executors.node.protocol import (
        Cause,
        CommandEndReport,
        KeeperLife,
        LifeRecord,
        Spec,
    )

LIFE_FILE, FENCE_FILE, UNREAD_FILE = "life.json", "fence", "unread"
STATE_FILE = "state.json"
_NEW_FILE = f"{LIFE_FILE}.new"
RESERVED_BYTES = 4096
SHORT_REASON = 200
"""The length to which the reason for a command's end is cut on a full disk.  That much always fits
into the space reserved for `life.json`, even with JSON escapes.
"""
RESULTS_BYTES_MAX = 800
"""The space in bytes for the list of a job's `outputs` in the state file `life.json`.

Paths that do not fit are left out.  That loses no data: at worst, extra files of the job are kept.
"""
RECORD_BYTES_MAX = 1024 * 1024
UNREAD_BYTES_MAX = 16 * 1024 * 1024
_NO_FILE = FileNotFoundError, NotADirectoryError, IsADirectoryError


def read_life_record(folder: str) -> LifeRecord | None:
    """Read the record of the latest start of the node's command (its life).  Return None if the
    record is missing or damaged.

    Raises OSError if the record exists but cannot be read now.
    """
    record = None
    with suppress(*_NO_FILE):
        record = _read_life_record(os.path.join(folder, LIFE_FILE))
        if record is not None and record["end"] is not None:
            return record
        synced = _read_life_record(os.path.join(folder, _NEW_FILE))
        if synced is None or synced["end"] is None:
            return record
        if record is None or record["number"] == synced["number"]:
            return synced
    return record


def _read_life_record(path: str) -> LifeRecord | None:
    """Read the saved record of a command's start and outcome from the file `path`.  Return None if
    it is damaged.  Raises OSError.
    """
    try:
        with open_descriptor(path) as file:
            record = json.loads(os.read(file, min(os.fstat(file).st_size, RECORD_BYTES_MAX)))
        is_whole = isinstance(record["number"], int) and {"digest", "boot", "end"} <= record.keys()
    except (ValueError, LookupError, TypeError, RecursionError):
        return None
    return record if is_whole else None


def decide_start(
    folder: str, number: int, digest: str, *, runs: bool
) -> Literal["start", "attach"] | CommandEndReport:
    """Decide how to answer a request to start the node in `folder`, given that requests can be
    repeated or arrive late.

    `number` is the request's sequence number, and `digest` is a hash of its settings.  `runs` says
    whether the node has a running supervisor process.  Raises OSError.

    The result is one of:

    - "start": the request is new.  The caller must stop any leftover processes first.
    - "attach": the requested command is already running.
    - A `CommandEndReport`: the command has already ended or must not run, and this says why.
    """
    record, fenced = read_life_record(folder), highest_blocked_start(folder)
    latest = record["number"] if record else 0
    if number > max(latest, fenced):
        return "start"
    if number > latest:
        return new_end_record(fenced, "stopped", STOPPED_BEFORE_START)
    if record is None:
        return new_end_record(fenced, "outdated", "no command has been started on its machine")
    if record["digest"] != digest:
        return new_end_record(latest, "outdated", ANOTHER_BOOT)
    return "attach" if runs else _recorded_or_lost_end(record)


def may_postpone_start(spec: Spec) -> bool:
    """Return whether a start that meets a shortage ends as "stopped", and so is repeated for free.

    That is only for local nodes, because a rented machine might bill for ever.  It is not for a
    gang, whose other members may have begun and would run twice.
    """
    return "may_stay" in spec and "life" in spec and not spec["life"]["in_gang"]


def read_end_record(folder: str) -> CommandEndReport | None:
    """Return how the node's latest command ended, or None if none has started.

    Call this only when the node's supervisor (keeper) is not running.  Raises OSError.
    """
    record = read_life_record(folder)
    return None if record is None else _recorded_or_lost_end(record)


def unread_output(folder: str, position: int = 0) -> Iterator[dict[str, Any]]:
    """Yield the saved output of the node's latest command as `OutputLines` messages, from line
    `position` on.

    Forward these messages before reporting the command's end.
    """
    spool, last = SpoolReader(folder), deque(_read_saved_output(folder))
    while True:
        while last and last[0].end <= position:
            last.popleft()
        candidates = spool.next_chunk(position), last[0].from_position(position) if last else None
        if (piece := min(filter(None, candidates), default=None)) is None:
            return
        yield {**output_report(piece)}
        position = piece.end


def _read_saved_output(folder: str) -> Iterator[OutputChunk]:
    unread = read_file(os.path.join(folder, UNREAD_FILE), UNREAD_BYTES_MAX)
    # Stop at the first invalid line, because the node's command may have damaged the file.
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        for report in map(json.loads, unread.splitlines()):
            begin, text = int(report["position"]), str(report["text"])
            end = begin + text.count("\n") + 1
            yield OutputChunk(begin, end, str(report["stream"]), int(report["number"]), text)


def block_starts_up_to(folder: str, number: int) -> None:
    """Prevent a delayed start request from restarting the node in `folder` after a stop.

    Start requests are numbered.  From now on, all numbers up to and including `number` are refused.
    Does nothing if the folder is gone.  Raises OSError.
    """
    record = read_life_record(folder)
    if number <= (record["number"] if record else 0) or number <= highest_blocked_start(folder):
        return
    # Store the number in a symbolic link, which needs no disk block and so works on a full disk.
    path = os.path.join(folder, FENCE_FILE)
    new = f"{path}.{os.urandom(4).hex()}"
    with suppress(FileNotFoundError):
        os.symlink(str(number), new)
        os.replace(new, path)
        _sync_folder(folder)


def highest_blocked_start(folder: str) -> int:
    """Return the number up to which requests to start the node in `folder` must be refused, or 0 to
    refuse none.

    Start requests are numbered.  Stopping a node sets this limit (see `block_starts_up_to`), so
    that a delayed request cannot start the node again.
    """
    with suppress(OSError, ValueError):
        return int(os.readlink(os.path.join(folder, FENCE_FILE)))
    return 0


def new_end_record(
    number: int, cause: Cause, reason: str, code: int | None = None, ran: float | None = None
) -> CommandEndReport:
    """Build the record of how a command ended, stamped with the current time.  `number` says which
    start of the command it was.
    """
    return {
        "life": number,
        "cause": cause,
        "reason": reason,
        "code": code,
        "ran": ran,
        "at": time.time(),
        "ago": 0.0,
    }


def with_age(end: CommandEndReport) -> CommandEndReport:
    """Copy the record of a command's exit, and set its "ago" field to the seconds that have passed
    since the exit.
    """
    return {**end, "ago": max(0.0, time.time() - end["at"])}


def without_software(end: CommandEndReport) -> CommandEndReport:
    """Copy the record of a command's exit without its list of software, which takes kilobytes."""
    short = end.copy()
    short.pop("software", None)
    return short


def begin_life(folder: str, life: KeeperLife) -> CommandEndReport | None:
    """Check that the node's command may start, and if so record the start in `folder`.  `life`
    gives the start's sequence number and settings.

    Return None to go ahead.  Otherwise return the outcome to report instead, for example because
    this start has already happened.  Only the node's supervisor process may call this.
    """
    number = life["number"]
    try:
        verdict = decide_start(folder, number, life["digest"], runs=False)
        if not isinstance(verdict, str):
            return verdict
        record: LifeRecord = {
            "number": number,
            "digest": life["digest"],
            "begun": time.time(),
            "boot": boot_id(),
            "end": None,
            "may_end": life["may_end"],
            "results": _paths_within_size_limit(life["results"]),
        }
        with suppress(OSError):
            os.unlink(os.path.join(folder, UNREAD_FILE))
        if number > 1:
            remove_spool(folder)
            _sync_previous_outcome(folder)
        new = os.path.join(folder, _NEW_FILE)
        _overwrite_with_padding(new, encode_json_line(record), sync=True)
        os.replace(new, os.path.join(folder, LIFE_FILE))
    except OSError as error:
        cause = f"its start cannot be recorded in {folder}: {error.strerror}"
        return new_end_record(number, "start", f"{cause}; make room there{full_disk_advice(error)}")
    with suppress(OSError):
        _overwrite_with_padding(new, b"", sync=False)
    _sync_folder(folder)
    return None


def _sync_previous_outcome(folder: str) -> None:
    """Write the previous command's outcome durably to `life.json`.

    So far, its only durable copy is in a second file, which the next start overwrites.
    """
    with suppress(OSError):
        earlier = read_life_record(folder)
        if earlier is not None and earlier["end"] is not None:
            _overwrite_with_padding(
                os.path.join(folder, LIFE_FILE), encode_json_line(earlier), sync=True
            )


def _paths_within_size_limit(paths: list[str]) -> list[str]:
    """Return the first `paths` that together fit into `RESULTS_BYTES_MAX` bytes of JSON."""
    sizes = accumulate(len(encode_json_line(path)) for path in paths)
    return [path for path in paths if next(sizes) <= RESULTS_BYTES_MAX]


def record_end(folder: str, end: CommandEndReport) -> bool:
    """Save `end`, the outcome of the node's command, in the node's `folder`.  Return False if the
    write fails.

    Only the node's supervisor process decides the outcome.  Other callers may only pass on an `end`
    that the supervisor has reported.
    """
    shortest = {**without_software(end), "reason": end["reason"][:SHORT_REASON]}
    for form in (end, shortest):
        with suppress(OSError):
            record = None
            with suppress(*_NO_FILE):
                record = _read_life_record(os.path.join(folder, LIFE_FILE))
            if record is not None and record["number"] == end["life"] and record["end"] is None:
                _write_end_record(folder, encode_json_line({**record, "end": form}))
            return True
    return False


def _recorded_or_lost_end(record: LifeRecord) -> CommandEndReport:
    """Return how the command ended.  If its keeper died without recording that, report it
    as lost.
    """
    if record["end"] is not None:
        return with_age(record["end"])
    reason = keeper_gone_message(has_booted=record["boot"] != boot_id())
    return new_end_record(record["number"], "lost", reason)


def _write_end_record(folder: str, record: bytes) -> None:
    """Save `record`, the encoded outcome of the node's command, durably in the node's `folder`."""
    new = os.path.join(folder, _NEW_FILE)
    # `begin_life` has normally created this file already, to reserve disk space for the record.
    has_room = os.path.lexists(new)
    _overwrite_with_padding(new, record, sync=True)
    if not has_room:
        # We have just created the file, so its entry in the folder must be synced too.
        _sync_folder(folder)
    # Ignore a failure to update `LIFE_FILE`, because `_NEW_FILE` already holds the record.
    with suppress(OSError):
        _overwrite_with_padding(os.path.join(folder, LIFE_FILE), record, sync=False)


def _overwrite_with_padding(path: str, data: bytes, *, sync: bool) -> None:
    """Overwrite the file in place, padded with spaces, so that it keeps its disk blocks.

    Without `sync`, the file must not be longer than the padded data.
    """
    with open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW) as descriptor:
        rest = data = data.ljust(RESERVED_BYTES)
        while rest:
            rest = rest[os.write(descriptor, rest) :]
        if sync:
            os.ftruncate(descriptor, len(data))
            os.fsync(descriptor)


def _sync_folder(folder: str) -> None:
    # Ignore errors, because some file systems cannot sync a folder.
    with suppress(OSError), open_descriptor(folder) as descriptor:
        os.fsync(descriptor)
