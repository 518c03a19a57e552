"""Converts a machine's raw usage measurements into `Reading` objects."""

from collections.abc import Collection, Sequence
from time import monotonic
from typing import Any

from cluster_reconciler.executors.node.gpus.records import Load
from cluster_reconciler.executors.usage import GpuReading, Reading

GPU_ANSWER_S = 20.0
GPU_BACKOFF_S = 600.0
"""The seconds to wait before running `nvidia-smi` again after it has hung.  It cannot be killed
while the driver hangs, so further calls would pile up.
"""


class GpuQueryTimeout:
    """Chooses the timeout for `nvidia-smi` on each machine, and pauses queries where it has
    hung."""

    def __init__(self) -> None:
        self._hung_at: dict[str, float] = {}

    def timeout_for(self, machine: str) -> float:
        """Return the timeout for `nvidia-smi` on this machine, or 0 if it must not be run now."""
        if machine in self._hung_at and monotonic() > self._hung_at[machine] + GPU_BACKOFF_S:
            del self._hung_at[machine]
        return 0.0 if machine in self._hung_at else GPU_ANSWER_S

    def note_hang(self, machine: str) -> None:
        """Record that `nvidia-smi` has timed out on this machine."""
        self._hung_at[machine] = monotonic()


def parse_readings(answer: dict[str, Any]) -> dict[str, Reading]:
    """Parse a host's usage report into each node's CPU, memory and GPU usage, keyed by the node's
    folder.
    """
    at, loads = answer["at"], answer.get("loads")
    readings = {}
    for folder, node in answer["nodes"].items():
        gpus = gpu_readings_for(node["uuids"], loads)
        readings[folder] = Reading(
            at, node["cpu_seconds"], node["memory"], gpus, node["age"], node["computes"]
        )
    return readings


def gpu_readings_for(
    uuids: Collection[str] | None, loads: Sequence[Load] | None
) -> tuple[GpuReading, ...]:
    """Pick the usage of the GPUs `uuids` from `loads`, the measurements of `nvidia-smi`.  If
    `uuids` is None, pick all GPUs.

    A GPU that was not measured gets a reading with no values.  That is the case for all GPUs if
    `loads` is None.
    """
    readings = {uuid: GpuReading(percent, memory) for uuid, _index, percent, memory in loads or ()}
    if uuids is not None:
        return tuple(readings.get(uuid, GpuReading()) for uuid in uuids)
    return (GpuReading(),) if loads is None else tuple(readings.values())
