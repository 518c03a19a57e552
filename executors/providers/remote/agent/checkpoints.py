"""Copies a running command's checkpoints.  `node/agent/send_checkpoints.py` is the other end.

A copy is named TIME-MARK, where MARK is a fingerprint of the checkpoint files.  A later reconciler
can therefore tell from the stored name whether the machine has newer checkpoints.
"""

import itertools
import os
import time
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from cluster_reconciler.executors.checkpoints import CopyOrder, new_checkpoint_folder_name
from cluster_reconciler.executors.node.agent.send_checkpoints import WHOLE
from cluster_reconciler.executors.node.checkpoints import QUIET_S
from cluster_reconciler.executors.node.trees.stream import SectionReader
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.base_folder import BaseFolder
from cluster_reconciler.executors.providers.common.outputs import Transfer
from cluster_reconciler.executors.providers.common.staging import remove_tree
from cluster_reconciler.executors.providers.remote.agent.bulk import open_bulk_connection
from cluster_reconciler.executors.providers.remote.agent.download import (
    DownloadHeader,
    receive_tree,
)
from cluster_reconciler.executors.providers.remote.agent.link import Unreachable
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode
from cluster_reconciler.executors.providers.remote.transport.channel import Fault
from cluster_reconciler.messages import Fetched, Saved


class _CheckpointHeader(Struct, frozen=True):
    """The fingerprint (`mark`) of a node's checkpoint files, and their age in seconds."""

    mark: Annotated[str, Meta(pattern=r"\A[0-9a-f]{12}\Z")]
    ago: Annotated[float, Meta(ge=0, le=1e10)]


def has_new_checkpoints(links: LinkPool, node: RemoteNode, order: CopyOrder) -> bool:
    """Ask the node's machine whether its checkpoint files have changed since they were last
    downloaded.  Return False if it has none or is unreachable.
    """
    asking = node.link.ask("checkpoints", name=node.name, paths=order.paths, life=order.life)
    try:
        return links.run(asking)["mark"] not in {"", order.last.rpartition("-")[2]}
    except Unreachable:
        return False


def _reporting_progress(chunks: Iterator[bytes], order: CopyOrder) -> Iterator[bytes]:
    for chunk in chunks:
        order.progressed()
        yield chunk


def download_checkpoints(node: RemoteNode, order: CopyOrder, quiet: float = QUIET_S) -> Saved:
    """Download the node's current checkpoints into a new folder.

    If the connection breaks, the next copy reuses what has already arrived.
    """
    base = node.copied if node.copied and node.copied.folder == order.last else None
    base = base or (BaseFolder(order.last, links=True) if order.last else None)
    transfer = Transfer(os.path.join(order.home, "next"), base)
    written = 0.0
    transfer.cancelled = order.cancelled
    request = {"t": "send_checkpoints", "name": node.name, "life": order.life, "paths": order.paths}
    request |= {"patience": order.patience, "quiet": quiet, "compares": base is not None}

    def download(transfer: Transfer) -> Sequence[str]:
        """Receive the node's checkpoint files, and raise ProviderError unless all have arrived."""
        nonlocal written
        with open_bulk_connection(node.link, request, order.cancelled) as bulk:
            reader = SectionReader(_reporting_progress(bulk.read_chunks(), order))
            header = msgspec.json.decode(
                b"".join(itertools.islice(reader.read_section(), 2)), type=_CheckpointHeader
            )
            written = time.time() - header.ago
            receive_tree(node.link, bulk, reader, transfer, DownloadHeader())
            for path, error in transfer.failed.items():
                raise ProviderError(f"the checkpoint file {path[:200]!r} cannot be read: {error}")
            if [*itertools.islice(reader.read_section(), 2)] != [WHOLE]:
                raise ProviderError(
                    "checkpoint download discarded: the node's machine did not confirm that it "
                    "was complete"
                )
        transfer.folder = f"{order.home}/{new_checkpoint_folder_name(header.mark)}"
        return ()

    try:
        fetched = transfer.run(download)
        if not isinstance(fetched, Fetched) or not fetched.files:
            remove_tree(transfer.folder)
            raise ProviderError(
                f"{node.link.name}: no new checkpoint was saved, because the machine sent no files"
            )
    except (Fault, OSError, msgspec.MsgspecError) as error:
        raise ProviderError(f"{node.link.name}: {error}") from error
    # Do not delete other copies of the checkpoint if this download was cancelled: the command may
    # have restarted, and a newer copy may have been saved by now.
    if not order.cancelled.is_set():
        order.prune(transfer.folder)
    node.copied = transfer.as_base(links=True)
    return Saved(order.life, transfer.folder, timedelta(seconds=max(0.0, time.time() - written)))
