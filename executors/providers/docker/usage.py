"""Measures containers: the engine has CPU and memory, and `nvidia-smi` inside has the GPUs."""

import json
import shlex
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from time import monotonic

from cluster_reconciler.executors.node.gpus.ledger import gpu_uuids_in_labels
from cluster_reconciler.executors.node.gpus.nvidia_smi import FORMAT, read_gpu_usage
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.usage import GpuQueryTimeout, gpu_readings_for
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk
from cluster_reconciler.executors.providers.docker.engine.api import Engine, Json, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.usage import GpuReading, Reading
from cluster_reconciler.messages import AttemptIdentity

PARALLEL_REQUESTS = 4


class ContainerUsageMeter:
    """Measures the resource usage of containers.  Only one thread may use it at a time."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._timeout = engine, GpuQueryTimeout()

    def measure(self, containers: Mapping[AttemptIdentity, Json]) -> dict[AttemptIdentity, Reading]:
        """Return the CPU, memory and GPU usage of each container for which the engine answers."""
        with ThreadPoolExecutor(PARALLEL_REQUESTS, "docker-usage") as pool:
            readings = zip(
                containers, pool.map(self._measure_container, containers.values()), strict=True
            )
            return {identity: reading for identity, reading in readings if reading is not None}

    def _measure_container(self, container: Json) -> Reading | None:
        """Return the container's CPU time, memory use and GPU load, or None on a failure."""
        request = f"GET /containers/{container['Id']}/stats?stream=false&one-shot=true"
        try:
            with self._engine.stream(request, ANSWER_S, reuse=True) as response:
                stats = json.loads(response.read())
        except ProviderError, OSError, HTTPException, ValueError:
            return None
        # Allow for missing statistics.  A stopped container has none, and neither does a rootless
        # engine without cgroups.
        used = stats.get("cpu_stats") or {}
        memory = stats.get("memory_stats") or {}
        nanoseconds = used.get("cpu_usage", {}).get("total_usage")
        at = monotonic()
        seconds = nanoseconds / 1e9 if nanoseconds else None
        return Reading(at, seconds, _memory_without_cache(memory), self._measure_gpus(container))

    def _measure_gpus(self, container: Json) -> tuple[GpuReading, ...]:
        """Return the load of the container's GPUs, by running nvidia-smi in the container."""
        uuids = gpu_uuids_in_labels(container["Config"]["Labels"], runs=True)
        if not (uuids or _asks_for_gpus(container)):
            return ()
        name, gpu_loads = container["Id"], None

        def query_nvidia_smi(query: str) -> str:
            printed = ContainerDisk(self._engine, container).run(
                shlex.join(("nvidia-smi", query, FORMAT)) + " </dev/null", seconds
            )
            return (printed or b"").decode(errors="replace")

        if seconds := self._timeout.timeout_for(name):
            with suppress(ProviderError):
                try:
                    gpu_loads = read_gpu_usage(query_nvidia_smi)
                except NoEngineAnswer:
                    self._timeout.note_hang(name)
        return gpu_readings_for(uuids or None, gpu_loads or None)


def _memory_without_cache(memory: Json) -> int | None:
    """Return a container's memory use without the inactive file cache, or None if it is unknown.

    That cache is `total_inactive_file` in cgroups 1, and `inactive_file` in cgroups 2.
    """
    if not (total := memory.get("usage")):
        return None
    parts = memory.get("stats") or {}
    return max(0, int(total - parts.get("total_inactive_file", parts.get("inactive_file", 0))))


def _asks_for_gpus(container: Json) -> bool:
    requests = container["HostConfig"].get("DeviceRequests") or ()
    return any(
        "gpu" in str((request.get("Capabilities"), request.get("DeviceIDs")))
        for request in requests
    )
