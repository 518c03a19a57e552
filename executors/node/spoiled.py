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
from contextlib import suppress

from cluster_reconciler.executors.node.globs import covers
from cluster_reconciler.executors.node.keeper.logs import write_atomically
from cluster_reconciler.executors.node.machine import read_file
from cluster_reconciler.executors.node.trees.delivery import CODE, INPUTS, brought
from cluster_reconciler.executors.node.trees.listing import BadStream, unpacked

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Collection, Container, Iterable, Sequence

RESTORED = "restored"
"""The kind of tree in which spoiled files are delivered again."""
BY_SETUP = "inputs.setup"
"""The record of the sent paths that `setup` has changed."""
_PACKED = ".gz", ".bz2", ".xz", ".zst", ".lz4", ".lzma", ".Z"


class FileGuard:
    """Says which of a job's sent files are restored before one start of its setup or command."""

    def __init__(
        self, tops: Iterable[str], outputs: Sequence[str], *, is_setup: bool, follows_setup: bool
    ) -> None:
        """Guard everything at or below the paths `tops` that no pattern of `outputs` covers."""
        self.tops = set(tops)
        self.outputs = outputs
        self.is_setup = is_setup
        self.follows_setup = follows_setup

    def guards(self, path: str) -> bool:
        """Return whether the sent `path` is restored if a try spoils it."""
        top = path
        while top and top not in self.tops:
            top = os.path.dirname(top)
        return bool(top) and not self._is_output(path)

    def blame(
        self, changed: Collection[str], by_setup: list[str] | None
    ) -> tuple[set[str], list[str] | None]:
        """Split the `changed` paths into those to restore, and those that the setup has changed.

        `by_setup` is the second result of the previous call.  It is None until a setup is over.
        """
        if self.is_setup or not self.follows_setup:
            return set(changed), None
        if by_setup is None:
            return set(), sorted(changed)
        return set(changed).difference(by_setup), by_setup

    def undo(self, conversions: Iterable[tuple[str, str]]) -> tuple[set[str], set[str]]:
        """Return which of these existing conversions to remove, and which files not to restore.

        The tools refuse to overwrite their result.  If that is an output it stays, so its source
        must not come back.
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
        return any(covers(pattern, path) for pattern in self.outputs)


def conversions_of(missing: Iterable[str], sent: Container[str]) -> list[tuple[str, str]]:
    """Pair the `missing` files with the names that tools such as `gunzip` may have given them.

    Any other new file may be a checkpoint.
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


def prepare_restore(folder: str, work: str, guard: FileGuard) -> set[str]:
    """Return the paths to deliver as `RESTORED` to the node in `folder`, and remove their
    conversions from its working folder, `work`.
    """
    changed, missing = _changes(folder, work, guard)
    record = os.path.join(folder, BY_SETUP)
    noted = json.loads(read_file(record) or "null")
    spoiled, by_setup = guard.blame(changed | missing, noted)
    if by_setup != noted:
        write_atomically(record, json.dumps(by_setup).encode())
    if spoiled:
        sent = {*brought(folder, CODE), *brought(folder, INPUTS)}
        possible = conversions_of(spoiled & missing, sent)
        to_remove, used_up = guard.undo(
            (source, result) for source, result in possible if os.path.isfile(f"{work}/{result}")
        )
        spoiled -= used_up
        for path in to_remove:
            os.unlink(f"{work}/{path}")
        # A delivery would otherwise remove the files that the previous one has restored.
        write_atomically(f"{folder}/{RESTORED}.list", b"")
    return spoiled


def _changes(folder: str, work: str, guard: FileGuard) -> tuple[set[str], set[str]]:
    """Return the guarded paths that have changed since they were sent, and those that are gone."""
    changed: set[str] = set()
    missing: set[str] = set()
    folders = {""}
    with suppress(BadStream):  # A full disk has left no record.
        for entry in unpacked([read_file(f"{folder}/{INPUTS}.entries")]):
            if os.path.dirname(entry.path) not in folders:
                continue  # Behind a link may be the user's originals.
            full = f"{work}/{entry.path}"
            if stat.S_ISDIR(entry.mode) and not os.path.islink(full):
                folders.add(entry.path)
            if not guard.guards(entry.path):
                continue
            if not os.path.lexists(full):
                missing.add(entry.path)
            elif stat.S_ISREG(entry.mode):
                info = os.lstat(full)
                size = 0 if entry.link else info.st_size  # A hard link is listed without its size.
                if (info.st_mode, size, info.st_mtime_ns) != entry[1:4]:
                    changed.add(entry.path)
    return changed, missing


def deflated(value: object) -> str:
    """Encode a value with sets of paths, so that those of a large shard fit into one message."""
    return base64.b64encode(zlib.compress(json.dumps(value, default=sorted).encode())).decode()


def inflated(text: str) -> Any:  # noqa: ANN401 - JSON
    """Decode the result of `deflated`.  Sets come back as lists."""
    return json.loads(zlib.decompress(base64.b64decode(text)))
