"""Asks a machine whether a node's inputs can be renewed.  See `node/trees/renewal.py`."""

import base64
import zlib

from cluster_reconciler.executors.node.spoiled import decompress_json
from cluster_reconciler.executors.node.trees.listing import pack_entries
from cluster_reconciler.executors.provider import CONFLICTS_TIMEOUT_S, ProviderError
from cluster_reconciler.executors.providers.common.renewing import RenewedFiles
from cluster_reconciler.executors.providers.remote.agent.link import LINE_BYTES_MAX
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.executors.providers.remote.agent.node import RemoteNode

LISTING_BYTES_MAX = LINE_BYTES_MAX // 4
"""The largest listing to send, about 100,000 files, because it holds up the machine's heartbeats.
"""


def ask_for_input_conflicts(links: LinkPool, node: RemoteNode, files: RenewedFiles) -> list[str]:
    """Return the node's own files that `files` would replace or remove.  Raises ProviderError."""
    try:
        listing = base64.b64encode(zlib.compress(b"".join(pack_entries(files.tree.entries))))
    except OSError as error:
        raise ProviderError(f"the inputs cannot be listed: {error}") from error
    if len(listing) > LISTING_BYTES_MAX:
        raise ProviderError("the inputs have too many files to check them before the restart")
    question = {"name": node.name, "scope": files.scope, "entries": listing.decode()}
    answer = links.run(
        node.link.ask_agent_within(CONFLICTS_TIMEOUT_S, "input_conflicts", **question)
    )
    return list(decompress_json(answer["paths"]))
