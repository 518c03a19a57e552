"""Detects when two different fingerprints of a `copy` folder stand for the same code.

The set of files that count as code can change without any edit.  This happens when a run is started
from another shape file in the folder, and after an upgrade from a release that did not consult git
and excluded every file that looked like a shape file, or that did not follow all of git's ignore
rules.  The run's own results can also come to lie among the code.  Such a change must not count as
an edit, for which `apply` would restart jobs.
"""

import os
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster_reconciler.actors.results.records.own_results import own_results_among
from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers import started_files
from cluster_reconciler.executors.sources import code, copied_files, fingerprints, snapshot_store
from cluster_reconciler.executors.sources.copied_files import Selection
from cluster_reconciler.executors.sources.listings import is_editor_or_desktop_file

Copy = tuple[str, Sequence[str]]
"""The path of a code folder that is copied to nodes, and the patterns of the files to exclude."""
Narrowed = tuple[str, Sequence[str], Sequence[str]]
"""The path of a code folder, what an earlier release has excluded, and what is excluded now."""


class _FingerprintHistory(msgspec.Struct, frozen=True):
    """The saved table of which old and new hashes of a code folder stand for the same code."""

    shape_files: frozenset[str] | None
    """The paths of the shape files that were left out when the code folders were hashed.  This is
    None if an older release did not record the paths.
    """
    successors: dict[str, str] = {}
    """Maps an old fingerprint to the current fingerprint of the same code."""
    is_narrowed: bool = False
    """Whether all hashes exclude fetched outputs.  Up to 0.4.0, those of services might not."""
    is_like_git: bool = False
    """Whether all hashes exclude exactly what git ignores.  Up to 0.11.0, they might not."""

    @property
    def selection(self) -> Selection:
        """Return the rules by which the hashed files were selected."""
        if self.shape_files is None:
            return Selection.WITHOUT_GIT
        return Selection.LIKE_GIT if self.is_like_git else Selection.WITH_TRACKED


class CodeHashEquivalence:
    """Recognises when a code folder's hash has changed although nobody edited the code, so that
    `apply` does not restart jobs needlessly.

    For example, a new release may leave different files out of the hash.  This class is
    thread-safe.
    """

    def __init__(self, store: Path | None, *, is_resumed: bool, writes: bool = True) -> None:
        """Keep the equivalent hashes beside the snapshots of the state file `store`, if any."""
        file = store and Path(f"{store}.code", "same-code.json")
        self._store = store
        self._file = file if writes else None
        self._snapshots = file and file.parent
        self._lock = threading.RLock()
        self._record = _FingerprintHistory(None) if is_resumed else None
        if file is not None and is_resumed:
            with suppress(OSError, msgspec.DecodeError):
                self._record = msgspec.json.decode(file.read_bytes(), type=_FingerprintHistory)

    def record_equivalent_hashes(
        self, copies: Sequence[Copy], narrowed: Sequence[Narrowed] = ()
    ) -> None:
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
            now = frozenset(
                path for path in started_files.load_started_shape_files() if path.startswith(tops)
            )
            if self._record is None:
                self._save_equivalent_hashes(_FingerprintHistory(now))
                return
            old = self._record
            is_same = old.shape_files == now and old.is_like_git
            if not (is_same and old.is_narrowed):
                pairs = []
                changed = [(folder, out, out) for folder, out in copies if not is_same]
                for copy in changed if old.is_narrowed else (*changed, *narrowed):
                    # An unreadable folder is reported later, by the code that needs the folder.
                    with suppress(OSError, ProviderError):
                        pairs += _old_and_new_hash(copy, old, now)
                self._save_equivalent_hashes(_FingerprintHistory(now, old.successors), pairs)

    def paths_changed_between(self, old: str, latest: str, folder: str) -> tuple[str, ...]:
        """Return the paths of the files that changed between two versions of a code folder.

        `old` and `latest` are the hashes of those versions.  The result is empty if the changes are
        unknown.  Editors' files and the run's own results do not count.
        """
        paths = self._differing_paths(old, latest)
        own = own_results_among(set(paths), folder, self._store) if self._store else ()
        # A controller cannot work out equivalent hashes for the files that it no longer gets.
        own = copied_files.mirrored_ignored_paths(folder).union(own)
        return tuple(
            p for p in paths if not (p in own or is_editor_or_desktop_file(p, is_code=True))
        )

    def _differing_paths(self, old: str, latest: str) -> tuple[str, ...]:
        """Return the paths that differ between the code versions with these two hashes."""
        successors = self._record.successors if self._record else {}
        paths = fingerprints.paths_changed_between(successors.get(old, old), latest)
        return paths or fingerprints.paths_changed_between(old, latest)

    def _load_old_listing(self, old: str, folder: str) -> None:
        """Load the file list of the code version with the hash `old` from its snapshot."""
        if self._snapshots is None:
            return
        snapshot = str(self._snapshots / f"{old}{code.SUFFIX}")
        # Reading a snapshot in the old archive format converts it on disk.  So in read-only mode
        # (`_file` is None), read the snapshot only if it already exists in the new format.
        if self._file or snapshot_store.snapshot_exists(snapshot):
            # Ignore a missing snapshot.  One that only a plain service still runs is not kept.
            with suppress(ProviderError):
                fingerprints.cache_snapshot_file_hashes(old, code.saved_tree(snapshot), folder)

    def is_code_unchanged(self, old: str, latest: str, folder: str) -> bool:
        """Return whether the code in `folder` is unchanged, given its earlier hash `old` and its
        current hash `latest`.

        The hashes can differ without a code edit, for example if only shape files have changed.
        """
        with self._lock:
            record = self._record or _FingerprintHistory(None)
            if latest in {old, record.successors.get(old)}:
                return True
            if not self._differing_paths(old, latest):
                self._load_old_listing(old, folder)
            # Shape files do not count as code, so ignore differences in them.  The old hash can
            # still include one, if we did not yet know that it was a shape file.
            real = os.path.realpath(folder)
            paths = self.paths_changed_between(old, latest, folder)
            edited = {os.path.join(real, path) for path in paths}
            if self._differing_paths(old, latest) and edited.issubset(record.shape_files or ()):
                self._save_equivalent_hashes(record, [(old, latest)])
                return True
            return False

    def _save_equivalent_hashes(
        self, record: _FingerprintHistory, pairs: Iterable[tuple[str, str]] = ()
    ) -> None:
        """Add (old hash, new hash) `pairs` of the same code to the table `record`, and save it."""
        new = dict(pairs)
        successors = {old: new.get(next_, next_) for old, next_ in record.successors.items()} | new
        self._record = _FingerprintHistory(
            record.shape_files, successors, is_narrowed=True, is_like_git=True
        )
        if self._file is not None:
            # If the write fails, the next process works out the equivalent hashes again.
            with suppress(OSError, UnicodeError):
                self._file.parent.mkdir(0o700, exist_ok=True)
                write_atomically(str(self._file), msgspec.json.encode(self._record))


def _old_and_new_hash(
    copy: Narrowed, record: _FingerprintHistory, now: frozenset[str]
) -> list[tuple[str, str]]:
    """Work out how a code folder's hash changes when a different set of shape files is excluded
    from it.

    Shape files are not code, so the hash skips them.  `record` has the old set, and `now` is the
    new one.  Return `[(old_hash, new_hash)]`, or `[]` if the hash is known not to change.
    """
    given, was_left_out, left_out = copy
    folder, before = os.path.realpath(given), record.shape_files
    paths = copied_files.paths_to_copy(given, left_out)
    earlier = copied_files.paths_to_copy(given, was_left_out, selection=record.selection)
    if before == now and earlier == paths:
        return []
    if before is None and earlier == paths:
        others = (f"{folder}/{path}" for path in paths if f"{folder}/{path}" not in now)
        if not any(
            os.path.isfile(path) and fingerprints.looks_like_shape_file(path) for path in others
        ):
            return []
    old, new = (
        fingerprints.scan_paths(os.path.abspath(given), files) for files in (earlier, paths)
    )
    return [(old.fingerprint(before), new.fingerprint(now))]
