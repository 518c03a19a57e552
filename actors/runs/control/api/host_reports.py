"""What `hosts` returns, and prints with `--json`.  Fields may be added, but not changed."""

from msgspec import Struct

from cluster_reconciler.executors.fleet import HostGpu, HostState


class HostView(Struct, frozen=True):
    """One host of a run."""

    name: str
    provider: str
    state: HostState
    cause: str | None = None
    """The reason why the host does not answer.  It may be set in any `state`."""
    address: str | None = None
    labels: tuple[str, ...] = ()
    slots: int = 0
    nodes: tuple[str, ...] = ()
    """The nodes of this run on the host."""
    kept_for: tuple[str, ...] = ()
    """The restarting nodes of this run for which the host reserves slots."""
    others: int = 0
    """The number of slots that other runs hold on the host."""
    gpus: tuple[HostGpu, ...] = ()
    kept_outputs: tuple[str, ...] = ()
    """The host's working folders whose outputs were never fetched.  Only the user removes them."""
    slots_taken: int = 0
    """The number of the host's slots in use, across all runs.  Nodes that are scheduled by free
    GPUs alone do not use a slot.
    """
    staying: tuple[str, ...] = ()
    """The service nodes that remain on this host although it is being drained, because no other
    host or listed provider has capacity for them.
    """
    downloading: tuple[str, ...] = ()
    """The `nodes` that have released their slots and GPUs, and only await a download."""


class HostList(Struct, frozen=True, tag_field="type", tag="hosts"):
    """The hosts of all providers of a run."""

    hosts: tuple[HostView, ...]
    marked: tuple[str, ...] = ()
    """The hosts that the request drained, resumed or declared gone."""

    def changed_hosts(self) -> list[HostView]:
        """Return only the hosts whose state the user has just asked to change, as with `hosts
        drain` or `hosts resume`.
        """
        return [host for host in self.hosts if host.name in self.marked]
