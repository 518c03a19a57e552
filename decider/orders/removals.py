"""Takes chosen nodes out of a shape's services."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from cluster_reconciler.messages import ClusterShape, NodeGroupId, ShapeError
from cluster_reconciler.messages.addresses import group_of, natural_order
from cluster_reconciler.messages.vacancies import why_no_vacancies


def without_nodes(shape: ClusterShape, names: Iterable[str]) -> ClusterShape:
    """Return the next version of the shape, which lacks these nodes.  Raises ShapeError."""
    groups = {group.group_id: group for group in shape.groups}
    nodes = {*shape.expand()}
    vacant, leaving = dict(shape.vacant), dict.fromkeys(names)
    if not leaving:
        raise ShapeError("nothing to remove: name a node")
    for name in leaving:
        if name not in nodes and name in shape.group_ids():
            raise ShapeError(f"{name} is a group; name its nodes, or scale it to 0")
        if name not in nodes or (group := groups.get(group_of(name))) is None:
            raise ShapeError(f"there is no node {name!r} to remove")
        if why := why_no_vacancies(group):
            raise ShapeError(f"{name} cannot be removed: {why}")
        groups[group.group_id] = replace(group, count=group.count - 1)
        vacant[group.group_id] = (*vacant.get(group.group_id, ()), _index_of(name))
    after = replace(shape, generation=shape.generation + 1, groups=(*groups.values(),))
    _refuse_addressed(after, leaving, {name: group.count for name, group in groups.items()})
    return replace(after, vacant=vacant)


def _refuse_addressed(
    shape: ClusterShape, leaving: Mapping[str, None], counts: Mapping[NodeGroupId, int]
) -> None:
    """Raise ShapeError if an `address:` names a node that leaves, or one beyond its group's count.

    The latter would make the shape invalid as a file, which knows no vacancies.
    """
    for group, pairs in shape.references().items():
        for variable, node in pairs:
            asks = f"env {variable} of group {group} asks for"
            if node in leaving:
                raise ShapeError(f"{node} cannot be removed: {asks} its address")
            if _index_of(node) >= counts[group_of(node)]:
                raise ShapeError(
                    f"{asks} the address of {node}, so the count of {group_of(node)} "
                    f"must stay above {_index_of(node)}"
                )


def _index_of(node: str) -> int:
    return natural_order(node)[1]
