"""Finds the sent files that an earlier try of a job has changed or removed.

They are sent again before the next try.  What `setup` has done to them stays, because it does not
run again.  Functions raise OSError.
"""

from __future__ import annotations

import base64
import json
import os
import stat
import zlib
from collections import Counter
from contextlib import suppress

from cluster_reconciler.executors.node.globs import glob_covers
from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.node.machine import read_file
from cluster_reconciler.executors.node.trees.delivery import (
    CODE,
    INPUTS,
    delivered_at,
    delivered_paths,
)
from cluster_reconciler.executors.node.trees.listing import BadStream, unpack_entries

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Collection, Container, Iterable, Sequence

RESTORED = "restored"
"""The kind of tree in which spoiled files are delivered again."""
BY_SETUP = "inputs.setup"
"""The record of the sent paths that `setup` has changed."""
_PACKED = ".gz", ".bz2", ".xz", ".zst", ".lz4", ".lzma", ".Z"


class InputRestoreRules:
    """Decides which uploaded files to restore for a retry, if an earlier try changed them."""

    def __init__(
        self, tops: Iterable[str], outputs: Sequence[str], *, is_setup: bool, follows_setup: bool
    ) -> None:
        """Guard everything at or below the paths `tops` that no pattern of `outputs` covers."""
        self.tops = set(tops)
        self.outputs = outputs
        self.is_setup = is_setup
        self.follows_setup = follows_setup

    def is_restorable(self, path: str) -> bool:
        """Return whether the uploaded `path` is restored after a try has changed or removed it."""
        top = path
        while top and top not in self.tops:
            top = os.path.dirname(top)
        return bool(top) and not self._is_output(path)

    def separate_setup_changes(
        self, changed: Collection[str], by_setup: list[str] | None
    ) -> tuple[set[str], list[str] | None]:
        """Split the `changed` input files into those to upload again before a retry, and those to
        leave alone because `setup` has changed them.

        Pass the second item of the previous result as `by_setup`.  It is None until a setup has
        ended.
        """
        if self.is_setup or not self.follows_setup:
            return set(changed), None
        if by_setup is None:
            return set(), sorted(changed)
        return set(changed).difference(by_setup), by_setup

    def plan_compression_cleanup(
        self, conversions: Iterable[tuple[str, str]]
    ) -> tuple[set[str], set[str]]:
        """Decide how to clean up after a try has compressed or decompressed uploaded files.

        `conversions` has (source, result) pairs such as ("a.gz", "a").  Return (results to delete,
        sources not to restore).

        Tools such as `gunzip` refuse to overwrite a result, so the retry must not find both files.
        The result is deleted unless it is an output, in which case the source stays missing.
        """
        to_remove = set()
        used_up = set()
        for source, result in conversions:
            if self._is_output(result):
                used_up.add(source)
            else:
                to_remove.add(result)
        return to_remove, used_up

    def _is_output(self, path: str) -> bool:
        """Return whether the job's `outputs` setting matches `path` or a folder above it."""
        return any(glob_covers(pattern, path) for pattern in self.outputs)


def possible_compression_results(
    missing: Iterable[str], sent: Container[str]
) -> list[tuple[str, str]]:
    """Pair each `missing` file with the names that `gzip`, `gunzip` and the like would give it.

    Only these names may be cleaned up before a retry, because any other new file may be a
    checkpoint.
    """
    pairs = []
    for path in missing:
        stem, suffix = os.path.splitext(path)
        if suffix in _PACKED:
            names = [stem]
        elif suffix == ".tgz":
            names = [f"{stem}.tar"]
        else:
            names = [path + packed for packed in _PACKED]
        pairs += [(path, name) for name in names if name not in sent]
    return pairs


def prepare_input_restore(folder: str, work: str, guard: InputRestoreRules) -> set[str]:
    """Return the uploaded input files that an earlier try of the job has changed or removed, and
    that must be uploaded again before the next try.

    Also delete the files that the try made by compressing or decompressing those inputs.
    """
    changed, missing = _changed_and_missing_inputs(folder, work, guard)
    record = os.path.join(folder, BY_SETUP)
    noted = json.loads(read_file(record) or "null")
    spoiled, by_setup = guard.separate_setup_changes(changed | missing, noted)
    if by_setup != noted:
        write_atomically(record, json.dumps(by_setup).encode())
    if spoiled:
        sent = {*delivered_paths(folder, CODE), *delivered_paths(folder, INPUTS)}
        possible = possible_compression_results(spoiled & missing, sent)
        to_remove, used_up = guard.plan_compression_cleanup(
            (source, result) for source, result in possible if os.path.isfile(f"{work}/{result}")
        )
        spoiled -= used_up
        for path in to_remove:
            os.unlink(f"{work}/{path}")
        # Empty the list of the files that the last restore uploaded.  Otherwise the next restore
        # would delete each listed file that it does not upload again.
        write_atomically(f"{folder}/{RESTORED}.list", b"")
    return spoiled


def _changed_and_missing_inputs(
    folder: str, work: str, guard: InputRestoreRules
) -> tuple[set[str], set[str]]:
    """Return the paths of the uploaded input files that have changed in the working folder `work`,
    and of those that are missing.  Only files that `guard` would restore count.
    """
    changed: set[str] = set()
    missing: set[str] = set()
    folders = {""}
    since = max(delivered_at(folder, INPUTS), delivered_at(folder, RESTORED))
    # Report no changes if the saved list of uploaded files is damaged, as after a full disk.
    with suppress(BadStream):
        entries = unpack_entries([read_file(f"{folder}/{INPUTS}.entries")])
        hard_links = Counter(entry.link for entry in entries if stat.S_ISREG(entry.mode))
        for entry in entries:
            if os.path.dirname(entry.path) not in folders:
                # A parent folder is missing from `folders` if it has become a symlink.  Skip its
                # files: the link might lead to the user's originals, which we must not touch.
                continue
            full = f"{work}/{entry.path}"
            if stat.S_ISDIR(entry.mode) and not os.path.islink(full):
                folders.add(entry.path)
            if not guard.is_restorable(entry.path):
                continue
            if not os.path.lexists(full):
                missing.add(entry.path)
            elif stat.S_ISREG(entry.mode):
                info = os.lstat(full)
                # Use size 0 for a hard link, as the list of uploaded files does.
                size = 0 if entry.link else info.st_size
                # A new or removed hard link explains a new ctime.
                has_same_links = info.st_nlink == 1 + hard_links[entry.link or entry.path]
                is_rewritten = has_same_links and info.st_ctime_ns > since
                if is_rewritten or (info.st_mode, size, info.st_mtime_ns) != entry[1:4]:
                    changed.add(entry.path)
    return changed, missing


def compress_json(value: object) -> str:
    """Encode a value as compressed JSON in Base64, so that many paths fit into one message."""
    return base64.b64encode(zlib.compress(json.dumps(value, default=sorted).encode())).decode()


def decompress_json(text: str) -> Any:  # noqa: ANN401 - JSON
    """Decode the result of `compress_json`.  Sets come back as lists."""
    return json.loads(zlib.decompress(base64.b64decode(text)))
