"""Optional methods of a provider that has a list of hosts, on which the verb `hosts` is built."""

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
"""What a person has declared.  Either keeps new nodes off the host.  "gone" also says that nothing
runs there any more, so nobody waits for its answer."""

HostState = Literal["up", "connecting", "unreachable", "draining", "drained", "gone", "removed"]
"""A drained host is "draining" while it has nodes of the run.  A "removed" one has left the list,
and is shown until its nodes have."""


class SshHost(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """An entry of `hosts` that has settings of its own."""

    host: str
    """As for `ssh`, or a range such as "gpu[01-16]"."""
    slots: int | None = None
    """None: those of the provider."""
    address: str = ""
    """Where other nodes reach it.  Empty: where it has accepted the login."""
    labels: tuple[str, ...] = ()


class HostGpu(Struct, frozen=True):
    """One device of a host."""

    index: int
    model: str
    used_by: str = ""
    """A node of the run, "another run" or "another process".  Empty: it is free."""


class HostReport(Struct, frozen=True):
    """One host, as it was last seen."""

    name: str
    """As `hosts` has it.  The ids of its leases are `NAME/SLOT`."""
    state: HostState
    cause: str = ""
    """Why it does not answer, whatever its state is.  Empty: it answers."""
    address: str = ""
    """Where other nodes reach it.  Empty: not known yet."""
    labels: tuple[str, ...] = ()
    slots: int = 0
    nodes: tuple[AttemptIdentity, ...] = ()
    """Those of the run that have a slot there."""
    kept_for: tuple[str, ...] = ()
    """Nodes of the run that are restarting, and whose slots wait for them."""
    others: int = 0
    """How many slots other runs hold."""
    gpus: tuple[HostGpu, ...] = ()
    slots_taken: int = 0
    """By all runs.  A node that only its GPUs limit takes none."""


@runtime_checkable
class HasHosts(Protocol):
    """Optional: a provider whose hosts can be shown, and taken out of use.

    The provider stores the marks of each run, so they outlast the reconciler and `down`.  Its
    methods may run beside any other call, and also in a process that has not locked the run.
    """

    def list_hosts(self, run_id: RunId) -> Sequence[HostReport]:
        """In the order of the list.  A silent host delays the answer by a few seconds at most."""

    def marks(self, run_id: RunId) -> Mapping[str, Cordon]:
        """By host; answer at once."""

    def removed_hosts(self) -> Collection[str]:
        """Those that have left the list, and still have nodes; answer at once."""

    def with_capacity(self, nodes: Mapping[AttemptIdentity, LogicalNodeSpec]) -> Collection[str]:
        """Which of these nodes the hosts in use could take now, if they came in this order.  It
        claims nothing."""

    def mark_host(self, run_id: RunId, host: str, mark: Cordon | None) -> Sequence[str]:
        """Set the mark of each host that matches this name, pattern or label; None puts them back
        in use.  Returns their names.  It moves no node.

        Raises ProviderError if no host matches, or if one that is to be gone answers.
        """


class Demand(Protocol):
    """What a provider knows of the run's needs.  For any thread; never blocks."""

    def groups(self) -> Sequence[RunNodeGroupSpec]:
        """Those of the present shape."""

    def is_idle(self, node: LogicalNodeId) -> bool:
        """Whether no command or setup of the node runs, or is being started."""

    def needs_slot(self, node: LogicalNodeId, provider: str) -> bool:
        """Whether the node runs at this provider, or is going to start there again.  Not while it
        is queued behind other nodes, which may need its slot."""


@runtime_checkable
class KeepsSlots(Protocol):
    """Optional: a provider that keeps the slot of a node from one attempt to the next."""

    def watch_demand(self, run_id: RunId, demand: Demand) -> None:
        """Called once, before the first create."""


Avoided = Callable[[LogicalNodeId], frozenset[str]]
"""The hosts that a node should not get now.  For any thread; never blocks."""


@runtime_checkable
class AvoidsHosts(Protocol):
    """Optional: a provider that names the host of each machine in `HostEndpoint.hardware`, and can
    keep a new machine off some hosts.  It uses one of those only if it has no other to wait for."""

    def watch_avoided_hosts(self, avoided: Avoided) -> None:
        """Called once, before the first create."""


@runtime_checkable
class ChangesSettings(Protocol):
    """Optional: a provider that takes some settings while it runs.  See `Key.is_live`."""

    def change_settings(self, settings: Mapping[str, object]) -> None:
        """Gets all such settings that the file has.  Return at once."""
