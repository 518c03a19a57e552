"""Measures the CPU, memory and GPU usage of nodes.  Keepers are not involved, so this also works
for nodes that an older release started.
"""

from __future__ import annotations

import os
import re
import signal
import time
from contextlib import suppress
from functools import partial

from cluster_reconciler.executors.node.gpus.ledger import VISIBLE, assigned_gpu_uuids
from cluster_reconciler.executors.node.gpus.nvidia_smi import read_gpu_usage, run_nvidia_smi_locally
from cluster_reconciler.executors.node.machine import LEASE_VARIABLE, read_proc
from cluster_reconciler.executors.node.named_tuple import NamedTuple

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Dict, Iterable, Mapping

    Message = Dict[str, Any]

WALKED_BYTES_MAX = 2 * 1024**3
"""How much of a node's memory is examined for shared pages.  The kernel has to walk through every
page, which is slow.
"""
SMALL_BYTES = 16 * 1024**2
"""The memory size below which a node's usage is summed without correcting for shared pages.
Correcting it for hundreds of small shells would double the time of a measurement.
"""
_PSS = rb"(?m)^Pss:\s+(\d+) kB"
_DRIVERS = "/dev/nvidiactl", "/dev/kfd"


class _ProcessUsage(NamedTuple):
    """One process's CPU time, memory and parent, as read from /proc."""

    parent: int
    ticks: int
    ticks_of_ended: int
    """The CPU ticks of the children that the process has reaped, and of their descendants."""
    resident: int
    started: int
    """The start time of the process, in clock ticks since boot."""
    is_running: bool
    loses_children: bool
    """Whether the process ignores SIGCHLD, so that the CPU time of its exited children is lost."""


def measure_node_usage(
    keepers: Mapping[str, int | None], gpu_seconds: float, *, is_alone: bool
) -> Message:
    """Measure the CPU, memory and GPU usage of nodes on this host.

    Args:
        keepers: maps each node's folder to the last known pid of its supervisor process.
        gpu_seconds: the timeout for `nvidia-smi`.  With 0, GPUs are not measured.
        is_alone: whether a single node owns all the GPUs that this process may use.

    The result has CPU and memory per node under "nodes", and usage per GPU under "loads" if that
    could be measured.  A node's "uuids" lists which GPUs it owns, where None means all.
    """
    answer: Message = {"at": time.monotonic(), "nodes": _cpu_and_memory_by_node(keepers)}
    # Count only the GPUs in CUDA_VISIBLE_DEVICES.  If that variable is unset in a Slurm job, count
    # no GPUs, because the host's GPUs might belong to other jobs.
    limit = os.environ.get(VISIBLE, "") if {VISIBLE, "SLURM_JOB_ID"} & os.environ.keys() else None
    nodes = answer["nodes"]
    for folder, node in nodes.items():
        node["uuids"] = assigned_gpu_uuids(folder) or (None if is_alone and limit != "" else [])
    if gpu_seconds and any(node["uuids"] != [] for node in nodes.values()):
        try:
            gpu_loads = read_gpu_usage(partial(run_nvidia_smi_locally, seconds=gpu_seconds))
        except TimeoutError:
            return {**answer, "hangs": True}
        gpu_loads = [
            load for load in gpu_loads if not is_alone or _is_gpu_visible(limit, *load[:2])
        ]
        if gpu_loads or not (limit or _may_have_gpus()):
            answer["loads"] = gpu_loads
    return answer


def _may_have_gpus() -> bool:
    programs = (os.path.join(folder, "nvidia-smi") for folder in os.get_exec_path())
    return any(map(os.path.exists, (*_DRIVERS, *programs)))


def _is_gpu_visible(limit: str | None, uuid: str, index: str) -> bool:
    """Return whether `limit`, a CUDA_VISIBLE_DEVICES value, lists this GPU.  None allows all."""
    words = [word.strip() for word in (index if limit is None else limit).split(",")]
    return index in words or any(
        word.startswith("GPU-") and uuid.startswith(word) for word in words
    )


def _cpu_and_memory_by_node(keepers: Mapping[str, int | None]) -> dict[str, Message]:
    """Return the CPU time and memory of each node, keyed by the node's folder.

    A node's processes are the descendants of its supervisor (keeper), and all processes whose
    environment names its folder, such as commands of `exec`.
    """
    processes = _all_processes()
    children: dict[int, list[int]] = {}
    for pid, process in processes.items():
        children.setdefault(process.parent, []).append(pid)
    alive = {
        folder: pid
        for folder, pid in keepers.items()
        if pid and pid in processes and _has_cwd(pid, folder)
    }
    members = {
        folder: _with_descendants(children.get(pid, ()), children) for folder, pid in alive.items()
    }
    known = {pid for pids in members.values() for pid in pids}
    # The search below assigns unknown processes to nodes by their `LEASE_VARIABLE`.  Keepers and
    # their ancestors can have that variable too, so mark them as known to exclude them.
    for pid in alive.values():
        while pid in processes and pid not in known:
            known.add(pid)
            pid = processes[pid].parent  # noqa: PLW2901
    marks = {os.fsencode(f"{LEASE_VARIABLE}={folder}"): folder for folder in keepers}
    for pid in (pid for pid in processes.keys() - known if processes[pid].resident):
        for mark in marks.keys() & read_proc(pid, "environ").split(b"\0"):
            members.setdefault(marks[mark], set()).update(_with_descendants([pid], children))
    usage, tick = {}, os.sysconf("SC_CLK_TCK")
    for folder, pids in members.items():
        ticks = sum(processes[pid].ticks + processes[pid].ticks_of_ended for pid in pids)
        age = None
        if folder in alive:
            keeper = processes[alive[folder]]
            ticks += keeper.ticks_of_ended
            age = max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - keeper.started / tick)
        memory = _estimate_memory(
            {pid: processes[pid].resident for pid in pids if processes[pid].resident}
        )
        seconds = None if any(processes[pid].loses_children for pid in pids) else ticks / tick
        runs = any(processes[pid].is_running for pid in pids)
        usage[folder] = {"cpu_seconds": seconds, "memory": memory, "age": age, "computes": runs}
    return usage


def _all_processes() -> dict[int, _ProcessUsage]:
    processes, page = {}, os.sysconf("SC_PAGE_SIZE")
    for name in filter(str.isdecimal, os.listdir("/proc") if os.path.isdir("/proc") else ()):
        # Skip a process that has exited since /proc was listed.
        with suppress(OSError, IndexError):
            # Use `os.open`, because the built-in `open` takes twice as long.
            file = os.open(f"/proc/{name}/stat", os.O_RDONLY)
            try:
                fields = os.read(file, 1024).rpartition(b")")[2].split(None, 31)
            finally:
                os.close(file)
            ticks, ended = int(fields[11]) + int(fields[12]), int(fields[13]) + int(fields[14])
            resident, started = int(fields[21]) * page, int(fields[19])
            runs = fields[0] == b"R"
            loses = bool(int(fields[30]) >> (signal.SIGCHLD - 1) & 1)
            processes[int(name)] = _ProcessUsage(
                int(fields[1]), ticks, ended, resident, started, runs, loses
            )
    return processes


def _has_cwd(pid: int, folder: str) -> bool:
    """Return whether the process's working directory is `folder`.

    This distinguishes a node's supervisor from a later process with the same pid.
    """
    with suppress(OSError):
        return os.path.samefile(f"/proc/{pid}/cwd", folder)
    return False


def _with_descendants(pids: Iterable[int], children: Mapping[int, list[int]]) -> set[int]:
    visited, waiting = set(), list(pids)
    while waiting:
        if (pid := waiting.pop()) not in visited:
            visited.add(pid)
            waiting += children.get(pid, ())
    return visited


def _estimate_memory(resident: Mapping[int, int]) -> int:
    """Estimate the total memory of some processes in bytes, counting shared pages only once.
    `resident` maps each pid to its resident size.

    Measuring how much is shared is slow, so it is done only for the largest processes, up to about
    `WALKED_BYTES_MAX` in total.  The rest are usually identical workers, and are assumed to share
    as much as the last one measured.
    """
    if len(resident) < 2 or sum(resident.values()) < SMALL_BYTES:
        return sum(resident.values())
    total, walked, share = 0.0, 0, 1.0
    for rank, pid in enumerate(sorted(resident, key=resident.__getitem__, reverse=True)):
        size = resident[pid]
        if rank < 2 or walked + size <= WALKED_BYTES_MAX:
            walked += size
            if match := re.search(_PSS, read_proc(pid, "smaps_rollup")):
                share = int(match[1]) * 1024 / size
        total += size * min(share, 1.0)
    return round(total)
