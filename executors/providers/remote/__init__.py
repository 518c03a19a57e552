"""Runs nodes on machines that can be logged in to: SSH hosts, and any kind of `Machines`.

A provider joins the runner of `agent/` and one `MachineSource`; see `provider.py`.
Nodes and links live on one thread, with asyncio.  On the machine, `executors/node/agent` answers.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:  # Released versions offer both providers here.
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
