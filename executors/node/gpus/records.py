"""The types that `ledger.py` and `nvidia_smi.py` return.  A node never loads this module."""

from __future__ import annotations

from typing import Callable, Literal, Optional, Tuple, TypedDict

Ask = Callable[[str], str]
"""A function that runs `nvidia-smi` with a query and `FORMAT`, and returns all its output.

It ignores the exit code, because one lost device makes the program fail although the other rows are
valid.  It raises OSError or TimeoutError.
"""
Load = Tuple[str, str, Optional[int], Optional[int]]
"""A GPU's UUID, index, utilization in percent, and used bytes.  Unreported values are None."""


class _ClaimOptions(TypedDict, total=False):
    """The optional fields of `GpuClaim`, the record that a node is using certain GPUs."""

    run: str
    """The name of the node's run, as it is given on the command line."""
    is_job: bool
    last: Literal["try", "success"]
    """The event after which the job no longer needs its GPUs: "try" for the end of the current try,
    however it ends, or "success" for a successful exit only.
    """
    is_made: bool
    """Whether the node's container already existed when the node claimed its GPUs."""
    is_blocked: bool
    """Whether the node holds GPUs but cannot start, because the rest of its gang still waits for
    GPUs.  The node cannot release its GPUs meanwhile.
    """


class GpuClaim(_ClaimOptions):
    """The record that a node is using certain GPUs.  It also says where the node is, so that other
    processes can tell when the node is gone and the GPUs are free.
    """

    key: str
    """The node's identifier.  It stays the same across restarts, so the node gets the same GPUs."""
    title: str
    """The node's name in messages, such as "train-0 of run sweep"."""
    home: str
    """The node's folder, or the name of its container."""
    engine: str | None
    """The path of the container engine's socket.  It is "" if the engine is on another machine, and
    None if the node is not a container.
    """


class GpuHolder(TypedDict):
    """The node that currently has a valid claim on a GPU."""

    key: str
    title: str
    home: str
    is_there: bool
    """Whether the holding node exists.  If not, the GPU is only reserved for it."""
    state: Literal["ends", "stays", "blocked", "unattended", "no engine"]
    """The status of the node that holds the GPU.  Only in the state "ends" (a job that will finish)
    does the GPU become free without user action.
    """
    way_out: str
    """The command that the user can run to free the GPU from a stuck or abandoned holder, or ""."""


class GpuReservation(TypedDict):
    """Marks a GPU as reserved for a group that is waiting for several GPUs.  Without this, newer
    jobs could take each GPU as it becomes free, and the group would never start.
    """

    key: str
    title: str
    since: float
    """The time at which the group began to wait, by its reconciler's wall clock."""


class Device(TypedDict):
    """One GPU."""

    uuid: str
    index: int
    name: str
    memory: int
    """The GPU's total memory in MiB, or 0 if it is unknown."""
    fault: str
    """The reason why the GPU is unusable, such as "split by MIG", or "" if it is usable.  It
    completes the sentence "The GPU is ...".
    """
    user: str
    """A description of what is using the GPU, such as "process 123", or "" if it is idle.  The
    process may belong to the node that has claimed the GPU.
    """
    holder: GpuHolder | None
    turn: GpuReservation | None
    left_by: str
    """The key of a job that has finished on this GPU without releasing it, or ""."""


class GpuSurvey(TypedDict):
    """The GPUs of a machine at one moment."""

    devices: list[Device]
    fault: str
    """Why no GPUs were found, or "" if some were."""
    lasts: bool
    """Whether the error that prevented listing the GPUs will persist until somebody fixes it."""
    limit: str | None
    """The value of CUDA_VISIBLE_DEVICES in the reconciler or its login session, if it is set."""
    is_plain: bool
    """Whether CUDA_VISIBLE_DEVICES can name these GPUs by index, such as "0,1", instead of by UUID.
    That requires the listed indexes to match CUDA's numbering in PCI bus order.
    """
