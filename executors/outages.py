"""Optional methods of a provider whose hosts may be silent while it works on with the others."""

from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity, LeaseFacts, LifeEnd, RunId

DECLARE_GONE = "hosts gone"
"""The subcommand that ends the wait for a host."""


class Unchecked(Struct, frozen=True):
    """A note about a host that could not be checked for leftover nodes at the end of a run."""

    text: str
    """What was not checked, and what to do about it."""
    is_doubtful: bool = True
    """Whether nodes may be left there.  False if none are known, or the user has vouched for it."""


class Silence(Struct, frozen=True):
    """Records that a node's host does not answer."""

    host: str
    seconds: float
    """How long the host has been silent so far."""
    may_finish: bool = False
    """Whether the node is a job that keeps running without a reconciler, beyond the usual time."""


class Login(Struct, frozen=True):
    """The settings needed to reach the nodes of a host without their provider."""

    host: str
    python: str
    ssh_config: str | None
    state_dir: str | None


class GivenUp(Struct, frozen=True):
    """The directory of a node that may still run on a silent host."""

    login: Login
    root: str
    """The folder of the host's node directories, or empty if the host had never answered."""
    name: str
    tags: dict[str, str]


@runtime_checkable
class ReadsEnds(Protocol):
    """Optional for a provider whose machines record their commands' ends on a shared disk."""

    def read_ends(
        self, leases: Mapping[AttemptIdentity, LeaseFacts]
    ) -> Mapping[AttemptIdentity, LifeEnd]:
        """Return how each ended command has ended.  This changes nothing, and needs no run lock."""


@runtime_checkable
class KeepsOutputs(Protocol):
    """Optional: a provider that spares working folders whose outputs were never fetched."""

    def kept_of(self, run_id: RunId) -> Sequence[str]:
        """Return the run's working folders that were kept for their unfetched outputs.

        Each is PATH, HOST:PATH or CONTAINER:PATH.  This may run concurrently with other calls.
        """


@runtime_checkable
class RescuesFiles(Protocol):
    """Optional: a provider that fetches a job's undeclared files before it ends the machine."""

    def limit_rescues(self, seconds: float) -> None:
        """End all rescues within this time, also later ones.  It may run beside other calls."""


@runtime_checkable
class HasOutages(Protocol):
    """Optional: a provider that tracks unreachable hosts.  Its methods may run beside any call."""

    def silent_nodes(self) -> Mapping[AttemptIdentity, Silence]:
        """Return the nodes that wait for an unreachable host, because they may still run there."""

    def give_up(self, identity: AttemptIdentity) -> None:
        """Stop waiting for this node's host, unless it answers by now.

        If the host answers later, end the node there and keep its outputs.
        """

    def kept_outputs(self) -> Mapping[str, Sequence[str]]:
        """Ask the hosts for their folders with unfetched outputs, and return those by host.

        The hosts first remove the nodes that were given up.
        """

    def owns(self, directory: GivenUp) -> bool:
        """Return whether this provider already reports the abandoned directory in `unchecked`."""

    def tries(self, login: Login) -> bool:
        """Return whether the provider keeps retrying this login,
        to remove abandoned nodes there."""

    def unchecked(self, run_id: RunId) -> Sequence[Unchecked]:
        """Return notes on the hosts that `list_leases` could not check."""
