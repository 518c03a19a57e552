"""Numbers the rows that clients add to open matrices, and notices when a client has gone."""

from collections.abc import Iterable
from datetime import datetime, timedelta

from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import AddRows
from cluster_reconciler.decider import ExpandedShape, expand_shape
from cluster_reconciler.decider.open_matrix import with_tasks
from cluster_reconciler.decider.retry import later
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, RunNodeGroupSpec, ShapeError
from cluster_reconciler.messages.matrix import Row, Rows, identity_of, why_no_matrix
from cluster_reconciler.messages.shape import NODES_MAX, node_name

_Numbers = dict[tuple[str, ...], int]


class OpenMatrices:
    """Knows the number of each row of an open matrix, and when its client was last heard.

    Neither is stored.  After a takeover, a client gets the whole timeout to come back.
    """

    def __init__(self) -> None:
        self._numbers: dict[NodeGroupId, tuple[Rows, _Numbers]] = {}
        """This cache finds a task's number from its `matrix` values without a search.

        For each group, it holds the rows seen so far and a map from a row's values to its number.
        """
        self._heard_at: dict[NodeGroupId, datetime] = {}

    def add(
        self, request: AddRows, desired: ExpandedShape, now: datetime
    ) -> tuple[ExpandedShape, list[LogicalNodeId]]:
        """Return the shape with the requested rows, and each row's node.  Raises ShapeError."""
        group = _group_called(request.group, desired)
        name, distinct = group.group_id, {identity_of(row): row for row in request.rows}
        if why := why_no_matrix([*distinct.values()], group.boot.env):
            raise ShapeError(f"group {name!r}: {why[0]}; {why[1]}")
        if sum(other.count for other in desired.shape.groups) + len(distinct) > NODES_MAX:
            raise ShapeError(f"a run has at most {NODES_MAX} nodes; start another for these rows")
        known = desired.shape.rows[name]
        indexed, numbers = self._numbers.pop(name, ((), {}))
        if indexed is not known:
            numbers = {identity_of(row): number for number, row in enumerate(known)}
        new: dict[int, Row] = {}
        unused = len(known)
        for identity, row in distinct.items():
            number = numbers.setdefault(identity, unused)
            if number == unused or node_name(name, number) in desired.removed:
                new[number] = row
                unused += number == unused
        if new or name in desired.shape.closed:
            desired = with_tasks(desired, name, new)
        self._numbers[name], self._heard_at[name] = (desired.shape.rows[name], numbers), now
        return desired, [node_name(name, numbers[identity_of(row)]) for row in request.rows]

    def deadlines(self, desired: ExpandedShape, now: datetime) -> dict[NodeGroupId, datetime]:
        """Return when each open matrix closes, unless its client is heard before."""
        return {
            name: later(self._heard_at.get(name, now), desired.lives[name].open_time)
            for name in desired.open
        }

    def wake_at(
        self, other: datetime | None, desired: ExpandedShape, now: datetime
    ) -> datetime | None:
        """Return when the next matrix closes, or `other` if that is earlier or none is open."""
        if not desired.open:
            return other
        return min(filter(None, (other, *self.deadlines(desired, now).values())))

    def abandoned(self, desired: ExpandedShape, now: datetime) -> list[NodeGroupId]:
        """Start the timeout of each new open matrix, and return those whose timeout has passed."""
        if not (desired.open or self._heard_at):
            return []
        self._heard_at = {name: self._heard_at.get(name, now) for name in desired.open}
        return [name for name, end in self.deadlines(desired, now).items() if end <= now]

    def after_standstill(self, span: timedelta) -> None:
        """Extend the timeouts, since no client could be heard while this process was suspended."""
        self._heard_at = {name: later(at, span) for name, at in self._heard_at.items()}


def closed(names: Iterable[str], desired: ExpandedShape) -> ExpandedShape:
    """Return the shape in which the matrices of these groups are closed.  Raises ShapeError."""
    groups = (_group_called(name, desired).group_id for name in names)
    return expand_shape(replace(desired.shape, closed=(*desired.shape.closed, *groups)), desired)


def _group_called(name: str, desired: ExpandedShape) -> RunNodeGroupSpec:
    group = desired.lives.get(NodeGroupId(name))
    if group is None or not group.open_matrix:
        raise ShapeError(f"there is no group {name!r} with open_matrix = true; name such a group")
    return group
