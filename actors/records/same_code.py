"""Detects when two different fingerprints of a `copy` folder stand for the same code.

The set of files that count as code can change without any edit.  This happens when a run is started
from another shape file in the folder, and after an upgrade from a release that did not consult git
and excluded every file that looked like a shape file.  Such a change must not count as an edit, for
which `apply` would restart jobs.
"""

import os
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster_reconciler.executors import code, copied_files, fingerprints, snapshot_store
from cluster_reconciler.executors.listings import is_incidental
from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers import started_files

Copy = tuple[str, Sequence[str]]
"""The path of a code folder that is copied to nodes, and the patterns of the files to exclude."""
Narrowed = tuple[str, Sequence[str], Sequence[str]]
"""The path of a code folder, what an earlier release has excluded, and what is excluded now."""


class _FingerprintHistory(msgspec.Struct, frozen=True):
    shape_files: frozenset[str] | None
    """The paths of the shape files that were left out when the code folders were hashed.  This is
    None if an older release did not record the paths.
    """
    successors: dict[str, str] = {}
    """Maps an old fingerprint to the current fingerprint of the same code."""
    is_narrowed: bool = False
    """Whether all hashes exclude fetched outputs.  Up to 0.4.0, those of services might not."""


class SameCode:
    """Recognises when a code folder's hash has changed although nobody edited the code, so that
    `apply` does not restart jobs needlessly.

    For example, a new release may leave different files out of the hash.  This class is
    thread-safe.
    """

    def __init__(self, file: Path | None, *, is_resumed: bool, writes: bool = True) -> None:
        self._file = file if writes else None
        self._snapshots = file and file.parent
        self._lock = threading.RLock()
        self._record = _FingerprintHistory(None) if is_resumed else None
        if file is not None and is_resumed:
            with suppress(OSError, msgspec.DecodeError):
                self._record = msgspec.json.decode(file.read_bytes(), type=_FingerprintHistory)

    def look(self, copies: Sequence[Copy], narrowed: Sequence[Narrowed] = ()) -> None:
        """Keep a new shape file in one of these code folders from counting as a code edit.

        A folder's hash skips known shape files, so recognizing another one changes the hash.  This
        method records the old and new hashes as equivalent.  Call it at startup, and before
        hashing.

        The same is done once for the `narrowed` folders, where an older release hashed more files.
        """
        if not copies:
            return
        tops = tuple(os.path.join(os.path.realpath(folder), "") for folder, _ in copies)
        with self._lock:
            now = frozenset(path for path in started_files.recall() if path.startswith(tops))
            if self._record is None:
                self._keep(_FingerprintHistory(now))
            elif (before := self._record.shape_files) != now or not self._record.is_narrowed:
                pairs = []
                changed = [(folder, out, out) for folder, out in copies if before != now]
                for copy in changed if self._record.is_narrowed else (*changed, *narrowed):
                    with suppress(OSError, ProviderError):  # Whoever needs the folder reports it.
                        pairs += _before_and_after(copy, before, now)
                self._keep(_FingerprintHistory(now, self._record.successors), pairs)

    def changed_between(self, old: str, latest: str) -> tuple[str, ...]:
        """Return the paths of the files that changed between two versions of a code folder.

        `old` and `latest` are the hashes of those versions.  The result is empty if the changes are
        unknown.
        """
        return tuple(p for p in self._differing(old, latest) if not is_incidental(p, is_code=True))

    def _differing(self, old: str, latest: str) -> tuple[str, ...]:
        successors = self._record.successors if self._record else {}
        paths = fingerprints.changed_between(successors.get(old, old), latest)
        return paths or fingerprints.changed_between(old, latest)

    def _recall(self, old: str, folder: str) -> None:
        """Read which files the version `old` had, which another process may have hashed."""
        if self._snapshots is None:
            return
        snapshot = str(self._snapshots / f"{old}{code.SUFFIX}")
        if self._file or snapshot_store.has(snapshot):  # Reading an older archive converts it.
            with suppress(ProviderError):  # A plain service has no snapshot.
                fingerprints.recall_snapshot(old, code.saved_tree(snapshot), folder)

    def is_same(self, old: str, latest: str, folder: str) -> bool:
        """Return whether the code in `folder` is unchanged, given its earlier hash `old` and its
        current hash `latest`.

        The hashes can differ without a code edit, for example if only shape files have changed.
        """
        with self._lock:
            record = self._record or _FingerprintHistory(None)
            if latest in {old, record.successors.get(old)}:
                return True
            if not self._differing(old, latest):
                self._recall(old, folder)
            # A file was edited before it became a shape file.
            real = os.path.realpath(folder)
            changed = {os.path.join(real, path) for path in self._differing(old, latest)}
            edited = {path for path in changed if not is_incidental(path, is_code=True)}
            if changed and edited.issubset(record.shape_files or ()):
                self._keep(record, [(old, latest)])
                return True
            return False

    def _keep(self, record: _FingerprintHistory, pairs: Iterable[tuple[str, str]] = ()) -> None:
        new = dict(pairs)
        successors = {old: new.get(next_, next_) for old, next_ in record.successors.items()} | new
        self._record = _FingerprintHistory(record.shape_files, successors, is_narrowed=True)
        if self._file is not None:
            with suppress(OSError, UnicodeError):  # The next process then looks again.
                self._file.parent.mkdir(0o700, exist_ok=True)
                write_atomically(str(self._file), msgspec.json.encode(self._record))


def _before_and_after(
    copy: Narrowed, before: frozenset[str] | None, now: frozenset[str]
) -> list[tuple[str, str]]:
    """Work out how a code folder's hash changes when a different set of shape files is excluded
    from it.

    Shape files are not code, so the hash skips them.  `before` and `now` are the old and the new
    set.  Return `[(old_hash, new_hash)]`, or `[]` if the hash is known not to change.
    """
    given, was_left_out, left_out = copy
    folder = os.path.realpath(given)
    paths = copied_files.paths_in(given, left_out)
    earlier = copied_files.paths_in(given, was_left_out, asks_git=before is not None)
    if before is None and earlier == paths:
        others = (f"{folder}/{path}" for path in paths if f"{folder}/{path}" not in now)
        if not any(os.path.isfile(path) and fingerprints.is_like_shape(path) for path in others):
            return []
    old, new = (fingerprints.read(os.path.abspath(given), files) for files in (earlier, paths))
    return [(old.fingerprint(before), new.fingerprint(now))]
