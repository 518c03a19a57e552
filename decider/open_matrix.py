"""Closes an open matrix, or adds rows to it without checking or expanding those that it has."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from cluster_reconciler.decider.plan import ExpandedShape, expand_shape
from cluster_reconciler.messages import NodeGroupId, RunNodeGroupSpec, ShapeError
from cluster_reconciler.messages.matrix import Row
from cluster_reconciler.messages.shape import build_node_spec, node_name


def with_open_matrix_rows(
    desired: ExpandedShape, name: NodeGroupId, rows: Mapping[int, Row]
) -> ExpandedShape:
    """Return the shape with the validated `rows` added to the group's matrix, which is reopened.

    Each row is given by its number: either that of a removed row, or the next unused one.
    """
    shape, was = desired.shape, desired.lives[name]
    known = shape.rows[name]
    group = replace(was, matrix=was.matrix + tuple(rows.values()), count=was.count + len(rows))
    unknown = tuple(row for number, row in rows.items() if number >= len(known))
    shape = replace(
        shape,
        groups=tuple(group if other.group_id == name else other for other in shape.groups),
        rows=shape.rows | {name: known + unknown},
        closed=tuple(other for other in shape.closed if other != name),
    )
    ids = tuple(node_name(name, number) for number in rows)
    affects_others = name in desired.shape.closed or group.pools != was.pools
    if affects_others or not {*ids}.isdisjoint(shape.cancelled):
        return expand_shape(shape, desired)
    specs = {n: build_node_spec(group, n, row) for n, row in zip(ids, rows.values(), strict=True)}
    servers = (node for _, node in desired.references.get(name, ()))
    return replace(
        desired,
        shape=shape,
        nodes=desired.nodes | specs,
        named_by=desired.named_by | {n: desired.named_by.get(n, ()) + ids for n in servers},
        lives=desired.lives | {name: group},
        members=desired.members | {name: desired.members[name] + ids},
        removed=desired.removed.difference(ids) if len(unknown) < len(rows) else desired.removed,
        grown_from=desired.grown_from or desired.shape,
        added=desired.added + ids,
    )


def close_matrices(names: Iterable[str], desired: ExpandedShape) -> ExpandedShape:
    """Return the shape in which the matrices of these groups are closed.  Raises ShapeError."""
    groups = (find_open_matrix(name, desired).group_id for name in names)
    return expand_shape(replace(desired.shape, closed=(*desired.shape.closed, *groups)), desired)


def find_open_matrix(name: str, desired: ExpandedShape) -> RunNodeGroupSpec:
    """Return the named group, which must have `open_matrix`.  Raises ShapeError."""
    group = desired.lives.get(NodeGroupId(name))
    if group is None or not group.open_matrix:
        raise ShapeError(
            f"cannot add rows or close the matrix: there is no group {name!r} with open_matrix = "
            "true"
        )
    return group
