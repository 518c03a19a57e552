"""Tracks which nodes have joined the cluster, and which are lost.

Read `listener.py` first.  It applies the rules of `members.py` to the nodes' heartbeats.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:
    from cluster_reconciler.actors.swarm.address import SwarmListenError as SwarmListenError
    from cluster_reconciler.actors.swarm.listener import SwarmListener as SwarmListener
    from cluster_reconciler.actors.swarm.listener import SwarmSource as SwarmSource
    from cluster_reconciler.actors.swarm.listener import token_of as token_of
else:  # Hidden from type checkers: with a `__getattr__`, they would accept any name.
    __getattr__, __dir__, __all__ = lazy_names(
        __name__,
        {f"{__name__}.listener": ("SwarmListenError", "SwarmListener", "SwarmSource", "token_of")},
    )
