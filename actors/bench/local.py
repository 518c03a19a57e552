"""Measure real nodes on this machine: their start, their memory, and a flood of output.

This script uses only the public API of version 0.1.0, so that versions can be compared.  Run it
with the Python environment of any version: `python -P local.py [NODES]`.
"""

import json
import os
import re
import shlex
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory

from loguru import logger

from cluster_reconciler.actors import Cluster
from cluster_reconciler.executors.providers.process import ProcessProvider
from cluster_reconciler.messages import (
    BootSpec,
    ClusterShape,
    NodeGroupId,
    ProviderKind,
    RoleId,
    RunId,
    RunNodeGroupSpec,
)

NODES = 100
FLOOD_BYTES = 20_000_000
LINE = "a short line of log"
LIMIT_S = 300.0
REST_S = 0.25
MB = 1e6


def start_cost(nodes: int = NODES) -> dict[str, float]:
    """Start `nodes` idle local nodes, and return the startup time (wall and CPU seconds) and the
    memory per node (MB).
    """
    with TemporaryDirectory(prefix="bench-") as folder:
        others = set(family([os.getpid()]))
        began, cpu = time.perf_counter(), time.process_time()
        with _start(Path(folder), nodes, "exec sleep 1000") as cluster:
            cluster.wait_converged(LIMIT_S)
            seconds, cpu = time.perf_counter() - began, time.process_time() - cpu
            pids = set(family([os.getpid(), *_keepers(cluster)])) - others
            return {
                "local_ready": seconds,
                "local_cpu": cpu,
                "local_cpu_nodes": sum(map(_cpu, pids)),
                "local_memory": sum(map(memory_of, pids)) / nodes / MB,
            }


def flood_cost(size: int = FLOOD_BYTES) -> dict[str, float]:
    """Measure the time, CPU and memory used when a node prints `size` bytes at full speed."""
    with TemporaryDirectory(prefix="bench-") as folder:
        go, done, trace = (Path(folder, name) for name in ("go", "done", "trace"))
        command = (
            f"cd {shlex.quote(folder)}; until [ -e go ]; do sleep 0.02; done; "
            f"yes {LINE} | head -c {size}; : > done; exec sleep 1000"
        )
        others = set(threading.enumerate())
        with _start(Path(folder), 1, command, trace) as cluster:
            cluster.wait_converged(LIMIT_S)
            (keeper,) = _keepers(cluster)
            (driver,) = (t for t in set(threading.enumerate()) - others if t.name == "driver")
            clock = time.pthread_getcpuclockid(driver.ident or 0)
            first = cluster.status().at
            before = time.clock_gettime(clock), time.process_time(), _cpu(keeper)
            go.touch()
            _await_rest(done, keeper)
            figures = {
                "flood_seconds": done.stat().st_mtime - go.stat().st_mtime,
                "flood_cpu_driver": time.clock_gettime(clock) - before[0],
                "flood_cpu": time.process_time() - before[1],
                "flood_cpu_keeper": _cpu(keeper) - before[2],
                "flood_memory": _bytes(keeper, "status", "VmHWM") / MB,
            }
            last = cluster.status()
            if last.nodes[0].last_failure is not None:
                raise ChildProcessError(f"the node has failed: {last.nodes[0].last_failure.reason}")
        lines = trace.read_bytes().splitlines()[1:]
        times = (datetime.fromisoformat(json.loads(line)["at"]) for line in lines)
        return {**figures, "flood_messages": sum(first < at < last.at for at in times)}


def _start(folder: Path, nodes: int, command: str, trace: Path | None = None) -> Cluster:
    run, boot = RunId(1), BootSpec(start_swactor_command=command)
    group = RunNodeGroupSpec(
        run, NodeGroupId("node"), RoleId("node"), nodes, ProviderKind("process"), boot=boot
    )
    providers = [ProcessProvider(folder / "state")]
    return Cluster.start(ClusterShape(run, 1, (group,)), providers=providers, trace=trace)


def _await_rest(done: Path, keeper: int) -> None:
    """Wait until a benchmark node has printed all its output, and that output has been processed.

    The node creates the file `done` after printing.  Processing is over when this process and the
    node's supervising process, whose pid is `keeper`, are both nearly idle.
    """
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        is_printed, used = done.exists(), time.process_time() + _cpu(keeper)
        time.sleep(REST_S)
        if is_printed and time.process_time() + _cpu(keeper) - used < REST_S / 10:
            return
    raise TimeoutError(f"the node's output was not handled within {LIMIT_S:g} s")


def _keepers(cluster: Cluster) -> Iterator[int]:
    for node in cluster.status().nodes:
        match = re.search(r"(?:^|pid )(\d+)", node.details.get("agent", ""))
        if match is None:
            raise ChildProcessError(f"the status names no keeper of {node.node}")
        yield int(match[1])


def family(roots: Iterable[int]) -> Iterator[int]:
    """Yield these process ids and those of all their descendants."""
    children = defaultdict(list)
    for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
        if fields := _stat(pid):
            children[int(fields[1])].append(pid)
    left = list(roots)
    while left:
        yield (pid := left.pop())
        left += children.pop(pid, [])


def memory_of(pid: int) -> int:
    """Return the process's memory use in bytes, measured as proportional set size (PSS)."""
    return _bytes(pid, "smaps_rollup", "Pss")


def _cpu(pid: int) -> float:
    """Return the CPU seconds used by the process and its finished children."""
    return sum(map(int, _stat(pid)[11:15])) / os.sysconf("SC_CLK_TCK")


def _stat(pid: int) -> list[str]:
    return _read(pid, "stat").rpartition(")")[2].split()


def _bytes(pid: int, file: str, key: str) -> int:
    return 1024 * sum(map(int, re.findall(rf"(?m)^{key}:\s*(\d+) kB", _read(pid, file))))


def _read(pid: int, file: str) -> str:
    """Read one of the process's /proc files, or return an empty string if that fails."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/{file}").read_text(encoding="utf-8", errors="replace")
    return ""


if __name__ == "__main__":
    logger.remove()
    for figure, value in (start_cost(*map(int, sys.argv[1:2])) | flood_cost()).items():
        print(f"{figure:18}{value:9.3f}")
