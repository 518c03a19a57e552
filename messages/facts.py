"""The known facts about a node, for any provider.  Each observation produces a new record."""

from datetime import datetime
from enum import StrEnum, auto
from typing import TYPE_CHECKING

from msgspec import Struct

from cluster_reconciler.messages.ids import (
    BootstrapSessionId,
    LogicalNodeId,
    NodeGroupId,
    ProviderKind,
    ProviderLeaseId,
    RoleId,
    RunId,
    SwactorId,
)
from cluster_reconciler.messages.money import (
    IS_FREE,
    KEEPS_DISK,
    PRICE,
    RENTED_AT,
    STARTS_ALONE,
    parse_price_or_zero,
)
from cluster_reconciler.messages.shape import LogicalNodeSpec


class NodeStage(StrEnum):
    """A node's stage, from requesting a machine to running, failing or being destroyed."""

    NEW = auto()
    LEASE_REQUESTED = auto()
    LEASE_CREATED = auto()
    ENDPOINT_KNOWN = auto()
    BOOTSTRAP_RUNNING = auto()
    SWACTOR_JOINED = auto()
    HANDED_OFF = auto()
    DORMANT = auto()
    FAILED = auto()
    DESTROYED = auto()


class BootstrapStage(StrEnum):
    """The progress of starting a node's command on its machine.  The normal steps are listed first,
    in order, followed by failures and interruptions.
    """

    CREATED = auto()
    SSH_CONNECTING = auto()
    SSH_READY = auto()
    STDOUT_STREAMING = auto()
    BOOT_CHECKING = auto()
    SWACTOR_STARTING = auto()
    WAITING_FOR_SWACTOR_JOIN = auto()
    CONVERGED = auto()
    CLOSED = auto()
    SSH_CONNECT_FAILED = auto()
    BOOT_CHECK_FAILED = auto()
    START_FAILED = auto()
    SWACTOR_JOIN_FAILED = auto()
    STREAM_ERROR = auto()
    CANCELLED = auto()
    COPYING = auto()
    """Files are being copied to the node's machine.  A provider may report this repeatedly, at any
    point of the startup, to show progress.
    """


class NodeIntent(StrEnum):
    """The goal for a node on its current machine: to run (ACTIVE) or to be removed (DELETING).
    DELETING never becomes ACTIVE again.
    """

    ACTIVE = auto()
    DELETING = auto()


class DestroyHandle(Struct, frozen=True, gc=False):
    """The identifiers that a provider needs to destroy a machine."""

    provider: ProviderKind
    lease_id: ProviderLeaseId
    provider_contract_id: str | None = None

    # Declare a looser signature for type checkers, so that providers may pass plain strings as ids.
    if TYPE_CHECKING:

        def __init__(
            self, provider: str, lease_id: str, provider_contract_id: str | None = None
        ) -> None: ...


class LeaseMetadata(Struct, frozen=True, gc=False):
    """A typed view of the strings that a provider attaches to a machine, such as its price."""

    texts: dict[str, str]

    @property
    def host(self) -> str | None:
        """Return the host name that the provider has reported for the machine, if any."""
        return self.texts.get("host")

    @property
    def address(self) -> str | None:
        """Return the address that other nodes should use for a node that runs on the reconciler's
        own computer, or None if the user has configured none.
        """
        return self.texts.get("address")

    @property
    def price(self) -> float | None:
        """Return the running machine's hourly price: None if the provider gave none, 0 if it is
        invalid.
        """
        return parse_price_or_zero(self.texts[PRICE]) if PRICE in self.texts else None

    @property
    def stopped_price(self) -> float | None:
        """Return the hourly price of keeping the machine powered off with its disk intact.

        The result is 0 if the price is unknown, and None if the machine cannot be kept that way.
        """
        return parse_price_or_zero(self.texts[KEEPS_DISK]) if KEEPS_DISK in self.texts else None

    @property
    def is_rented(self) -> bool:
        """Return whether the machine may cost money."""
        return RENTED_AT in self.texts

    @property
    def is_free_of_charge(self) -> bool:
        """Return whether the machine is borrowed at no cost, as from a shared cluster."""
        return IS_FREE in self.texts

    @property
    def starts_alone(self) -> bool:
        """Return whether the machine can start the node's command by itself, even if no reconciler
        process is running at the time.
        """
        return STARTS_ALONE in self.texts

    @property
    def rented_at(self) -> datetime | None:
        """Return when the machine was rented, or None if that is missing or has no time zone."""
        try:
            since = datetime.fromisoformat(self.texts.get(RENTED_AT, ""))
        except ValueError:
            return None
        return since if since.tzinfo else None


class LeaseFacts(Struct, frozen=True, gc=False):
    """The identifiers and metadata of a machine that a provider has allocated to a node."""

    provider: ProviderKind
    lease_id: ProviderLeaseId
    provider_contract_id: str | None = None
    offer_id: str | None = None
    destroy_handle: DestroyHandle | None = None
    """The ids that the provider needs to destroy the machine.  None means that `provider`,
    `lease_id` and `provider_contract_id` are used.
    """
    provider_metadata: dict[str, str] = {}
    """Extra details about the machine from its provider.  A "host" entry is shown as the machine's
    name, even before it has an address.
    """

    # Declare a looser signature for type checkers, so that providers may pass plain strings as ids.
    if TYPE_CHECKING:

        def __init__(
            self,
            provider: str,
            lease_id: str,
            provider_contract_id: str | None = None,
            offer_id: str | None = None,
            destroy_handle: DestroyHandle | None = None,
            provider_metadata: dict[str, str] = ...,
        ) -> None: ...

    @property
    def metadata(self) -> LeaseMetadata:
        """Return a typed view of the entries of `provider_metadata` that the reconciler uses."""
        return LeaseMetadata(self.provider_metadata)

    @property
    def handle(self) -> DestroyHandle:
        """Return the identifiers that the provider needs to destroy this machine."""
        return self.destroy_handle or DestroyHandle(
            self.provider, self.lease_id, self.provider_contract_id
        )


class SshEndpoint(Struct, frozen=True, gc=False, tag=True):
    """The SSH address and login of a node's machine.  `auth_ref` names a secret, and is not the
    secret itself.
    """

    host: str
    port: int = 22
    user: str = ""
    auth_ref: str = ""


class LocalEndpoint(Struct, frozen=True, gc=False, tag=True):
    """The location of a node that runs on the reconciler's own machine: its directory."""

    directory: str


class HostEndpoint(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """The address (`host`) at which other nodes reach a node.  It has no login details, because the
    provider connects to the machine by its own means.
    """

    host: str
    machine: str | None = None
    """The name by which the user knows the machine that the node runs on."""
    ports: tuple[str, ...] = ()
    """The node's ports that are published on its machine, such as "0.0.0.0:8080->80/tcp"."""
    peer_ports: tuple[tuple[int, int], ...] = ()
    """The NAT mapping: pairs of the node's own port and the port of `host` that others use."""
    hardware: str | None = None
    """The name of the physical host, which several machines may share.

    Only a provider that implements `AvoidsHosts` sets it.
    """
    open_ports: tuple[tuple[int, int], ...] | None = None
    """Each of the node's ports that others can reach, with the port of `host` that leads to it.

    If this is None, either `peer_ports` has all pairs, or the node is not behind NAT.
    """

    def outer_port(self, port: int) -> int | None:
        """Return the port of `host` that leads to the node's `port`, or None if none does."""
        if self.open_ports is not None:
            return dict(self.open_ports).get(port)
        return dict(self.peer_ports).get(port) if self.peer_ports else port


Endpoint = SshEndpoint | LocalEndpoint | HostEndpoint


class BootstrapFacts(Struct, frozen=True, gc=False):
    """Records how far the latest startup of a node's command got.  The record stays after the
    startup has ended.
    """

    session_id: BootstrapSessionId
    last_stage: BootstrapStage = BootstrapStage.CREATED
    last_stdout_seq: int | None = None
    last_stderr_seq: int | None = None
    last_observed_at: datetime | None = None
    furthest_stage: BootstrapStage = BootstrapStage.CREATED
    """The furthest step that the node's startup has reached.  Unlike `last_stage`, it is never a
    failure.
    """


class SwactorFacts(Struct, frozen=True, gc=False):
    """Records when a node joined the cluster, and the member id that it has there."""

    swactor_id: SwactorId
    joined_at: datetime
    handed_off_at: datetime | None = None
    """The time at which the provider was told that the node has joined the cluster, which completes
    the node's startup.
    """


class NodeRecord(Struct, frozen=True, gc=False):
    """The observed state of a node on its current machine, with the spec that it runs."""

    logical_node_id: LogicalNodeId
    run_id: RunId
    group_id: NodeGroupId
    role: RoleId
    desired: LogicalNodeSpec
    """The spec that the node currently runs with.  It is compared with the latest configuration to
    decide whether the node must be restarted.
    """
    stage: NodeStage = NodeStage.NEW
    ready: bool = False
    lease: LeaseFacts | None = None
    connection: Endpoint | None = None
    bootstrap: BootstrapFacts | None = None
    swactor: SwactorFacts | None = None
    failed_reason: str | None = None
    failed_at: datetime | None = None
    """The time of the failure that made the node give up this machine.  Later failures do not
    change it.
    """
    destroyed_at: datetime | None = None
