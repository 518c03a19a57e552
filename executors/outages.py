"""Optional methods of a provider whose hosts may be silent while it works on with the others."""

from collections.abc import Mapping, Sequence
from typing import Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import AttemptIdentity, LeaseFacts, LifeEnd, RunId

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
    may_finish: bool = False
    """The node is a job that goes on without a reconciler, beyond the usual time."""


class Login(Struct, frozen=True):
    """All that it takes to reach the nodes of a host, without their provider."""

    host: str
    python: str
    ssh_config: str | None
    state_dir: str | None


class GivenUp(Struct, frozen=True):
    """The directory of a node that may still run on a silent host."""

    login: Login
    root: str
    """The folder of the host's node directories.  Empty: the host had not answered that process."""
    name: str
    tags: dict[str, str]


@runtime_checkable
class ReadsEnds(Protocol):
    """Optional for a provider whose machines record their commands' ends on a shared disk."""

    def read_ends(
        self, leases: Mapping[AttemptIdentity, LeaseFacts]
    ) -> Mapping[AttemptIdentity, LifeEnd]:
        """Of those that have ended.  It changes nothing, and needs no lock of the run."""


@runtime_checkable
class KeepsOutputs(Protocol):
    """Optional: a provider that spares working folders whose outputs were never fetched."""

    def kept_of(self, run_id: RunId) -> Sequence[str]:
        """Those of this run: PATH, HOST:PATH or CONTAINER:PATH.  It may run beside other calls."""


@runtime_checkable
class RescuesFiles(Protocol):
    """Optional: a provider that fetches a job's undeclared files before it ends the machine."""

    def limit_rescues(self, seconds: float) -> None:
        """End all rescues within this time, also later ones.  It may run beside other calls."""


@runtime_checkable
class HasOutages(Protocol):
    """Optional.  The methods may run beside any other call."""

    def silent_nodes(self) -> Mapping[AttemptIdentity, Silence]:
        """Those that wait for their host, because they may still run there."""

    def give_up(self, identity: AttemptIdentity) -> None:
        """Wait no longer for this node's host, unless it answers by now.  If it ever does, end the
        node there and keep its outputs."""

    def kept_outputs(self) -> Mapping[str, Sequence[str]]:
        """By host, the folders with outputs that were never fetched.  It asks the hosts, and first
        lets them remove the nodes that were given up."""

    def owns(self, place: GivenUp) -> bool:
        """Whether `unchecked` names it."""

    def tries(self, login: Login) -> bool:
        """Whether it keeps trying this login, and so removes what was given up there."""

    def unchecked(self, run_id: RunId) -> Sequence[Unchecked]:
        """The hosts for which `list_leases` cannot speak."""
