"""Measures containers: the engine has CPU and memory, and `nvidia-smi` inside has the GPUs."""

import json
import shlex
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from time import monotonic

from cluster_reconciler.executors.node.gpus.ledger import uuids_of
from cluster_reconciler.executors.node.gpus.nvidia_smi import FORMAT, loads
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.usage import GpuQueryTimeout, gpus_of
from cluster_reconciler.executors.providers.docker.disk import Disk
from cluster_reconciler.executors.providers.docker.engine.api import Engine, Json, NoEngineAnswer
from cluster_reconciler.executors.providers.docker.engine.connection import ANSWER_S
from cluster_reconciler.executors.usage import GpuReading, Reading
from cluster_reconciler.messages import AttemptIdentity

AT_ONCE = 4


class ContainerUsage:
    """Measures the resource usage of containers.  Only one thread may use it at a time."""

    def __init__(self, engine: Engine) -> None:
        self._engine, self._timeout = engine, GpuQueryTimeout()

    def measure(self, containers: Mapping[AttemptIdentity, Json]) -> dict[AttemptIdentity, Reading]:
        """Return the CPU, memory and GPU usage of each container for which the engine answers."""
        with ThreadPoolExecutor(AT_ONCE, "docker-usage") as pool:
            readings = zip(containers, pool.map(self._read, containers.values()), strict=True)
            return {identity: reading for identity, reading in readings if reading is not None}

    def _read(self, container: Json) -> Reading | None:
        request = f"GET /containers/{container['Id']}/stats?stream=false&one-shot=true"
        try:
            with self._engine.stream(request, ANSWER_S, reuse=True) as response:
                stats = json.loads(response.read())
        except (ProviderError, OSError, HTTPException, ValueError):
            return None
        # A stopped container has no figures, nor has one of a rootless engine without cgroups.
        used = stats.get("cpu_stats") or {}
        memory = stats.get("memory_stats") or {}
        nanoseconds = used.get("cpu_usage", {}).get("total_usage")
        at = monotonic()
        seconds = nanoseconds / 1e9 if nanoseconds else None
        return Reading(at, seconds, _without_cache(memory), self._gpus(container))

    def _gpus(self, container: Json) -> tuple[GpuReading, ...]:
        uuids = uuids_of(container["Config"]["Labels"], runs=True)
        if not (uuids or _asks_for_gpus(container)):
            return ()
        name, gpu_loads = container["Id"], None

        def ask(query: str) -> str:
            printed = Disk(self._engine, container).run(
                shlex.join(("nvidia-smi", query, FORMAT)) + " </dev/null", seconds
            )
            return (printed or b"").decode(errors="replace")

        if seconds := self._timeout.seconds(name):
            with suppress(ProviderError):
                try:
                    gpu_loads = loads(ask)
                except NoEngineAnswer:
                    self._timeout.note_hang(name)
        return gpus_of(uuids or None, gpu_loads or None)


def _without_cache(memory: Json) -> int | None:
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
