"""Chooses the tasks of a large sweep that a short status counts instead of listing them.

These are tasks that have not begun, and tasks that have succeeded.  A few of each kind stay listed,
so whatever holds for all or any of the nodes also holds for all or any of the listed ones.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType

from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.messages import Fetched, LogicalNodeId, NodeGroupId

ALIKE_MAX = 100
"""The most tasks of one kind and group that are all listed."""
EXAMPLES = 5
"""How many tasks of each kind `status` lists if there are more than `ALIKE_MAX`."""

Unlisted = Mapping[LogicalNodeId, Sequence[LogicalNodeId]]
"""Maps a listed task to the unlisted tasks that have its state, its wait and its code."""
NONE_UNLISTED: Unlisted = MappingProxyType({})


def unlisted_tasks(
    state: ClusterState, desired: ExpandedShape, groups: Groups, examples: int
) -> Unlisted:
    """Return all tasks of a frequent kind, except the next in line and the latest successes."""
    unlisted = {}
    for name, group in desired.lives.items():
        is_sweep = group.boot.is_job and name not in desired.pools.values()
        if not is_sweep or group.count <= ALIKE_MAX:
            continue
        if group.boot.lifecycle and group.boot.lifecycle.together:
            continue  # The result of a gang's member depends on all the others.
        for alike in _kinds(name, state, desired, groups):
            if len(alike) > max(ALIKE_MAX, examples):
                unlisted[alike[0]] = alike[examples:]
    return unlisted


def _kinds(
    group: NodeGroupId, state: ClusterState, desired: ExpandedShape, groups: Groups
) -> Iterator[list[LogicalNodeId]]:
    """Yield the group's tasks that have not begun, and its successes by what they ran.

    This is all that a short status does for each task, so it calls no Python function.
    """
    nodes, members, stopped = state.nodes, desired.members[group], desired.stopped
    conditions = groups.members[group]
    pins = {name: index for index, pin in enumerate(desired.shape.pinned) for name in pin.nodes}
    succeeded = Condition.SUCCEEDED
    queued = []
    successes: dict[object, list[LogicalNodeId]] = defaultdict(list)
    for name in members:
        if name in stopped:
            continue
        node = nodes.get(name)
        if node is None:
            queued.append(name)
        elif succeeded in conditions[name] and (life := node.life):
            missing = life.fetch.missing if type(life.fetch) is Fetched else ()
            successes[life.code, life.version, pins.get(name), missing].append(name)
    yield queued
    yield from (names[::-1] for names in successes.values())
