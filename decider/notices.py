"""Defines what a rule tells the user about its decision.

A notice holds only facts.  `actors/reports/notices.py` puts each into words.
"""

from typing import final

from msgspec import Struct

from cluster_reconciler.decider.account import Account
from cluster_reconciler.decider.life import Life
from cluster_reconciler.decider.lives.hosts import Standing
from cluster_reconciler.decider.state import Availability, Gathering
from cluster_reconciler.messages import (
    ClusterShape,
    LogicalNodeId,
    NodeGroupId,
    OrderNodes,
    ProviderKind,
    RunNodeGroupSpec,
)

# -- why the shape has changed --------------------------------------------------------------------


@final
class ShapeWanted(Struct, frozen=True, gc=False, tag=True):
    """The caller has declared this shape."""

    shape: ClusterShape


@final
class Ordered(Struct, frozen=True, gc=False, tag=True):
    """The caller has given this order."""

    order: OrderNodes


@final
class MovesOrdered(Struct, frozen=True, gc=False, tag=True):
    """The set of the nodes that must move to another machine has changed."""

    new: tuple[LogicalNodeId, ...]
    staying: tuple[LogicalNodeId, ...]
    """The nodes that no longer have to move."""


@final
class MatrixAbandoned(Struct, frozen=True, gc=False, tag=True):
    """An open matrix is closed, because its client has been silent for its `idle_timeout`."""

    group: NodeGroupId


@final
class PoolEnlarged(Struct, frozen=True, gc=False, tag=True):
    """A group with `reuse` may rent a machine in place of a stopped one that does not start."""

    group: NodeGroupId


@final
class PinReleased(Struct, frozen=True, gc=False, tag=True):
    """A job that had kept its earlier settings has failed, and runs again with the latest."""

    node: LogicalNodeId


ShapeNotice = ShapeWanted | Ordered | MovesOrdered | MatrixAbandoned | PoolEnlarged | PinReleased

# -- what happens to a node -----------------------------------------------------------------------


@final
class JobOvertaken(Struct, frozen=True, gc=False, tag=True):
    """The job runs again, because a job in its `after` has changed."""


@final
class PresumptionFailed(Struct, frozen=True, gc=False, tag=True):
    """The job runs again, because the repeat of `earlier` may have given other files."""

    earlier: LogicalNodeId


@final
class HostLeft(Struct, frozen=True, gc=False, tag=True):
    """The job leaves its host, either unused or with refunded tries."""

    was: Life
    now: Life
    host: str


@final
class TriesRefunded(Struct, frozen=True, gc=False, tag=True):
    """The task gets tries back, because another provider does better.  Only 0.7.0 did this."""

    was: Life
    now: Life


@final
class FailedOver(Struct, frozen=True, gc=False, tag=True):
    """The task gets all its tries again, on providers where it has not failed."""

    failed_on: tuple[str, ...]
    goes_to: tuple[ProviderKind, ...]


@final
class CalledBack(Struct, frozen=True, gc=False, tag=True):
    """The task stops waiting for the providers of its failover, and gets a last try on any."""

    awaited: tuple[ProviderKind, ...]


@final
class ProviderLeft(Struct, frozen=True, gc=False, tag=True):
    """The waiting task leaves its provider."""

    provider: ProviderKind
    availability: Availability
    """The state of the provider's entry once the task has left."""


@final
class StayOver(Struct, frozen=True, gc=False, tag=True):
    """The node of a service leaves its entry after the `stay`, to try the earlier ones."""

    provider: ProviderKind


@final
class OverParallel(Struct, frozen=True, gc=False, tag=True):
    """The node of a service leaves its entry, which holds more nodes than its `parallel`."""

    provider: ProviderKind
    parallel: int


@final
class NoEntryLeft(Struct, frozen=True, gc=False, tag=True):
    """The unusable machine of a service's node has paused the last entry that was left."""

    node: LogicalNodeId


NodeNotice = (
    JobOvertaken
    | PresumptionFailed
    | HostLeft
    | TriesRefunded
    | FailedOver
    | CalledBack
    | ProviderLeft
    | StayOver
    | OverParallel
    | NoEntryLeft
)

# -- what a policy has found ----------------------------------------------------------------------


@final
class BudgetSpent(Struct, frozen=True, gc=False, tag=True):
    """The run stops, because it has nearly reached `budget.total`."""

    account: Account


@final
class RentalsEnded(Struct, frozen=True, gc=False, tag=True):
    """Only the free providers go on, because the run has nearly reached `budget.total`."""

    account: Account


@final
class HostAvoided(Struct, frozen=True, gc=False, tag=True):
    """A host gets no more jobs of a group."""

    host: str
    group: NodeGroupId
    standing: Standing
    jobs: frozenset[LogicalNodeId]
    """The jobs whose failures are the reason."""


@final
class HostCleared(Struct, frozen=True, gc=False, tag=True):
    """An avoided host gets the group's jobs again."""

    host: str
    group: NodeGroupId


@final
class GatheringChanged(Struct, frozen=True, gc=False, tag=True):
    """A gang's wait for its missing machines has entered another phase."""

    group: RunNodeGroupSpec
    old: Gathering
    new: Gathering
    lacking: frozenset[LogicalNodeId]
    holding: frozenset[LogicalNodeId]
    has_files: bool
    """Whether a member's command has run on a machine that the gang would give back."""


@final
class ProviderSetAside(Struct, frozen=True, gc=False, tag=True):
    """A listed provider gets no more tasks of a job, or only one after each pause."""

    provider: ProviderKind
    group: NodeGroupId
    tasks: frozenset[LogicalNodeId]
    """The tasks whose failures are the reason, or none if its machines were unusable."""
    is_pause: bool = False
    is_setup: bool = False
    """Whether the reason is that the machines of its pool could not be set up."""


@final
class ProviderCleared(Struct, frozen=True, gc=False, tag=True):
    """A provider that was set aside gets the job's tasks again."""

    provider: ProviderKind
    group: NodeGroupId


PolicyNotice = (
    BudgetSpent
    | RentalsEnded
    | HostAvoided
    | HostCleared
    | GatheringChanged
    | ProviderSetAside
    | ProviderCleared
)

ClusterNotice = ShapeNotice | PolicyNotice
