"""The result of comparing two shape files, which is also the JSON output of `plan`.

Programs rely on it: fields may be added, but not renamed or removed.
"""

from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.shapes.faults import Caution, Fault

Scalar = str | int | float | bool | None
"""A single value in a shape file, or None for a value that is not set."""
NodeChange = Literal["kept", "added", "removed", "replaced"]
"""The effect of a plan on a node's machine.  A kept node may still restart its command."""


class ChangeCounts(Struct, frozen=True):
    """The number of nodes for each kind of change."""

    kept: int = 0
    added: int = 0
    removed: int = 0
    replaced: int = 0

    def __str__(self) -> str:
        counts = ((getattr(self, name), name) for name in ChangeCounts.__struct_fields__)
        return ", ".join(f"{count} {name}" for count, name in counts if count) or "no nodes"


class PlanSummary(ChangeCounts, frozen=True):
    """A summary of how an edit of the shape file changes the nodes, for `up --watch`."""

    groups: tuple[str, ...] = ()
    """The changes as lines of text."""


class ValueChange(Struct, frozen=True, gc=False):
    """A setting that differs between the old and the new shape file."""

    path: str
    old: Scalar
    new: Scalar
    hidden: bool
    """True if a secret in the values is shown as `***`."""
    takes_effect: Literal["at_once", "at_a_new_start"]
    key: str | None = None
    """The setting's short key, if its kind has one, such as `time` for `shape.options.time`."""


class GroupPlan(Struct, frozen=True):
    """The changes of one group.  A count is None if that file does not have the group."""

    group_id: str
    old_count: int | None
    new_count: int | None
    counts: ChangeCounts
    changes: tuple[ValueChange, ...]
    renamed_from: str | None = None
    """A removed group that was the same except for its name."""
    waits_for: tuple[str, ...] = ()
    """The nodes whose addresses this group needs."""
    may_restart_with: tuple[str, ...] = ()
    """The nodes in `waits_for` whose address may change, which would restart this group."""
    max_unavailable: int | None = None
    """The number of nodes that are replaced at a time, or None for all at once."""
    restarted: int = 0
    """The number of kept nodes that restart their command on the same machine."""
    changed_in_place: bool = False
    """Whether settings such as `retries` or `outputs` change without a restart."""
    is_job: bool = False
    together: bool = False
    parallel: int | None = None
    after: tuple[str, ...] = ()
    keeps_successes: bool = False
    """Whether jobs that have succeeded keep their results, because only resources change."""


class NodePlan(Struct, frozen=True, gc=False):
    """The change of one node."""

    node: str
    group_id: str
    change: NodeChange
    restarted: bool = False
    """Whether the node keeps its machine but restarts its command."""


class WaitingNode(Struct, frozen=True, gc=False):
    """A lost node that waits for its turn to be restarted."""

    node: str
    cause: str
    waits_for: str


class PlanReport(Struct, frozen=True):
    """The output of `plan --json`.  If there are faults, the fields after `warnings` are unset."""

    new: str
    old: str | None
    valid: bool = True
    exit_code: int = 0
    faults: tuple[Fault, ...] = ()
    warnings: tuple[Caution, ...] = ()
    run_id: int | None = None
    name: str = ""
    """The name of the run.  Empty if it has only a number."""
    old_generation: int | None = None
    generation: int | None = None
    changed: bool = False
    counts: ChangeCounts = ChangeCounts()
    groups: tuple[GroupPlan, ...] = ()
    nodes: tuple[NodePlan, ...] = ()
    settings: tuple[ValueChange, ...] = ()
    refused_providers: tuple[str, ...] = ()
    """Providers that a running cluster lacks.  It must be restarted to use the new file."""
    waves: tuple[dict[str, object], ...] = ()
    """The steps of the plan, in successive waves.  The steps of one wave run concurrently, within
    the limit of `max_unavailable`.
    """
    waves_complete: bool = True
    waiting: tuple[WaitingNode, ...] = ()
    """The lost nodes that are waiting to be restarted.  They are known only with --trace."""
    restarted: int = 0
    """How many of the kept nodes start their command again, on the same machine."""

    @property
    def summary(self) -> str:
        """Return the node counts as text, listing restarted nodes separately from kept ones."""
        others = replace(self.counts, kept=self.counts.kept - self.restarted)
        if not self.restarted:
            return str(others)
        restarted = f"{self.restarted} restarted"
        return restarted if others == ChangeCounts() else f"{others}, {restarted}"


class PlanWithMoves(PlanReport, frozen=True):
    """A plan for a running cluster, which also lists the nodes that must leave removed hosts."""

    moved: int = 0
    moves: tuple[str, ...] = ()
    """Text lines that describe the nodes moving off removed hosts, which `nodes` leaves out."""
