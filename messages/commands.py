"""The commands that a plan can give to a provider."""

from datetime import timedelta
from enum import StrEnum, auto
from typing import final

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages.addresses import Addresses
from cluster_reconciler.messages.facts import DestroyHandle, Endpoint, LeaseFacts
from cluster_reconciler.messages.ids import (
    BootstrapSessionId,
    LogicalNodeId,
    OperationId,
    ProviderLeaseId,
    RunId,
    SwactorId,
)
from cluster_reconciler.messages.lives import LifeSpec
from cluster_reconciler.messages.pools import Place
from cluster_reconciler.messages.service_version import ServiceVersion
from cluster_reconciler.messages.shape import BootSpec, LogicalNodeSpec, SwarmJoinSpec


class BootstrapSessionSpec(Struct, frozen=True, gc=False, omit_defaults=True):
    """Everything that a provider needs to start a node's command on its machine."""

    run_id: RunId
    logical_node_id: LogicalNodeId
    lease_id: ProviderLeaseId
    endpoint: Endpoint
    boot: BootSpec
    swarm_join: SwarmJoinSpec
    addresses: Addresses = ()
    """The environment variables that hold other nodes' addresses, as (name, address) pairs.  Their
    values are never treated as secrets.
    """
    life: LifeSpec | None = None
    """The settings that differ each time the command is started on this machine, such as the
    start's sequence number.  None if `boot` has no lifecycle.

    This is set only for a provider that implements `RunsLives`.
    """
    left_out: tuple[str, ...] = ()
    """Further local paths to leave out of `copy`: the folders to which the run fetches outputs.

    They are no part of `boot`, so that a change to them replaces no node.
    """
    code: str = ""
    """The snapshot to give a node without a `life`, instead of the present content of `copy`."""
    plain_values: dict[str, str] = {}
    """The value for each `plain-env:NAME` in `boot.env`, by NAME.  A variable that is missing here
    is read from the reconciler's environment.
    """
    trial_time: timedelta | None = None
    """How long after the node becomes ready its `ready` check must pass again, if it is on trial.

    A provider that runs this check reports it with `CheckObserved`.  One that ignores the field
    lets the trial end by the clock.  No digest includes it.
    """

    @property
    def env_to_resolve(self) -> dict[str, str]:
        """Return the `env` of `boot_without_addresses`, with the `plain_values` filled in."""
        return ServiceVersion(self.plain_values).filled_into(self.boot_without_addresses.env)

    @property
    def boot_without_addresses(self) -> BootSpec:
        """Return the node's startup settings without the environment variables that hold other
        nodes' addresses.

        Use this copy when replacing references such as `env:NAME` with secrets.  The addresses come
        from a provider, so one that happens to look like a reference must not be expanded.
        """
        if not self.addresses:
            return self.boot
        env, filled = self.boot.env, dict(self.addresses)
        return replace(self.boot, env={name: env[name] for name in env if name not in filled})


@final
class CreateLease(Struct, frozen=True, gc=False, tag=True):
    """Asks a provider to create a machine for a node.

    If `adopt_only` is set, the provider creates nothing.  It only looks for the machine, in case an
    earlier request has created it.
    """

    spec: LogicalNodeSpec
    adopt_only: bool = False
    price_max: float = 0.0
    """The highest acceptable price of the machine, in US dollars per hour.  If none is that cheap,
    the provider returns `CreateDeferred`.
    """
    place: Place | None = None
    """The existing reusable machine to give to this task.  If it is set, no machine is created."""


@final
class LookupEndpoint(Struct, frozen=True, gc=False, tag=True):
    """Ask for the address of the leased machine, which may not have one yet."""

    lease: LeaseFacts


@final
class StartBootstrap(Struct, frozen=True, gc=False, tag=True):
    """Asks a provider to start a node's command on its machine.

    If `adopt_only` is set, the provider starts nothing.  It only looks for the command, in case an
    earlier request has started it.
    """

    session: BootstrapSessionSpec
    adopt_only: bool = False


@final
class BootstrapConvergenceObserved(Struct, frozen=True, gc=False, tag=True):
    """Notifies a provider that a node has joined the cluster, so that its startup is complete."""

    session_id: BootstrapSessionId
    swactor_id: SwactorId


@final
class CancelBootstrap(Struct, frozen=True, gc=False, tag=True):
    """Asks a provider to cancel a node's startup session and end its processes.  This also succeeds
    if there is no such session.
    """

    session_id: BootstrapSessionId


@final
class DestroyLease(Struct, frozen=True, gc=False, tag=True):
    """Asks a provider to destroy a machine.  This also succeeds if the machine is already gone."""

    handle: DestroyHandle


@final
class StopCommand(Struct, frozen=True, gc=False, tag=True):
    """Asks a provider to stop all of a node's processes, but keep its machine and files.  This also
    works if another reconciler has started them.
    """

    lease: LeaseFacts
    life: int
    """Which execution of the node's command to stop.  Executions are numbered in order, and
    afterwards none with this or a lower number may start.
    """


@final
class FetchOutputs(Struct, frozen=True, gc=False, tag=True):
    """Start fetching the node's outputs into `folder`, or ask for the progress of that fetch."""

    lease: LeaseFacts
    paths: tuple[str, ...]
    folder: str


NodeManagerCommand = (
    CreateLease
    | LookupEndpoint
    | StartBootstrap
    | BootstrapConvergenceObserved
    | CancelBootstrap
    | DestroyLease
    | StopCommand
    | FetchOutputs
)


class OperationKind(StrEnum):
    """The type of a call to a provider, such as creating a machine or fetching outputs."""

    CREATE_LEASE = auto()
    LOOKUP_ENDPOINT = auto()
    START_BOOTSTRAP = auto()
    BOOTSTRAP_CONVERGENCE_OBSERVED = auto()
    CANCEL_BOOTSTRAP = auto()
    DESTROY_LEASE = auto()
    STOP_COMMAND = auto()
    FETCH_OUTPUTS = auto()


_KINDS: dict[type[NodeManagerCommand], OperationKind] = {
    CreateLease: OperationKind.CREATE_LEASE,
    LookupEndpoint: OperationKind.LOOKUP_ENDPOINT,
    StartBootstrap: OperationKind.START_BOOTSTRAP,
    BootstrapConvergenceObserved: OperationKind.BOOTSTRAP_CONVERGENCE_OBSERVED,
    CancelBootstrap: OperationKind.CANCEL_BOOTSTRAP,
    DestroyLease: OperationKind.DESTROY_LEASE,
    StopCommand: OperationKind.STOP_COMMAND,
    FetchOutputs: OperationKind.FETCH_OUTPUTS,
}


def kind_of(command: NodeManagerCommand) -> OperationKind:
    """Return the `OperationKind` of a request to a provider, such as creating a machine."""
    return _KINDS[type(command)]


def is_adopt_only(command: NodeManagerCommand) -> bool:
    """Return whether this request to a provider must not create or start anything, but only look
    for what an earlier request may have created or started.
    """
    return (type(command) is CreateLease or type(command) is StartBootstrap) and command.adopt_only


class PlannedEffect(Struct, frozen=True, gc=False):
    """A request that is to be sent to a node's provider, such as to create a machine.

    The reply carries the same `operation` id, so that the two can be matched.
    """

    node: LogicalNodeId
    operation: OperationId
    command: NodeManagerCommand
