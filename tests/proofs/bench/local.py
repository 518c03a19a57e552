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
IDLE_POLL_S = 0.25
MB = 1e6


def measure_node_startup(nodes: int = NODES) -> dict[str, float]:
    """Start `nodes` idle local nodes, and return the startup time (wall and CPU seconds) and the
    memory per node (MB).
    """
    with TemporaryDirectory(prefix="bench-") as folder:
        others = set(process_tree([os.getpid()]))
        began, cpu = time.perf_counter(), time.process_time()
        with _start_local_cluster(Path(folder), nodes, "exec sleep 1000") as cluster:
            cluster.wait_converged(LIMIT_S)
            seconds, cpu = time.perf_counter() - began, time.process_time() - cpu
            pids = set(process_tree([os.getpid(), *_keeper_pids(cluster)])) - others
            return {
                "local_ready": seconds,
                "local_cpu": cpu,
                "local_cpu_nodes": sum(map(_cpu_seconds, pids)),
                "local_memory": sum(map(process_memory_bytes, pids)) / nodes / MB,
            }


def measure_output_flood(size: int = FLOOD_BYTES) -> dict[str, float]:
    """Measure the time, CPU and memory used when a node prints `size` bytes at full speed."""
    with TemporaryDirectory(prefix="bench-") as folder:
        go, done, trace = (Path(folder, name) for name in ("go", "done", "trace"))
        command = (
            f"cd {shlex.quote(folder)}; until [ -e go ]; do sleep 0.02; done; "
            f"yes {LINE} | head -c {size}; : > done; exec sleep 1000"
        )
        others = set(threading.enumerate())
        with _start_local_cluster(Path(folder), 1, command, trace) as cluster:
            cluster.wait_converged(LIMIT_S)
            (keeper,) = _keeper_pids(cluster)
            (driver,) = (t for t in set(threading.enumerate()) - others if t.name == "driver")
            clock = time.pthread_getcpuclockid(driver.ident or 0)
            first = cluster.status().at
            before = time.clock_gettime(clock), time.process_time(), _cpu_seconds(keeper)
            go.touch()
            _wait_until_output_processed(done, keeper)
            figures = {
                "flood_seconds": done.stat().st_mtime - go.stat().st_mtime,
                "flood_cpu_driver": time.clock_gettime(clock) - before[0],
                "flood_cpu": time.process_time() - before[1],
                "flood_cpu_keeper": _cpu_seconds(keeper) - before[2],
                "flood_memory": _proc_size_bytes(keeper, "status", "VmHWM") / MB,
            }
            last = cluster.status()
            if last.nodes[0].last_failure is not None:
                raise ChildProcessError(
                    f"the benchmark's node has failed: {last.nodes[0].last_failure.reason}"
                )
        lines = trace.read_bytes().splitlines()[1:]
        times = (datetime.fromisoformat(json.loads(line)["at"]) for line in lines)
        return {**figures, "flood_messages": sum(first < at < last.at for at in times)}


def _start_local_cluster(
    folder: Path, nodes: int, command: str, trace: Path | None = None
) -> Cluster:
    """Start `nodes` nodes that run `command` on this computer, with their state in `folder`."""
    run, boot = RunId(1), BootSpec(start_swactor_command=command)
    group = RunNodeGroupSpec(
        run, NodeGroupId("node"), RoleId("node"), nodes, ProviderKind("process"), boot=boot
    )
    providers = [ProcessProvider(folder / "state")]
    return Cluster.start(ClusterShape(run, 1, (group,)), providers=providers, trace=trace)


def _wait_until_output_processed(done: Path, keeper: int) -> None:
    """Wait until a benchmark node has printed all its output, and that output has been processed.

    The node creates the file `done` after printing.  Processing is over when this process and the
    node's supervising process, whose pid is `keeper`, are both nearly idle.
    """
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        is_printed, used = done.exists(), time.process_time() + _cpu_seconds(keeper)
        time.sleep(IDLE_POLL_S)
        if is_printed and time.process_time() + _cpu_seconds(keeper) - used < IDLE_POLL_S / 10:
            return
    raise TimeoutError(
        f"the benchmark timed out: the node's output was not handled within {LIMIT_S:g} s"
    )


def _keeper_pids(cluster: Cluster) -> Iterator[int]:
    for node in cluster.status().nodes:
        match = re.search(r"(?:^|pid )(\d+)", node.details.get("agent", ""))
        if match is None:
            raise ChildProcessError(
                f"the benchmark cannot measure {node.node}: the status does not list the node's "
                "keeper process"
            )
        yield int(match[1])


def process_tree(roots: Iterable[int]) -> Iterator[int]:
    """Yield these process ids and those of all their descendants."""
    children = defaultdict(list)
    for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
        if fields := _proc_stat_fields(pid):
            children[int(fields[1])].append(pid)
    left = list(roots)
    while left:
        yield (pid := left.pop())
        left += children.pop(pid, [])


def process_memory_bytes(pid: int) -> int:
    """Return the process's memory use in bytes, measured as proportional set size (PSS)."""
    return _proc_size_bytes(pid, "smaps_rollup", "Pss")


def _cpu_seconds(pid: int) -> float:
    """Return the CPU seconds used by the process and its finished children."""
    return sum(map(int, _proc_stat_fields(pid)[11:15])) / os.sysconf("SC_CLK_TCK")


def _proc_stat_fields(pid: int) -> list[str]:
    """Return the fields of `/proc/PID/stat` after the program's name, or [] if unreadable."""
    return _read_proc_file(pid, "stat").rpartition(")")[2].split()


def _proc_size_bytes(pid: int, file: str, key: str) -> int:
    """Read a size field, such as `Pss`, from `/proc/PID/FILE`, and return it in bytes."""
    return 1024 * sum(map(int, re.findall(rf"(?m)^{key}:\s*(\d+) kB", _read_proc_file(pid, file))))


def _read_proc_file(pid: int, file: str) -> str:
    """Read one of the process's /proc files, or return an empty string if that fails."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/{file}").read_text(encoding="utf-8", errors="replace")
    return ""


if __name__ == "__main__":
    logger.remove()
    for figure, value in (
        measure_node_startup(*map(int, sys.argv[1:2])) | measure_output_flood()
    ).items():
        print(f"{figure:18}{value:9.3f}")
