"""Appends to the file of one start, and keeps the notes on that start beside the run's store."""

import os
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.results.records.format import (
    SUFFIX,
    StartRecord,
    delta_encode_start,
    encode_record,
)
from cluster_reconciler.actors.results.records.reader import read_records_file
from cluster_reconciler.executors.origins import RESULTS
from cluster_reconciler.executors.support.synced import sync_files, sync_folder, write_atomically
from cluster_reconciler.messages.records import JobRecord

START = ".start"
"""The suffix of the file beside a run's store that has its start's line."""
KEPT = ".kept"
"""The suffix of the file beside a run's store that `save_kept_records` writes."""


class RecordFile:
    """Appends records to one file in `.results/`.  No other thread or process may write to it."""

    def __init__(self, home: str, start: str) -> None:
        self.home = home
        self.path = f"{home}/{RESULTS}/{start}{SUFFIX}"
        self._lines: dict[str, StartRecord | JobRecord] = {}
        self._unwritten: dict[str, StartRecord | JobRecord] = {}
        self._size = -1
        self._written_start: StartRecord | None = None
        self._is_new = self._is_unsynced = False

    def add(self, record: StartRecord | JobRecord, *, is_written: bool = False) -> None:
        """Queue a record for `write`.  A StartRecord's `project` must be an absolute path.

        With `is_written`, the record is only remembered, in case the file gets deleted.
        """
        if isinstance(record, StartRecord):
            record = replace(record, project=os.path.relpath(record.project, self.home))
        # Move the record to the end.  If a task has several records in the file, readers use the
        # last one.
        self._lines.pop(record.id, None)
        self._lines[record.id] = record
        if not is_written:
            self._unwritten.pop(record.id, None)
            self._unwritten[record.id] = record

    def write(self) -> None:
        """Append the queued records, or raise OSError and keep them queued.

        If somebody has removed or shortened the file, all records are written again.
        """
        if not self._unwritten:
            return
        flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW
        try:
            descriptor = os.open(self.path, flags, 0o666)
        except FileNotFoundError:
            os.makedirs(os.path.dirname(self.path), exist_ok=True)
            descriptor = os.open(self.path, flags, 0o666)
        try:
            size = os.fstat(descriptor).st_size
            self._is_new |= not size
            lines = self._lines if size < max(self._size, 1) else self._unwritten
            start = next((line for line in lines.values() if isinstance(line, StartRecord)), None)
            # To save space, write only the changes to the `StartRecord`.  Its final version
            # (`ended_at`) is written in full, so that it can be read without the earlier lines.
            if start and self._written_start and size == self._size and not start.ended_at:
                lines = lines | {start.id: delta_encode_start(start, self._written_start)}
            data = b"".join(map(encode_record, lines.values()))
            if size not in {0, self._size} and os.pread(descriptor, 1, size - 1) != b"\n":
                # Start a new line, because a crash has truncated the last one.
                data = b"\n" + data
            _append_whole(descriptor, size, data)
        finally:
            os.close(descriptor)
        self._unwritten = {}
        self._size = size + len(data)
        self._is_unsynced = True
        self._written_start = start or self._written_start

    def sync(self) -> None:
        """Write the queued records and flush the file to disk, or raise OSError."""
        self.write()
        if self._is_unsynced:
            try:
                sync_files([self.path])
                for folder in Path(self.path).parents[:2] if self._is_new else ():
                    sync_folder(folder, is_optional=True)
            except OSError:
                # Queue all records again, because a failed sync may have lost any of them.
                self._unwritten = dict(self._lines)
                self._written_start = None
                raise
            self._is_new = self._is_unsynced = False


def _append_whole(descriptor: int, size: int, data: bytes) -> None:
    """Append all of the data or none, so that a full disk leaves no torn line."""
    try:
        while data:
            data = data[os.write(descriptor, data) :]
    except OSError:
        os.ftruncate(descriptor, size)
        raise


def save_kept_records(store: Path, records: Iterable[JobRecord]) -> None:
    """Save the job records that `--resume` keeps beside the new run's state file `store`, where its
    reconciler picks them up.  Raises OSError.
    """
    _replace_records(f"{store}{KEPT}", records)


def save_start_record(store: Path, start: StartRecord) -> None:
    """Save the run's description beside its state file `store`.  Raises OSError.

    After a crash, this tells the next reconciler which file of records to append to.
    """
    _replace_records(f"{store}{START}", [start])


def read_start_record(store: Path) -> StartRecord | None:
    """Return the run's description that was saved beside its state file `store`, or None."""
    return read_records_file(f"{store}{START}").start


def read_start_record_id(store: Path) -> str:
    """Return the id of the `StartRecord` saved beside the state file `store`, or "" if there is
    none.
    """
    start = read_start_record(store)
    return start.id if start else ""


def _replace_records(path: str, records: Iterable[StartRecord | JobRecord]) -> None:
    """Replace the file at `path` in one step with these run and job records, synced to disk."""
    write_atomically(path, b"".join(map(encode_record, records)), mode=0o600, make_folder=False)
    sync_folder(os.path.dirname(path), is_optional=True)
