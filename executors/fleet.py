"""Optional methods of a provider that has a list of hosts.  The subcommand `hosts` uses them."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Literal, Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import (
    AttemptIdentity,
    LogicalNodeId,
    LogicalNodeSpec,
    RunId,
    RunNodeGroupSpec,
)

Cordon = Literal["drained", "gone"]
"""A mark with which the user keeps new nodes off a host.

"gone" also declares that nothing runs there any more, so the reconciler stops waiting for the host.
"""

HostState = Literal["up", "connecting", "unreachable", "draining", "drained", "gone", "removed"]
"""The state of a host, as the subcommand `hosts` shows it.

A drained host is "draining" while it has nodes of the run.  A "removed" host is no longer in the
list, and is shown until its nodes are gone.
"""


class SshHost(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """An entry of `hosts` that has settings of its own."""

    host: str
    """The host as `ssh` takes it, or a range such as "gpu[01-16]"."""
    slots: int | None = None
    """How many nodes the host runs at once, or None for the provider's `slots`."""
    address: str = ""
    """The address at which other nodes reach the host.  Default: that of the SSH login."""
    labels: tuple[str, ...] = ()


class HostGpu(Struct, frozen=True):
    """One device of a host."""

    index: int
    model: str
    used_by: str = ""
    """Who uses the GPU: a node's name, "another run" or "another process".  Empty if it is free."""


class HostReport(Struct, frozen=True):
    """One host, as it was last seen."""

    name: str
    """The host's name in the list `hosts`.  The ids of its leases are `NAME/SLOT`."""
    state: HostState
    cause: str = ""
    """Why the host does not answer, whatever its state is, or empty if it answers."""
    address: str = ""
    """The address at which other nodes reach the host, or empty if that is not known yet."""
    labels: tuple[str, ...] = ()
    slots: int = 0
    nodes: tuple[AttemptIdentity, ...] = ()
    """The run's nodes that have a slot on this host."""
    kept_for: tuple[str, ...] = ()
    """Nodes of the run that are restarting, and whose slots wait for them."""
    others: int = 0
    """How many slots other runs hold."""
    gpus: tuple[HostGpu, ...] = ()
    slots_taken: int = 0
    """The number of slots used by all runs.  A node that is limited only by GPUs uses none."""


@runtime_checkable
class HasHosts(Protocol):
    """Optional: a provider whose hosts can be shown, and taken out of use.

    The provider stores the marks of each run, so they outlast the reconciler and `down`.  Its
    methods may run beside any other call, and also in a process that has not locked the run.
    """

    def list_hosts(self, run_id: RunId) -> Sequence[HostReport]:
        """Return a report for each host, in list order.  Wait only seconds for a silent host."""

    def marks(self, run_id: RunId) -> Mapping[str, Cordon]:
        """Return the "drained" or "gone" mark of each marked host, without blocking."""

    def removed_hosts(self) -> Collection[str]:
        """Return the hosts that have left the list but still have nodes, without blocking."""

    def with_capacity(self, nodes: Mapping[AttemptIdentity, LogicalNodeSpec]) -> Collection[str]:
        """Return which of these nodes would fit on the hosts now, in order.  Reserve nothing."""

    def mark_host(self, run_id: RunId, host: str, mark: Cordon | None) -> Sequence[str]:
        """Set the mark of each host that matches this name, pattern or label; None puts them back
        in use.  Returns their names.  It moves no node.

        Raises ProviderError if no host matches, or if one that is to be gone answers.
        """


class Demand(Protocol):
    """Tells a provider which nodes the run needs.  It is thread-safe and never blocks."""

    def groups(self) -> Sequence[RunNodeGroupSpec]:
        """Return the groups of the current shape."""

    def is_idle(self, node: LogicalNodeId) -> bool:
        """Return whether no command or setup of the node runs, or is being started."""

    def needs_slot(self, node: LogicalNodeId, provider: str) -> bool:
        """Return whether the node runs at this provider, or is going to start there again.

        This is False while it is queued behind other nodes, which may need its slot.
        """


@runtime_checkable
class KeepsSlots(Protocol):
    """Optional: a provider that keeps the slot of a node from one attempt to the next."""

    def watch_demand(self, run_id: RunId, demand: Demand) -> None:
        """Receive the view of the run's needs.  This is called once, before the first create."""


Avoided = Callable[[LogicalNodeId], frozenset[str]]
"""A function that returns the hosts that a node should avoid.  It is thread-safe and fast."""


@runtime_checkable
class AvoidsHosts(Protocol):
    """Optional: a provider that names the host of each machine in `HostEndpoint.hardware`, and can
    keep a new machine off some hosts.  It uses one of those only if it has no other to wait for."""

    def watch_avoided_hosts(self, avoided: Avoided) -> None:
        """Receive the function that names hosts to avoid.  Called once, before the first create."""


@runtime_checkable
class ChangesSettings(Protocol):
    """Optional: a provider that takes some settings while it runs.  See `Key.is_live`."""

    def change_settings(self, settings: Mapping[str, object]) -> None:
        """Apply the current values of all settings that can change at run time,
        without blocking."""
