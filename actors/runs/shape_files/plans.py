"""The result of comparing two shape files, which is also the JSON output of `plan`.

Programs rely on it: fields may be added, but not renamed or removed.
"""

from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.faults import Caution, Fault

Scalar = str | int | float | bool | None
"""A single value in a shape file, or None for a value that is not set."""
NodeChange = Literal["kept", "added", "removed", "replaced"]
"""The effect of a plan on a node's machine.  A kept node may still restart its command."""


class ChangeCounts(Struct, frozen=True):
    """The numbers of nodes that a plan keeps, adds, removes and replaces."""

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
    """The lines of text that describe the planned changes to each group's nodes."""


class SettingChange(Struct, frozen=True, gc=False):
    """A setting that differs between the old and the new shape file."""

    path: str
    old: Scalar
    new: Scalar
    hidden: bool
    """Whether the old or new value contains a secret, which is shown as `***`."""
    takes_effect: Literal["at_once", "at_a_new_start"]
    key: str | None = None
    """The provider-specific shorthand for the setting, such as `time` for `shape.options.time`."""


class GroupPlan(Struct, frozen=True):
    """The changes to one group between an old and a new shape file.

    `old_count` is None for an added group, and `new_count` is None for a removed one.
    """

    group_id: str
    old_count: int | None
    new_count: int | None
    counts: ChangeCounts
    changes: tuple[SettingChange, ...]
    renamed_from: str | None = None
    """The name of a removed group that is identical to this added one, which suggests a rename."""
    waits_for: tuple[str, ...] = ()
    """The nodes whose addresses this group needs."""
    may_restart_with: tuple[str, ...] = ()
    """The nodes that this group depends on and that may get a new address under the plan.  The
    group restarts if such an address changes.
    """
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
    """Whether jobs that have succeeded keep their results, as when only resources change."""
    providers: tuple[str, ...] = ()
    """The entries of the job's list of providers, each with its `wait` and `parallel`."""
    only_on: tuple[str, ...] = ()
    """The providers whose tasks restart, if the edit leaves the job's other providers alone."""
    gets_first_list: bool = False
    """Whether a service gets a list of providers, and its nodes must be replaced for that alone."""


class NodePlan(Struct, frozen=True, gc=False):
    """The planned change to one node: whether it is kept, added, removed or replaced."""

    node: str
    group_id: str
    change: NodeChange
    restarted: bool = False
    """Whether the node keeps its machine but restarts its command."""


class WaitingNode(Struct, frozen=True, gc=False):
    """A node that is down and has not been restarted yet, with why it went down and what it is
    waiting for.
    """

    node: str
    cause: str
    waits_for: str


class JobPlan(Struct, frozen=True):
    """Says whether a job is done, and whether `up --resume` or `up --stale` would run it."""

    node: str
    group: str
    values: dict[str, str]
    state: Literal["done", "stale", "not_done", "cancelled"]
    reasons: tuple[str, ...]
    """The reasons why the job's result or unfinished work is out of date, or is made again."""
    runs: bool


class PlanReport(Struct, frozen=True):
    """The changes between two shape files, as `plan --json` prints them.

    If a file is invalid, the report has only the errors and warnings.
    """

    new: str
    old: str | None
    valid: bool = True
    exit_code: int = 0
    faults: tuple[Fault, ...] = ()
    warnings: tuple[Caution, ...] = ()
    run_id: int | None = None
    name: str = ""
    """The name of the run, or an empty string if the run has only a numeric id."""
    old_generation: int | None = None
    generation: int | None = None
    changed: bool = False
    counts: ChangeCounts = ChangeCounts()
    groups: tuple[GroupPlan, ...] = ()
    nodes: tuple[NodePlan, ...] = ()
    settings: tuple[SettingChange, ...] = ()
    refused_providers: tuple[str, ...] = ()
    """The providers that the new shape file uses but the running cluster was not started with.  If
    there are any, the cluster must be restarted to use that file.
    """
    waves: tuple[dict[str, object], ...] = ()
    """The steps of the plan, in successive waves.  The steps of one wave run concurrently, within
    the limit of `max_unavailable`.
    """
    waves_complete: bool = True
    waiting: tuple[WaitingNode, ...] = ()
    """The lost nodes that are waiting to be restarted.  They are known only with --trace."""
    jobs: tuple[JobPlan, ...] = ()
    """The jobs, as their records show them.  They are known only with --resume or --stale."""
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
    """Lines of text that describe which nodes must move because their hosts were removed.  These
    moves do not appear in the `nodes` field.
    """
