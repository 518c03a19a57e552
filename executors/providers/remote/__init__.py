"""Runs nodes on machines that can be logged in to: SSH hosts, and any kind of `Machines`.

    provider.py   the `Provider`, called by the executors' threads.  It is built on leases.py
                  (order, find, destroy), endpoints.py (reach a machine), commands.py (work on it)
    hosts.py      SSH hosts: host_list.py reads them, host_pool.py lists their places, and
                  placement.py hands those out
    orders.py     renting: turns.py says when, market.py which offer; rental.py is the record
    listing.py    one listing for all nodes; lookout.py draws the conclusions
    queued.py     what differs for a scheduler: queue_lookout.py says when queue_listing.py lists,
                  held_ends.py waits for causes, refusals.py for quotas; queue_news.py tells people
    endings.py    work that a wall time ends: wall_times.py plans stops, shared_disk.py reads files
    holds.py      jobs and pods that end by themselves while no reconciler is there
    addresses.py  the addresses of machines that boot; logins.py waits for their logins
    checked_machines.py  calls the plug-in, at the pace that pacing.py keeps
    timers.py     the deadlines at which machines destroy themselves
    node.py       one node: its start, its reports, its end
    archive.py    its code and inputs, on their way there
    download.py   its outputs, on their way back; rescue.py adds what a mistyped one would lose
    link.py       the one connection to a machine, made again when it breaks
    sweep.py      goes back to hosts on which nodes were given up
    channel.py    a program on a machine, and why there is none; ssh.py starts one with `ssh`
    command_dialer.py  starts one with the program of a `CommandAddress`; programs.py runs clients
    login_host.py  does both on a login host, through relay_connection.py

Nodes and links live on one thread, with asyncio.  On the machine `executors/node/agent.py` answers.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

__all__ = ["MachinesProvider", "SshProvider"]

if TYPE_CHECKING:
    from cluster_reconciler.executors.providers.remote.hosts import SshProvider
    from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
else:  # A type checker must not see this `__getattr__`: it would accept any name.
    __getattr__, __dir__ = lazy_names(
        __name__,
        {f"{__name__}.hosts": ("SshProvider",), f"{__name__}.provider": ("MachinesProvider",)},
    )
