"""Sends a node's outputs.  `remote/agent/download.py` is the other end.

The protocol extends that of `trees/stream.py` with sections before and after the file list:

    a line of JSON about the outputs   ->
    the list                           ->
    the recently modified files        ->
                                       <-   some files, if the request has `compares`
    a `Digest` of each of these        ->
"""

from __future__ import annotations

import base64
import json
import os
import time
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.node.agent.bulk import run_transfer_and_exit
from cluster_reconciler.executors.node.checkpoints import completeness_report
from cluster_reconciler.executors.node.directories import START_FILE
from cluster_reconciler.executors.node.files import NAMED_MAX, outputs_to_fetch
from cluster_reconciler.executors.node.keeper.logs import encode_json_line
from cluster_reconciler.executors.node.machine import read_json_object
from cluster_reconciler.executors.node.trees.listing import TooLarge, pack_entries
from cluster_reconciler.executors.node.trees.stream import (
    SectionReader,
    TransferProgress,
    decode_wanted_files,
    encode_content,
    encode_digests,
    encode_indexes,
    encode_section,
)
from cluster_reconciler.executors.node.written import ExpectedOutputs, OutputBaseline

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, Iterable, Iterator, NoReturn

    from cluster_reconciler.executors.node.agent.bulk import BulkPeer
    from cluster_reconciler.executors.node.files import Outputs
    from cluster_reconciler.executors.node.trees.listing import Entry, Tree

TIMESTAMP_RESOLUTION_NS = 2 * 10**9
"""The coarsest resolution of file timestamps.  Changes this close may get the same timestamp."""
SMALL_BYTES_MAX, SMALL_PATHS_MAX = 128 * 1024, 200
"""The maximum size and file count of outputs that are sent without opening a separate connection.
At 1 Mbit/s, they block the main connection for less than two seconds.
"""


def main() -> NoReturn:
    """Serve one download as a program of its own, which is smaller than the agent."""
    with open(0, "rb", closefd=False) as lines:
        request = json.loads(lines.readline())
    os.set_blocking(0, False)
    os.set_blocking(1, False)
    serve_download(request)


def serve_download(request: dict[str, Any]) -> NoReturn:
    """Send the requested outputs over non-blocking standard input and output, then exit."""
    folder = os.path.join(request["root"], request["name"])
    run_transfer_and_exit(request, partial(send_outputs, folder, f"{folder}/work", request))


def send_outputs(folder: str, work: str, request: dict[str, Any], peer: BulkPeer) -> None:
    """List the requested outputs and send them to `peer`.  Raises OSError and BadStream."""
    listed_at, outputs = time.time(), outputs_to_fetch(folder, work, request["paths"])
    about, tree = (
        _outputs_metadata(folder, work, request, outputs),
        outputs.tree(as_it_is=request["as_it_is"]),
    )
    send_tree(peer, request, about, outputs, listed_at, tree)


def pack_outputs_if_small(folder: str, work: str, request: dict[str, Any]) -> dict[str, str]:
    """Pack the node's output files into a single reply, if they are small enough.

    Return {"stream": ...} with the data in base64, in the format of `send_outputs`.  Return {} if
    the files are too large or too many.  Raises OSError.
    """
    listed_at, paths = time.time(), iter(range(SMALL_PATHS_MAX))

    def enforce_path_limit(_path: str) -> None:
        # Abort the listing once there are too many files for one reply.  The reconciler then starts
        # a normal download, which makes its own listing.
        if next(paths, None) is None:
            raise TooLarge

    try:
        outputs = outputs_to_fetch(folder, work, request["paths"], enforce_path_limit)
    except TooLarge:
        return {}
    if (
        sum(entry.size + len(entry.path + entry.link) for entry in outputs.entries)
        > SMALL_BYTES_MAX
    ):
        return {}
    tree = outputs.tree(as_it_is=request["as_it_is"])
    head = _header_sections(_outputs_metadata(folder, work, request, outputs), outputs, listed_at)
    stream = b"".join(
        [*head, *encode_content(tree, select_all_files(tree.entries), TransferProgress())]
    )
    return {"stream": base64.b64encode(stream).decode()}


def select_all_files(entries: Iterable[Entry]) -> dict[int, int]:
    """Select all non-empty files in `entries` to be sent in full.

    The result has the form {index in `entries`: offset to start from}, with every offset 0.
    """
    return {index: 0 for index, entry in enumerate(entries) if entry.size}


def _outputs_metadata(
    folder: str, work: str, request: dict[str, Any], outputs: Outputs
) -> dict[str, Any]:
    """Return the report sent with a job's outputs, such as which are missing or unreadable."""
    left = (path for path in outputs.missing if path not in request["paths"])
    about: dict[str, Any] = {
        "missing": [n for n, path in enumerate(request["paths"]) if path in outputs.missing],
        "left": [*_first_paths_for_report(dict.fromkeys(left))],
        "unreadable": _first_paths_for_report(outputs.unreadable),
        "large_links": _first_paths_for_report(outputs.large_links),
        "unchanged": [*_first_paths_for_report(dict.fromkeys(outputs.unchanged))],
        "absent_at_start": [*_first_paths_for_report(dict.fromkeys(outputs.absent_at_start))],
        "is_cut": True,
        "may_be_whole": True,
    }
    if "expected" in request:
        unwritten = OutputBaseline(folder, work).unwritten_outputs(
            ExpectedOutputs(*request["expected"]), outputs.missing
        )
        about["unwritten"] = [n for n, path in enumerate(request["paths"]) if path in unwritten]
    # Check for half-written checkpoints, but fetch the outputs even if that check fails.
    with suppress(OSError):
        about.update(
            completeness_report(
                folder, work, read_json_object(folder, START_FILE).get("stop_time", 0)
            )
        )
    return about


def _header_sections(about: dict[str, Any], outputs: Outputs, listed_at: float) -> Iterator[bytes]:
    """Yield what precedes the files in a download: metadata, the file list and recent changes."""
    yield from encode_section([encode_json_line(about)])
    yield from encode_section(pack_entries(outputs.entries))
    yield from encode_indexes(
        _recently_modified_file_indexes(outputs.tree(as_it_is=False), int(listed_at * 1e9))
    )


def send_tree(
    peer: BulkPeer,
    request: dict[str, Any],
    about: dict[str, Any],
    outputs: Outputs,
    listed_at: float,
    tree: Tree,
    *,
    prepare: Callable[[Iterable[int]], object] = list,
    go_on: Callable[[], object] = list,
) -> None:
    """Serve a download: send `peer` the file list `outputs`, and then the contents of the files
    that it asks for.

    Args:
        about: extra fields to send along with the list.
        listed_at: the time at which the list was made.
        tree: says from where on disk each file is read.
        prepare: called with the indexes of the requested files, before they are sent.
        go_on: called before each block is sent.  It may raise to cancel the download.
    """

    def write(blocks: Iterable[bytes]) -> None:
        """Send the blocks to `peer`, checking before each that the download may continue."""
        for block in blocks:
            go_on()
            peer.write(block)

    reader = SectionReader(peer.read_pieces())
    write(_header_sections(about, outputs, listed_at))
    if request["compares"]:
        write(encode_digests(tree, decode_wanted_files(reader.read_section(), tree.entries)))
    wanted = decode_wanted_files(reader.read_section(), tree.entries)
    prepare(wanted)
    write(encode_content(tree, wanted, TransferProgress()))


def _recently_modified_file_indexes(tree: Tree, listed_ns: int) -> Iterator[int]:
    """Yield the index of each file in `tree` that was modified shortly before `listed_ns`, the time
    at which the files were listed.

    File timestamps are coarse, so such a file could be written again without its timestamp
    changing.
    """
    for index, entry in enumerate(tree.entries):
        if entry.size and tree.sources[entry.key].version[-1] > listed_ns - TIMESTAMP_RESOLUTION_NS:
            yield index


def _first_paths_for_report(by_path: dict[str, Any]) -> dict[str, Any]:
    """Return the first few entries of `by_path`, with their paths converted to valid Unicode."""
    first_items = list(by_path.items())[: NAMED_MAX + 1]
    return {os.fsencode(path).decode("utf-8", "replace"): fact for path, fact in first_items}
