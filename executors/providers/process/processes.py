"""Finds and kills the processes of a lease, by reading /proc.

A process is identified by boot, pid and start time, because pids are used again.  A zombie counts
as ended.
"""

import hashlib
import os
import re
import signal
import time
from collections.abc import Collection
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors.node.machine import (
    boot_id,
    child_pids,
    descendants,
    hardware_address,
    pids_by_marked_folder,
    proc_stat_fields,
    read_proc,
    read_text,
    send_signal,
)

KILL_SECONDS = 3.0
PROCESSES_FILE = "processes.json"
PROCESS_ROLES = ("keeper", "command", "shim", "agent")
"""The roles of a node's processes, as keys of `processes.json`.

"shim" is the node's topmost process.  "agent" is an alias of "keeper", which the benchmark reads
from a node's details in every release that it compares.
"""
_NETWORK_FILE_SYSTEMS = ("nfs", "cifs", "smb", "lustre", "gpfs", "beegfs", "ceph", "wekafs", "afs")


class ProcessIdentity(Struct, frozen=True, gc=False):
    """Identifies one process uniquely, even if its pid is reused later."""

    boot_id: str
    pid: int
    started: int
    """The start time of the process, in clock ticks since boot."""


def machine_name() -> str:
    """Return a name for this machine that survives a reboot: its host name and hashed machine id.

    Both are needed, because clones of one image may share either.  The id itself is confidential.
    """
    digest = hashlib.sha256(f"cluster-reconciler {read_text('/etc/machine-id')}".encode())
    return f"{os.uname().nodename} ({digest.hexdigest()[:8]})"


class HardwareIdentity(Struct, frozen=True):
    """Details, such as the MAC address, that identify this computer when its host name does not:
    after a rename, or among clones with the same name.
    """

    address: str = ""
    """The machine's MAC address, or "" if that does not identify it."""
    shares_folder: bool = False
    """Whether the machine's state directory is on a network file system."""


def read_hardware_identity(state_dir: Path) -> HardwareIdentity:
    """Return this machine's MAC address, and whether `state_dir` is on a network file system."""
    mounts = (line.split() for line in read_text("/proc/mounts").splitlines())
    folder = Path(os.path.realpath(state_dir))
    kinds = {mount[1]: mount[2] for mount in mounts if folder.is_relative_to(mount[1])}
    kind = kinds[max(kinds, key=len)] if kinds else ""
    return HardwareIdentity(hardware_address(), kind.startswith(_NETWORK_FILE_SYSTEMS))


def is_this_machine(name: str, recorded: HardwareIdentity) -> bool:
    """Return whether a saved machine name and MAC address (in `recorded`) belong to this computer.

    A matching name is normally enough, because a laptop's MAC address changes with its network.  If
    they were saved on a network disk, the address must match too, because a clone could have the
    same name.
    """
    own_name, address = machine_name(), hardware_address()
    if name and address and recorded.address == address:
        return any(map(str.__eq__, name.rsplit(" ", 1), own_name.rsplit(" ", 1), strict=False))
    return name in {"", own_name} and not (recorded.shares_folder and recorded.address and address)


def read_process_identity(pid: int) -> ProcessIdentity | None:
    """Return the boot id, pid and start time that identify a process even if its pid is reused.

    Return None if the process has exited or is a zombie.
    """
    fields = proc_stat_fields(pid)
    if not fields or fields[0] in b"ZX":
        return None
    return ProcessIdentity(boot_id(), pid, int(fields[19]))


def processes_by_role(
    first: int, pids: dict[str, int], *, has_namespace: bool
) -> dict[str, tuple[int, int]]:
    """Identify a node's main processes.  The result maps each role, such as "command", to a pid and
    a start time.

    `pids` has the pids by role, as the node reported them.  With `has_namespace` they are local to
    the node's PID namespace, and are translated to ours.  That is done by searching the process
    tree from `first`, the process that the provider launched.
    """
    if has_namespace:
        # Find the keeper, which has pid 1 inside the namespace.  It is either `first` itself, or
        # the child of `first` if that is the `unshare` wrapper.
        keepers = [first] if _pid_in_namespace(first) == 1 else child_pids(first)
        outer = {_pid_in_namespace(pid): pid for keeper in keepers for pid in child_pids(keeper)}
        outer[1] = keepers[0] if keepers else 0
        pids = {part: outer.get(pid, 0) for part, pid in pids.items()}
    named = {**pids, "shim": pids["keeper"] if has_namespace else first, "agent": pids["keeper"]}
    started = {
        pid: int(fields[19]) for pid in {*named.values()} if (fields := proc_stat_fields(pid))
    }
    return {part: (pid, started[pid]) for part, pid in named.items() if pid in started}


def _pid_in_namespace(pid: int) -> int | None:
    """Return the pid that a process has inside its own PID namespace, or None if unknown."""
    match = re.search(rb"^NSpid:.*\s(\d+)$", read_proc(pid, "status"), re.MULTILINE)
    return int(match[1]) if match else None


def pids_of_node(directory: str) -> list[int]:
    """Return the pids of all processes whose environment marks them as belonging to the node in
    `directory`.
    """
    return pids_by_marked_folder({directory}).get(directory, [])


def kill_processes_of_nodes(directories: Collection[str], seconds: float) -> frozenset[str]:
    """Kill all processes of the nodes in `directories`.  Return the directories whose nodes still
    have processes after `seconds`.

    A node's processes are recognized by an environment variable, and their descendants are killed
    too.  The environment looks empty for a moment during exec, so success takes two empty scans in
    a row.
    """
    deadline = time.monotonic() + seconds
    quiet = 0
    while True:
        survivors = pids_by_marked_folder(directories)
        quiet = 0 if survivors else quiet + 1
        if quiet == 2 or time.monotonic() >= deadline:
            return frozenset(survivors)
        # Collect all descendants before killing any process.  A killed process's children get a new
        # parent, and could then no longer be found.
        victims = {pid for pids in survivors.values() for pid in pids}
        victims.update(below for pid in tuple(victims) for below in descendants(pid))
        for pid in victims:
            send_signal(pid, signal.SIGKILL)
        time.sleep(0.005)


def kill_processes_of_node(directory: str, seconds: float) -> bool:
    """Kill all processes of the node in `directory`, and return whether they were gone within
    `seconds`.
    """
    return not kill_processes_of_nodes((directory,), seconds)
