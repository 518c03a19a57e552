"""Runs nodes on machines that can be logged in to: SSH hosts, and any kind of `Machines`.

Read `provider.py` first: a provider combines the `Runner` of `agent/` with one `MachineSource`.
Nodes and their connections (links) live on one asyncio thread.  The other end of each connection is
`executors/node/agent`.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

# Both providers stay importable from here, because released versions exported them here.
if TYPE_CHECKING:
    from cluster_reconciler.executors.providers.remote.provider import (
        MachinesProvider as MachinesProvider,
    )
    from cluster_reconciler.executors.providers.ssh.provider import SshProvider as SshProvider
else:  # A type checker must not see this `__getattr__`: it would accept any name.
    __getattr__, __dir__, __all__ = lazy_names(
        __name__,
        {
            f"{__name__}.provider": ("MachinesProvider",),
            "cluster_reconciler.executors.providers.ssh.provider": ("SshProvider",),
        },
    )
