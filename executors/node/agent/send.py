"""Sends a node's outputs.  `remote/agent/download.py` is the other end.

The sections of `trees/stream.py` have more around their list:

    a line of JSON about the outputs   ->
    the list                           ->
    the files that are `_recent`       ->
                                       <-   some files, if the request has `compares`
    a `Digest` of each of these        ->
"""

from __future__ import annotations

import os
import struct
import time

from cluster_reconciler.executors.node.files import NAMED_MAX, outputs_to_fetch
from cluster_reconciler.executors.node.keeper.logs import encoded
from cluster_reconciler.executors.node.trees.listing import content_of, packed
from cluster_reconciler.executors.node.trees.stream import (
    END,
    Progress,
    Reader,
    content,
    plain,
    section,
    wanted_in,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Iterable, Iterator

    from cluster_reconciler.executors.node.agent.bulk import Peer
    from cluster_reconciler.executors.node.trees.listing import Entry, Source, Tree

COARSE_NS = 2 * 10**9
"""A disk may give one time to all changes within this period."""


class Digest:
    """Of the pieces that `content_of` gives.  Equal files with other holes may differ in it."""

    def __init__(self) -> None:
        from hashlib import sha256  # noqa: PLC0415 - each agent would load it

        self._hash = sha256()
        self.value = self._hash.digest

    def add(self, offset: int, piece: bytes) -> None:
        """In the order of the file."""
        self._hash.update(struct.pack("!QI", offset, len(piece)))
        self._hash.update(piece)


def naming(indexes: Iterable[int]) -> Iterator[bytes]:
    """A section that names files of the list, for `wanted_in`."""
    return section(struct.pack("!IQ", index, 0) for index in indexes)


def send_outputs(folder: str, work: str, request: dict[str, Any], peer: Peer) -> None:
    """Raises OSError and BadStream."""

    def write(blocks: Iterable[bytes]) -> None:
        for block in blocks:
            peer.write(block)

    began_ns, reader = int(time.time() * 1e9), Reader(peer.pieces())
    outputs = outputs_to_fetch(folder, work, request["paths"])
    about = {
        "missing": [n for n, path in enumerate(request["paths"]) if path in outputs.missing],
        "unreadable": _some(outputs.unreadable),
        "large_links": _some(outputs.large_links),
    }
    write(section([encoded(about)]))
    write(section(packed(outputs.entries)))
    write(naming(_recent(outputs.tree(as_it_is=False), began_ns)))
    tree = outputs.tree(as_it_is=request["as_it_is"])
    if request["compares"]:
        asked = (tree.entries[index] for index in wanted_in(reader.section(), tree.entries))
        write(plain(_digest_of(entry, tree.sources[entry.key])) for entry in asked)
        peer.write(END)
    write(content(tree, wanted_in(reader.section(), tree.entries), Progress()))


def _recent(tree: Tree, listed_ns: int) -> Iterator[int]:
    """These may change once more and keep their keys."""
    for index, entry in enumerate(tree.entries):
        if entry.size and tree.sources[entry.key].version[-1] > listed_ns - COARSE_NS:
            yield index


def _digest_of(entry: Entry, source: Source) -> bytes:
    digest = Digest()
    try:
        for offset, piece in content_of(entry, source):
            digest.add(offset, piece)
    except OSError:  # It is asked for next, and the error is told then.
        return b"?"
    return digest.value()


def _some(by_path: dict[str, Any]) -> dict[str, Any]:
    some = list(by_path.items())[: NAMED_MAX + 1]
    return {os.fsencode(path).decode("utf-8", "replace"): fact for path, fact in some}
