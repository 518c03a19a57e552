"""Coordinates the members of a gang that were started while their shared Slurm job was queued.

The job may run while no reconciler is connected.  The job therefore tells the members their hosts,
and they coordinate through these files on the shared disk:

    FOLDER/at-start.N       this member is set up, and would begin the command of life N
    FOLDER/all-at-start.N   a reconciler has seen all members set up; needs no shared disk
    FOLDER/gang-has-failed  the job's script has seen a member end without success

Folders are listed, because NFS remembers for a minute that a name does not exist.
"""

from __future__ import annotations

import os
from contextlib import suppress

from cluster_reconciler.executors.node.keeper.logs import try_write_atomically

TYPE_CHECKING = False
if TYPE_CHECKING:
    from cluster_reconciler.executors.node.protocol import Spec

FOLDERS, HOSTS = "CLUSTER_RECONCILER_GANG_FOLDERS", "CLUSTER_RECONCILER_GANG_HOSTS"
"""The environment variables in which a multi-node Slurm job lists the directories and the host
names of its nodes, in rank order.
"""
AT_START, ALL_AT_START, HAS_FAILED = "at-start", "all-at-start", "gang-has-failed"
POLL_S = 1.0
_ADDRESS, _PEERS = "CLUSTER_RECONCILER_ADDRESS", "CLUSTER_RECONCILER_PEERS"


def set_gang_address_variables(spec: Spec) -> None:
    """Fill in the environment variables, such as MASTER_ADDR, through which the nodes of a
    distributed job find each other.  This modifies `spec`.

    The reconciler leaves those variables empty, because Slurm picks the hosts only when the job
    starts.
    """
    env = spec["env"]
    folders, hosts = env.pop(FOLDERS, "").split(), env.pop(HOSTS, "").split()
    # Do nothing unless the node is still in a gang: the user may have removed `together` since the
    # Slurm job was submitted.
    if not ("life" in spec and spec["life"]["in_gang"]):
        return
    if (own_folder := os.path.basename(spec["folder"])) in folders:
        spec["gang"], env[_ADDRESS] = folders, hosts[folders.index(own_folder)]
    elif env.get(_PEERS) == "":
        # The gang has only this member.
        hosts = [env[_ADDRESS]]
    else:
        return
    known = {"MASTER_ADDR": hosts[0], "PET_MASTER_ADDR": hosts[0], _PEERS: ",".join(hosts)}
    env.update({name: text for name, text in known.items() if "" in env.get(name, "").split(",")})


class GangCoordinator:
    """Coordinates nodes that must start and fail together, through files on a shared disk.  Each
    node uses it to wait for the others, and to notice if one has failed.
    """

    def __init__(self, folder: str, names: list[str], life: int) -> None:
        self.has_failed = self._has_announced = False
        self._folder, self._life, self._check_at = folder, life, 0.0
        self._late = [os.path.join(os.path.dirname(folder), name) for name in names]

    def tick(self, now: float) -> float:
        """Check periodically whether another of the nodes that run together has failed.  Return the
        seconds until the next check.
        """
        if now >= self._check_at:
            self.has_failed, self._check_at = (
                _folder_contains(self._folder, HAS_FAILED),
                now + POLL_S,
            )
        return self._check_at - now

    def may_start(self) -> bool:
        """Return whether the command may start, which is once all nodes that must start together
        have finished their setup.

        Calling this also tells the other nodes that this node's setup is done.
        """
        mark = f"{AT_START}.{self._life}"
        self._has_announced = self._has_announced or try_write_atomically(
            os.path.join(self._folder, mark), b""
        )
        while self._late and _folder_contains(self._late[-1], mark):
            self._late.pop()
        return not self._late or _folder_contains(self._folder, f"{ALL_AT_START}.{self._life}")


def _folder_contains(folder: str, name: str) -> bool:
    with suppress(OSError):
        return name in os.listdir(folder)
    return False
