"""Numbers the nodes of a service from which chosen nodes were removed.

A vacancy is the index of such a node.  A group has the lowest `count` indexes that are not vacant.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import count, islice

from cluster_reconciler.messages.group import RunNodeGroupSpec
from cluster_reconciler.messages.ids import NodeGroupId

Vacancies = dict[NodeGroupId, tuple[int, ...]]


def why_not_removable(group: RunNodeGroupSpec) -> str | None:
    """Return why a chosen node cannot be removed from this group, or None if it can."""
    if group.boot.lifecycle and group.boot.lifecycle.together:
        return "it is in a gang, whose ranks have no gaps; lower the count instead"
    if group.boot.is_job:
        return "it is a job; cancel it instead"
    if group.has_matrix:
        return "it is a row of a matrix; take the row out instead"
    return None


def occupied_indexes(size: int, vacant: Collection[int]) -> list[int]:
    """Return the node indexes of a group with `size` nodes, skipping those of removed nodes.

    For example, size 2 with index 1 `vacant` gives [0, 2].
    """
    skipped = set(vacant)
    return list(islice((index for index in count() if index not in skipped), size))


def effective_vacancies(
    vacant: Mapping[NodeGroupId, Collection[int]], groups: Iterable[RunNodeGroupSpec]
) -> Vacancies:
    """Return the indexes of removed nodes that still leave a gap in each service's numbering, in
    ascending order.
    """
    result = {}
    for group in groups:
        if (own := vacant.get(group.group_id)) and not why_not_removable(group):
            last = max(occupied_indexes(group.count, own), default=0)
            if gaps := sorted({index for index in own if 0 <= index < last}):
                result[group.group_id] = tuple(gaps)
    return result


def remaining_vacancies(
    vacant: Vacancies, old: Iterable[RunNodeGroupSpec], new: Iterable[RunNodeGroupSpec]
) -> Vacancies:
    """Return the indexes of removed nodes that stay unused when the groups change from `old` to
    `new`.  A group that grows reuses its lowest unused indexes first.
    """
    had = {group.group_id: group.count for group in old}
    staying = [g for g in new if g.group_id in vacant and g.group_id in had and g.count > 0]
    left = {g.group_id: vacant[g.group_id][max(g.count - had[g.group_id], 0) :] for g in staying}
    return effective_vacancies(left, staying)
