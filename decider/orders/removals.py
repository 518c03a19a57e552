"""Takes chosen nodes out of a shape's services."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from cluster_reconciler.messages import ClusterShape, NodeGroupId, ShapeError
from cluster_reconciler.messages.addresses import group_of, natural_sort_key
from cluster_reconciler.messages.vacancies import why_not_removable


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
        if why := why_not_removable(group):
            raise ShapeError(f"{name} cannot be removed: {why}")
        groups[group.group_id] = replace(group, count=group.count - 1)
        vacant[group.group_id] = (*vacant.get(group.group_id, ()), _index_of(name))
    after = replace(shape, generation=shape.generation + 1, groups=(*groups.values(),))
    _refuse_if_address_used(after, leaving, {name: group.count for name, group in groups.items()})
    return replace(after, vacant=vacant)


def _refuse_if_address_used(
    shape: ClusterShape, leaving: Mapping[str, None], counts: Mapping[NodeGroupId, int]
) -> None:
    """Raise ShapeError if removing the nodes `leaving` would break an `address:` reference.

    A reference also breaks if its node's index is no longer below the group's count.  A shape file
    cannot describe gaps in the numbering, so such a shape could not be written as a file.
    """
    for group, pairs in shape.references().items():
        for variable, node in pairs:
            if node in leaving:
                raise ShapeError(
                    f"cannot remove {node}: env {variable} of group {group} refers to its address"
                )
            if _index_of(node) >= counts[group_of(node)]:
                raise ShapeError(
                    f"cannot remove these nodes: env {variable} of group {group} asks for the "
                    f"address of {node}, so the count of {group_of(node)} must stay above "
                    f"{_index_of(node)}"
                )


def _index_of(node: str) -> int:
    """Return the number at the end of a node's name, such as 3 for "worker-3"."""
    return natural_sort_key(node)[1]
