"""Numbers the rows that clients add to open matrices, and notices when a client has gone."""

from datetime import datetime, timedelta

from cluster_reconciler.decider.notices import MatrixAbandoned, ShapeWanted
from cluster_reconciler.decider.open_matrix import (
    close_matrices,
    find_open_matrix,
    with_open_matrix_rows,
)
from cluster_reconciler.decider.orders.shapes import extend_shape
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.retry import later
from cluster_reconciler.decider.revision import (
    UNCHANGED,
    Revision,
    ShapeProposal,
    Situation,
    revision_with_shape,
)
from cluster_reconciler.messages import (
    LogicalNodeId,
    NodeGroupId,
    RunNodeGroupSpec,
    ShapeError,
    ShapeRefused,
)
from cluster_reconciler.messages.matrix import Row, Rows, row_identity, why_invalid_matrix
from cluster_reconciler.messages.shape import NODES_MAX, node_name

_Numbers = dict[tuple[str, ...], int]


class MatrixPolicy:
    """Adds rows to open matrices, and closes a matrix when the program that feeds it goes silent.

    The time of the last contact is not stored.  After a takeover, that program gets the whole
    timeout to come back.
    """

    def __init__(self) -> None:
        self._numbers: dict[NodeGroupId, tuple[Rows, _Numbers]] = {}
        """This cache finds a task's number from its `matrix` values without a search.

        For each group, it holds the rows seen so far and a map from a row's values to its number.
        """
        self._heard_at: dict[NodeGroupId, datetime] = {}

    def add_rows(
        self, situation: Situation, group: str, rows: Rows
    ) -> tuple[Revision, list[LogicalNodeId]]:
        """Add rows to an open matrix, and also return each row's node.  Raises ShapeRefused."""
        if situation.is_draining:
            raise ShapeRefused("the cluster is stopping: it accepts no more matrix rows")
        old = situation.desired
        desired, names = self._add_rows_to_shape(find_open_matrix(group, old), rows, old)
        self._heard_at[NodeGroupId(group)] = situation.now
        if desired is old:
            return Revision(needs_cycle=True), names
        if desired.added_since(old):
            return extend_shape(situation, desired), names
        return revision_with_shape(desired, ShapeWanted(desired.shape)), names

    def _add_rows_to_shape(
        self, group: RunNodeGroupSpec, rows: Rows, desired: ExpandedShape
    ) -> tuple[ExpandedShape, list[LogicalNodeId]]:
        """Return the shape with any new `rows` added, and the node name of every row."""
        name = group.group_id
        distinct = {row_identity(row): row for row in rows}
        if why := why_invalid_matrix([*distinct.values()], group.boot.env):
            raise ShapeError(f"group {name!r}: {why[0]}; {why[1]}")
        if sum(other.count for other in desired.shape.groups) + len(distinct) > NODES_MAX:
            raise ShapeError(
                f"a run has at most {NODES_MAX} nodes; start another run for these rows"
            )
        known = desired.shape.rows[name]
        indexed, numbers = self._numbers.pop(name, ((), {}))
        if indexed is not known:
            numbers = {row_identity(row): number for number, row in enumerate(known)}
        new: dict[int, Row] = {}
        unused = len(known)
        for identity, row in distinct.items():
            number = numbers.setdefault(identity, unused)
            if number == unused or node_name(name, number) in desired.removed:
                new[number] = row
                unused += number == unused
        if new or name in desired.shape.closed:
            desired = with_open_matrix_rows(desired, name, new)
        self._numbers[name] = desired.shape.rows[name], numbers
        return desired, [node_name(name, numbers[row_identity(row)]) for row in rows]

    def closing_times(self, desired: ExpandedShape, now: datetime) -> dict[NodeGroupId, datetime]:
        """Return when each open matrix will close if its client sends nothing more."""
        return {
            name: later(self._heard_at.get(name, now), desired.lives[name].open_time)
            for name in desired.open
        }

    def close_abandoned(self, situation: Situation) -> Revision:
        """Close each open matrix that has had no request to add rows for its `idle_timeout`.

        A new matrix's timeout starts at the first call that sees the matrix.
        """
        desired = situation.desired
        now = situation.now
        if not (desired.open or self._heard_at):
            return UNCHANGED
        self._heard_at = {name: self._heard_at.get(name, now) for name in desired.open}
        deadlines = self.closing_times(desired, now)
        wake_at = min((end for end in deadlines.values() if end > now), default=None)
        abandoned = [name for name, end in deadlines.items() if end <= now]
        if not abandoned:
            return Revision(wake_at=wake_at)
        offer = ShapeProposal(
            close_matrices(abandoned, desired), [*map(MatrixAbandoned, abandoned)]
        )
        return Revision(offer=offer, wake_at=wake_at)

    def extend_timeouts(self, span: timedelta) -> None:
        """Postpone the closing of idle open matrices by `span`, the time spent suspended.

        No program could add rows while the reconciler was suspended.
        """
        self._heard_at = {name: later(at, span) for name, at in self._heard_at.items()}
