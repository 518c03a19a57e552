"""What is known of a node, whatever its provider.  Each new observation makes a new record."""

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
    as_price,
)
from cluster_reconciler.messages.shape import LogicalNodeSpec


class NodeStage(StrEnum):
    """How far an attempt has come.  Retries are kept apart, in `RetryState`."""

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
    """How far a bootstrap session has come: first the steps in order, then the ways to end."""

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
    """More of the node's files have been copied.  This may repeat, and is not an ordered step."""


class NodeIntent(StrEnum):
    """Whether the attempt is to run or to be deleted.  DELETING never becomes ACTIVE again."""

    ACTIVE = auto()
    DELETING = auto()


class DestroyHandle(Struct, frozen=True, gc=False):
    """All that a provider needs to end a lease."""

    provider: ProviderKind
    lease_id: ProviderLeaseId
    provider_contract_id: str | None = None

    if TYPE_CHECKING:  # Providers may write plain strings for the ids.

        def __init__(
            self, provider: str, lease_id: str, provider_contract_id: str | None = None
        ) -> None: ...


class LeaseMetadata(Struct, frozen=True, gc=False):
    """Reads `LeaseFacts.provider_metadata`, which is stored as strings."""

    texts: dict[str, str]

    @property
    def host(self) -> str | None:
        """Return the machine's name."""
        return self.texts.get("host")

    @property
    def address(self) -> str | None:
        """Return where other nodes reach a local node."""
        return self.texts.get("address")

    @property
    def price(self) -> float | None:
        """Return the full hourly price, None if the lease has none,
        or 0 if the value is invalid."""
        return as_price(self.texts[PRICE]) if PRICE in self.texts else None

    @property
    def stopped_price(self) -> float | None:
        """Return the hourly price while stopped: None if no disk is kept, and 0 if unknown."""
        return as_price(self.texts[KEEPS_DISK]) if KEEPS_DISK in self.texts else None

    @property
    def is_rented(self) -> bool:
        """Return whether the machine may cost money."""
        return RENTED_AT in self.texts

    @property
    def is_free(self) -> bool:
        """Return whether the machine is borrowed at no cost, as from a shared cluster."""
        return IS_FREE in self.texts

    @property
    def starts_alone(self) -> bool:
        """Return whether the machine can start its command without a reconciler."""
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
    """A lease that exists at a provider."""

    provider: ProviderKind
    lease_id: ProviderLeaseId
    provider_contract_id: str | None = None
    offer_id: str | None = None
    destroy_handle: DestroyHandle | None = None
    """The data needed to end the lease.  With None, `handle` builds it from the other fields."""
    provider_metadata: dict[str, str] = {}
    """Extra details from the provider.  A "host" entry is shown as the machine's name at once."""

    if TYPE_CHECKING:  # Providers may write plain strings for the ids.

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
        """Return what a provider needs to end this lease."""
        return self.destroy_handle or DestroyHandle(
            self.provider, self.lease_id, self.provider_contract_id
        )


class SshEndpoint(Struct, frozen=True, gc=False, tag=True):
    """A node that is reached through SSH.  `auth_ref` is the name of a secret, not the secret."""

    host: str
    port: int = 22
    user: str = ""
    auth_ref: str = ""


class LocalEndpoint(Struct, frozen=True, gc=False, tag=True):
    """A node on this machine, and its directory."""

    directory: str


class HostEndpoint(Struct, frozen=True, gc=False, tag=True, omit_defaults=True):
    """A node that its provider reaches in its own way.  Other nodes reach it at `host`."""

    host: str
    # Defaults are not encoded, so the checksums in older traces stay valid.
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


Endpoint = SshEndpoint | LocalEndpoint | HostEndpoint


class BootstrapFacts(Struct, frozen=True, gc=False):
    """What is known of the attempt's latest bootstrap session, which may have ended."""

    session_id: BootstrapSessionId
    last_stage: BootstrapStage = BootstrapStage.CREATED
    last_stdout_seq: int | None = None
    last_stderr_seq: int | None = None
    last_observed_at: datetime | None = None
    furthest_stage: BootstrapStage = BootstrapStage.CREATED
    """The furthest normal stage that was reached.  Unlike `last_stage`, it is never a failure."""


class SwactorFacts(Struct, frozen=True, gc=False):
    """The node's membership of the swarm."""

    swactor_id: SwactorId
    joined_at: datetime
    handed_off_at: datetime | None = None
    """When the provider was notified that the node has joined, which happens once."""


class NodeRecord(Struct, frozen=True, gc=False):
    """All that is known of one attempt."""

    logical_node_id: LogicalNodeId
    run_id: RunId
    group_id: NodeGroupId
    role: RoleId
    desired: LogicalNodeSpec
    """The spec that this attempt was started with.  If the shape differs, the node is replaced."""
    stage: NodeStage = NodeStage.NEW
    ready: bool = False
    lease: LeaseFacts | None = None
    connection: Endpoint | None = None
    bootstrap: BootstrapFacts | None = None
    swactor: SwactorFacts | None = None
    failed_reason: str | None = None
    failed_at: datetime | None = None
    """When the attempt failed for the first time.  It is then replaced."""
    destroyed_at: datetime | None = None
