"""Uploads a file tree to the controller.  The installer uses this, so it imports only `node`."""

import os
from collections.abc import Callable, Iterable

from cluster_reconciler.executors.node.trees.cache import Cache, locked
from cluster_reconciler.executors.node.trees.delivery import CODE, deliver, unchanged_files
from cluster_reconciler.executors.node.trees.listing import Tree, packed, unpacked
from cluster_reconciler.executors.node.trees.stream import (
    END,
    SectionReader,
    TransferProgress,
    content,
    section,
    wanted_in,
)

Write = Callable[[bytes], object]


def send_tree(tree: Tree, reader: SectionReader, write: Write) -> str:
    """Upload the files of `tree` that the controller lacks, and return the controller's error
    message, or an empty string on success.

    Raises BadStream and OSError.
    """
    write_blocks(section(packed(tree.entries)), write)
    if error := _text_in(reader):
        return error
    wanted = wanted_in(reader.section(), tree.entries)
    write_blocks(content(tree, wanted, TransferProgress()), write)
    return _text_in(reader)


def receive_tree(
    records: str,
    work: str,
    reader: SectionReader,
    write: Write,
    *,
    before: Callable[[Tree], object] = bool,
    after: Callable[[Tree], object] = bool,
) -> None:
    """Receive uploaded files from `reader`, and then update the folder `work` to match them.

    `records` is a folder in which files are staged and earlier uploads are listed.  Use a separate
    one for each uploaded tree.

    `before(tree)` and `after(tree)` are called around the update of `work`.  An OSError, including
    one from these callbacks, is not raised but sent to the uploader through `write`.  Malformed
    input raises BadStream.
    """
    entries = unpacked(reader.section())
    error = ""
    files = f"{records}/cache"
    blocks: Iterable[bytes] = ()
    try:
        with locked(files):
            present = unchanged_files(records, work, CODE)
            arrived = Cache(files, entries, present, is_shared=False)
            receiver = arrived.receiver(TransferProgress())
            write_blocks([END, *receiver.request()], write)
            receiver.receive(blocks := reader.section())
            for index, why in receiver.failed.items():
                raise OSError(f"{entries[index].path} could not be read: {why}")
            before(arrived.tree)
            deliver(arrived.tree, records, work, "whole", make=arrived.make)
            after(arrived.tree)
    except OSError as failure:
        error = failure.strerror or str(failure)
        for _ in blocks:  # The sender reads only when it has written all.
            pass
    write_blocks(section([os.fsencode(error)]), write)


def write_blocks(blocks: Iterable[bytes], write: Write) -> None:
    """Pass each block to `write`."""
    for block in blocks:
        write(block)


def _text_in(reader: SectionReader) -> str:
    return os.fsdecode(b"".join(reader.section()))
