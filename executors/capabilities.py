"""Detects which optional methods a provider implements.  No other module tests for them."""

import inspect
import weakref
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, get_args

from msgspec import Struct

from cluster_reconciler.executors.checkpoints import CopiesCheckpoints
from cluster_reconciler.executors.fleet import AvoidsHosts, ChangesSettings, HasHosts, KeepsSlots
from cluster_reconciler.executors.images import RunsImages
from cluster_reconciler.executors.inside import OpensNodes, SyncsNodes
from cluster_reconciler.executors.live import HasLiveSources
from cluster_reconciler.executors.machines import Prepaid, traits_of
from cluster_reconciler.executors.outages import HasOutages, KeepsOutputs, ReadsEnds, RescuesFiles
from cluster_reconciler.executors.provider import (
    DescribesNodes,
    FetchesOutputs,
    FinishesJobs,
    GivesNotices,
    HearsAmendments,
    KeepsNodes,
    KnowsExitCodes,
    LendsMachines,
    LimitsStopTime,
    ListsRuns,
    LocksRuns,
    NotesTurns,
    Provider,
    RenewsInputs,
    RunsLives,
    ShowsRoom,
)
from cluster_reconciler.executors.renting import (
    Diagnoses,
    FindsNamesakes,
    HasTimers,
    Offer,
    Prices,
    RefusesGroups,
    Rents,
    ShapeToRent,
)
from cluster_reconciler.executors.support.unattended_jobs import UnattendedJobs
from cluster_reconciler.executors.usage import MeasuresNodes
from cluster_reconciler.messages import (
    AttemptIdentity,
    CreateDeferred,
    DesiredNodeShape,
    LogicalNodeSpec,
    RunNodeGroupSpec,
)
from cluster_reconciler.messages.provider_lists import Supply


class RentalAccount(Struct, frozen=True):
    """Where a provider rents its machines, in the terms of a shape file and without any secret."""

    kind: str
    settings: dict[str, str]
    """The keys of the provider's table that decide which machines it sees."""
    owner: str = ""


def rental_account_of(source: object) -> RentalAccount | None:
    """Return the account that a provider or its `Machines` declare, if any."""
    account = getattr(source, "rental_account", None)
    return account if isinstance(account, RentalAccount) else None


class Capabilities(Struct, frozen=True):
    """Says which optional features a provider supports, and gives typed access to them.

    Most fields correspond to an optional interface.  For example, `hosts` is the provider itself if
    it implements `HasHosts`, and None if it does not.
    """

    amendments: HearsAmendments | None = None
    avoidance: AvoidsHosts | None = None
    copies: CopiesCheckpoints | None = None
    credit: Prepaid | None = None
    descriptions: DescribesNodes | None = None
    diagnosis: Diagnoses | None = None
    ends: ReadsEnds | None = None
    exec: OpensNodes | None = None
    exit_codes: KnowsExitCodes | None = None
    finishing: FinishesJobs | None = None
    hosts: HasHosts | None = None
    images: RunsImages | None = None
    kept_outputs: KeepsOutputs | None = None
    live_settings: ChangesSettings | None = None
    live_sources: HasLiveSources | None = None
    lives: RunsLives | None = None
    locks: LocksRuns | None = None
    name_collisions: FindsNamesakes | None = None
    notices: GivesNotices | None = None
    outages: HasOutages | None = None
    outputs: FetchesOutputs | None = None
    pools: LendsMachines | None = None
    refusals: RefusesGroups | None = None
    renewal: RenewsInputs | None = None
    renting: Rents | None = None
    rescues: RescuesFiles | None = None
    room: ShowsRoom | None = None
    runs: ListsRuns | None = None
    slots: KeepsSlots | None = None
    stop_time: LimitsStopTime | None = None
    syncs: SyncsNodes | None = None
    takeover: KeepsNodes | None = None
    timers: HasTimers | None = None
    turns: NotesTurns | None = None
    usage: MeasuresNodes | None = None

    boot_options: Collection[str] = ()
    """The optional `BootSpec` settings that the provider implements, such as "stop_signal"."""
    copies_snapshots: bool = False
    """Whether the provider gives a plain service the snapshot that its start request names."""
    prices: Prices = "unknown"
    """Whether the provider's machines are "free", or have "known" or "unknown" prices.  A run with
    a budget cannot use a provider whose prices are unknown.
    """
    supply: Supply = Supply.OTHER
    """What limits the number of the provider's machines."""
    prepare_lease: (
        Callable[[AttemptIdentity, LogicalNodeSpec, float], CreateDeferred | None] | None
    ) = None
    """The provider's optional hook that runs before a machine is created, and may postpone the
    creation.  It is used even if the provider lacks the other methods of the `Rents` protocol.
    """
    shape_to_rent: ShapeToRent | None = None
    first_offers: Callable[[DesiredNodeShape, int], Sequence[Offer]] | None = None
    """The provider's optional method that lists machines for rent, and may stop searching once it
    has found the given number.
    """
    send_unread_to: Callable[[Callable[[AttemptIdentity, str, int, str], None]], None] | None = None
    """The provider's optional method for recovering log lines that this reconciler has not
    received, as from a job that ran while no reconciler was connected.

    The method takes a callback, which later gets (attempt, stream, line number, text) for each
    line.
    """
    why_never_starts_unwatched: Callable[[RunNodeGroupSpec], str] | None = None
    """The provider's optional method that answers for the groups which `why_never_starts` skips,
    if the reconciler may leave before the cause shows.
    """
    why_never_starts: Callable[[RunNodeGroupSpec], str] | None = None
    """The provider's optional method that asks its scheduler whether a group could ever get
    machines.  It returns the cause and the remedy if not, and otherwise "".  It may skip a group
    whose own request for machines would show the cause at once.
    """
    withdraw_start: Callable[[AttemptIdentity], None] | None = None
    """The provider's optional method that ends a queued job's life, unless its command has begun.
    It must neither block nor raise.
    """
    work_on_login: Callable[[], str] | None = None
    """The provider's optional method that begins the work which only a reconciler on the login node
    can do.  It returns what is unfinished, or "".  It must neither wait for that work nor raise.
    """
    doubts_loss: Callable[[AttemptIdentity], bool] | None = None
    """The provider's optional method that says whether a machine which its latest listing omits may
    still exist.  It must neither block nor raise.
    """
    unattended_jobs: UnattendedJobs = UnattendedJobs.TIMED
    """What the user chose when the provider was created."""
    rental_account: RentalAccount | None = None
    """Where `gc` finds the provider's machines without a shape file, for the built-in clouds."""
    lacks_shared_disk: bool = False
    """Whether the provider has found that its jobs do not see the disk that should keep results."""
    links_inputs: bool = False
    """Whether nodes get links to the user's `inputs` instead of copies."""
    reads_ended_machines: bool = False
    """Whether the provider can deliver a node's unread log lines (through `send_unread_to`) even
    after its machine has ended.
    """
    destroys_at_any_time: bool = False
    """Whether `destroy_lease` may run beside a call of the same attempt that has timed out."""

    @staticmethod
    def of(provider: object) -> Capabilities:
        """Detect a provider's capabilities.  The protocol checks are cached for each provider."""
        parts: dict[str, Any] = dict.fromkeys(_implemented_protocols(provider), provider)
        prices: Any = getattr(provider, "machine_prices", None)
        supply = getattr(provider, "machine_supply", None)
        jobs = getattr(provider, "unattended_jobs", None)
        return Capabilities(
            **parts,
            boot_options=getattr(provider, "boot_options", ()),
            copies_snapshots=getattr(provider, "copies_snapshots", False) is True,
            prices=prices if prices in ("free", "known") else "unknown",
            supply=supply if isinstance(supply, Supply) else Supply.OTHER,
            prepare_lease=getattr(provider, "prepare_lease", None),
            shape_to_rent=getattr(provider, "shape_to_rent", None),
            first_offers=getattr(provider, "first_offers", None),
            send_unread_to=getattr(provider, "send_unread_to", None),
            why_never_starts=getattr(provider, "why_never_starts", None),
            why_never_starts_unwatched=getattr(provider, "why_never_starts_unwatched", None),
            withdraw_start=getattr(provider, "withdraw_start", None),
            work_on_login=getattr(provider, "work_on_login", None),
            doubts_loss=getattr(provider, "doubts_loss", None),
            destroys_at_any_time=_declares(provider, "destroys_at_any_time"),
            unattended_jobs=next((j for j in UnattendedJobs if j == jobs), UnattendedJobs.TIMED),
            rental_account=rental_account_of(provider),
            lacks_shared_disk=bool(getattr(provider, "lacks_shared_disk", False)),
            links_inputs=bool(getattr(provider, "links_inputs", False)),
            reads_ended_machines=bool(getattr(provider, "reads_ended_machines", False)),
        )

    @property
    def is_paid(self) -> bool:
        """Return whether the provider's machines may cost money."""
        return self.prices != "free"


class MachinesCapabilities(Struct, frozen=True):
    """Says which of the optional `Machines` methods a cloud plug-in implements, one flag per
    method.

    An older plug-in may have an unrelated method with one of these names.  So every flag except
    `diagnose` is False unless the plug-in opts in by declaring `Traits`.
    """

    diagnose: bool
    account_keys: bool
    create_avoiding: bool
    create_with_starter: bool
    credit: bool
    first_offers: bool
    resume: bool
    boot_log: bool
    is_gone: bool

    @staticmethod
    def of(machines: object) -> MachinesCapabilities:
        """Detect which optional methods a `Machines` object has."""
        names = MachinesCapabilities.__struct_fields__
        counted = names if traits_of(machines) else ("diagnose",)
        return MachinesCapabilities(
            *(name in counted and callable(getattr(machines, name, None)) for name in names)
        )


PROTOCOLS: dict[str, type] = {
    name: part
    for name, annotation in Capabilities.__annotations__.items()
    for part in get_args(annotation)
    if getattr(part, "_is_protocol", False)
}
"""The protocol class of each optional feature, by its field name in `Capabilities`."""

_implemented: dict[int, list[str]] = {}
"""A cache of the names of the protocols that each provider implements.

The key is the provider's `id`, since it may be unhashable and must not be kept alive.
"""


def missing_takeover_members(provider: object) -> list[str]:
    """Return the members of `KeepsNodes` that a provider lacks, if it seems meant for takeovers."""
    members = ("unattended", "expect")
    is_meant = any(getattr(provider, name, None) for name in (*members, "finishes_jobs"))
    if not is_meant or Capabilities.of(provider).takeover is not None:
        return []
    # Ignore `__getattr__`, as the check of a protocol does.
    return [name for name in members if inspect.getattr_static(provider, name, None) is None]


def _declares(provider: object, flag: str) -> bool:
    """Return whether the provider itself sets this flag.

    A wrapper that forwards all attributes does not count, because its own methods may not comply.
    """
    is_set = getattr(provider, flag, False) is True
    return is_set and inspect.getattr_static(provider, flag, None) is not None


def _implemented_protocols(provider: object) -> list[str]:
    """Return the names of the optional interfaces that the provider implements, using a cache."""
    if (names := _implemented.get(id(provider))) is None:
        names = [name for name, protocol in PROTOCOLS.items() if isinstance(provider, protocol)]
        # Remove the cache entry when the provider is freed, because Python may reuse its `id`.  A
        # provider that does not support weak references raises TypeError, and is not cached.
        with suppress(TypeError):
            weakref.finalize(provider, _implemented.pop, id(provider), None)
            _implemented[id(provider)] = names
    return names


def capabilities_by_kind[T](
    providers: Iterable[Provider], part: Callable[[Capabilities], T | None]
) -> dict[str, T]:
    """Collect one optional feature from all providers that have it, keyed by `provider.kind`.

    `part` picks the feature out of a provider's capabilities, as in `lambda can: can.prices`.
    """
    parts = {provider.kind: part(Capabilities.of(provider)) for provider in providers}
    return {kind: capability for kind, capability in parts.items() if capability is not None}
