"""Uploads a file tree to the controller.  The installer uses this, so it imports only `node`."""

import os
from collections.abc import Callable, Iterable

from cluster_reconciler.executors.node.trees.cache import UploadCache, lock_cache
from cluster_reconciler.executors.node.trees.delivery import CODE, deliver, unchanged_files
from cluster_reconciler.executors.node.trees.listing import Tree, pack_entries, unpack_entries
from cluster_reconciler.executors.node.trees.stream import (
    END,
    SectionReader,
    TransferProgress,
    decode_wanted_files,
    encode_content,
    encode_section,
)

Write = Callable[[bytes], object]


def send_tree(tree: Tree, reader: SectionReader, write: Write) -> str:
    """Upload the files of `tree` that the controller lacks, and return the controller's error
    message, or an empty string on success.

    Raises BadStream and OSError.
    """
    write_blocks(encode_section(pack_entries(tree.entries)), write)
    if error := _read_text_section(reader):
        return error
    wanted = decode_wanted_files(reader.read_section(), tree.entries)
    write_blocks(encode_content(tree, wanted, TransferProgress()), write)
    return _read_text_section(reader)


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
    entries = unpack_entries(reader.read_section())
    error = ""
    files = f"{records}/cache"
    blocks: Iterable[bytes] = ()
    try:
        with lock_cache(files):
            present = unchanged_files(records, work, CODE)
            arrived = UploadCache(files, entries, present, is_shared=False)
            receiver = arrived.evict_and_open_receiver(TransferProgress())
            write_blocks([END, *receiver.request()], write)
            receiver.receive(blocks := reader.read_section())
            for index, why in receiver.failed.items():
                raise OSError(f"{entries[index].path} could not be read: {why}")
            before(arrived.tree)
            deliver(arrived.tree, records, work, "whole", make=arrived.place_file)
            after(arrived.tree)
    except OSError as failure:
        error = failure.strerror or str(failure)
        # Drain the upload, because the sender reads the error only after it has sent everything.
        for _ in blocks:
            pass
    write_blocks(encode_section([os.fsencode(error)]), write)


def write_blocks(blocks: Iterable[bytes], write: Write) -> None:
    """Pass each block to `write`."""
    for block in blocks:
        write(block)


def _read_text_section(reader: SectionReader) -> str:
    """Read the next section of a file transfer's stream, and decode it as a string."""
    return os.fsdecode(b"".join(reader.read_section()))
