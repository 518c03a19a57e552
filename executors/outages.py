"""Optional methods of a provider whose hosts may be silent while it works on with the others."""

from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity, RunId

DECLARE_GONE = "hosts gone"
"""The subcommand that ends the wait for a host."""


class Unchecked(Struct, frozen=True):
    """A reason why the end of a run cannot say that nothing is left."""

    text: str
    """What was not checked, and what to do about it."""
    is_doubtful: bool = True
    """False: the run is not known to have had anything there, or a person has vouched for it."""


class Silence(Struct, frozen=True):
    """The host of a node does not answer."""

    host: str
    seconds: float
    """For how long so far."""


@runtime_checkable
class HasOutages(Protocol):
    """Optional.  The methods may run beside any other call."""

    def silent_nodes(self) -> Mapping[AttemptIdentity, Silence]:
        """Those that wait for their host, because they may still run there."""

    def give_up(self, identity: AttemptIdentity) -> None:
        """Wait no longer for this node's host, unless it answers by now.  If it ever does, end the
        node there and keep its outputs."""

    def kept_outputs(self) -> Mapping[str, Sequence[str]]:
        """By host, the folders with outputs that were never fetched.  Unlike the other methods it
        asks the hosts, and first lets them remove the nodes that were given up."""

    def unchecked(self, run_id: RunId) -> Sequence[Unchecked]:
        """The hosts for which `list_leases` cannot speak."""
