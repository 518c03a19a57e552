"""The optional provider interface that reports CPU, memory and GPU usage for the status."""

from collections.abc import Collection, Mapping
from typing import Annotated, Protocol, runtime_checkable

from msgspec import Meta, Struct

from cluster_reconciler.messages import AttemptIdentity

Seconds = Annotated[float, Meta(ge=0, le=1e15)]
Bytes = Annotated[int, Meta(ge=0)]


class GpuReading(Struct, frozen=True, gc=False):
    """The load and memory use of one GPU.  A field is None if the device does not report it."""

    percent: Annotated[float, Meta(ge=0, le=100)] | None = None
    memory: Bytes | None = None


class Reading(Struct, frozen=True, gc=False):
    """One measurement of a node's CPU, memory and GPU use.  A field is None if it is unknown."""

    at: Seconds
    """The time of the reading on any monotonic clock.  It is compared only with the previous one.
    """
    cpu_seconds: Seconds | None = None
    """The total CPU time of all the node's processes, including those that have ended."""
    memory: Bytes | None = None
    gpus: tuple[GpuReading, ...] = ()
    """The load and memory use of each of the node's GPUs.

    If the node has GPUs that cannot be queried, give one empty `GpuReading`.  Otherwise the node is
    assumed to have none, and counts as idle whenever its CPU is idle.
    """
    age: Seconds | None = None
    """The elapsed seconds over which `cpu_seconds` has accumulated.  With it, the CPU load can be
    computed from a single measurement.
    """
    computes: bool = False
    """Whether a process of the node uses the CPU or waits for it right now.

    The CPU then does not count as idle, even if `cpu_seconds` misses that process.
    """


@runtime_checkable
class MeasuresNodes(Protocol):
    """Optional: a provider that can measure its nodes' use of CPU, memory and GPUs."""

    def measure_nodes(
        self, identities: Collection[AttemptIdentity]
    ) -> Mapping[AttemptIdentity, Reading]:
        """Measure the resource use of these nodes.  Leave out nodes that are not running or do not
        answer.

        An implementation may block for up to 30 seconds.  Other provider methods may be called
        meanwhile, but two calls of this method never overlap.
        """
