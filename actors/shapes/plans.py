"""The result of comparing two shape files, which is also the JSON output of `plan`.

Programs rely on it: fields may be added, but not renamed or removed.
"""

from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.shapes.faults import Caution, Fault

Scalar = str | int | float | bool | None
"""A value of a shape file.  None if there is none."""
NodeChange = Literal["kept", "added", "removed", "replaced"]
"""What happens to a node's machine.  The command of a kept node may be restarted."""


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
    """What an edit of the shape file does to the nodes, with `up --watch`."""

    groups: tuple[str, ...] = ()
    """The changes as lines of text."""


class ValueChange(Struct, frozen=True, gc=False):
    """A changed value.  If it belongs to a group, the group's plan tells its effect."""

    path: str
    old: Scalar
    new: Scalar
    hidden: bool
    """True if a secret in the values is shown as `***`."""
    takes_effect: Literal["at_once", "at_a_new_start"]
    key: str | None = None
    """The short key of its group's kind, such as `time` for the path `shape.options.time`."""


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
    """The nodes whose addresses it needs."""
    may_restart_with: tuple[str, ...] = ()
    """Those of them that may get another address.  Then its kept nodes are restarted."""
    max_unavailable: int | None = None
    """How many of its nodes are replaced at a time.  None: all at once."""
    restarted: int = 0
    """How many of its kept nodes start their command again, on the same machine."""
    changed_in_place: bool = False
    """Its commands go on with other `retries`, `outputs` or the like."""
    is_job: bool = False
    together: bool = False
    parallel: int | None = None
    after: tuple[str, ...] = ()
    keeps_successes: bool = False
    """Only its resources change, so its jobs that have succeeded are not replaced."""


class NodePlan(Struct, frozen=True, gc=False):
    """The change of one node."""

    node: str
    group_id: str
    change: NodeChange
    restarted: bool = False
    """It keeps its machine, and starts its command again."""


class WaitingNode(Struct, frozen=True, gc=False):
    """A lost node that waits for its turn to be restarted."""

    node: str
    cause: str
    waits_for: str


class PlanReport(Struct, frozen=True):
    """What `plan --json` prints.  If there are faults, the fields after `warnings` are not set."""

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
    """What happens to the machines.  The steps of one wave happen at the same time, as far as
    `max_unavailable` allows."""
    waves_complete: bool = True
    waiting: tuple[WaitingNode, ...] = ()
    """Known only with --trace."""
    restarted: int = 0
    """How many of the kept nodes start their command again, on the same machine."""

    @property
    def summary(self) -> str:
        """The counts as text, in which a restarted node is not called kept."""
        others = replace(self.counts, kept=self.counts.kept - self.restarted)
        if not self.restarted:
            return str(others)
        restarted = f"{self.restarted} restarted"
        return restarted if others == ChangeCounts() else f"{others}, {restarted}"


class PlanWithMoves(PlanReport, frozen=True):
    """The plan for a run that is up, which knows the host of each node."""

    moved: int = 0
    moves: tuple[str, ...] = ()
    """Lines about the nodes of removed hosts, which `nodes` leaves out."""
