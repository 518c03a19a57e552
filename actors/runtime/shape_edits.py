"""Functions that return a modified copy of a cluster shape."""

from collections.abc import Mapping

from msgspec.structs import replace

from cluster_reconciler.messages import NEXT_GENERATION, ClusterShape, RunId, ShapeError

DEFAULT_RUN = ClusterShape(groups=()).run_id


def in_run(shape: ClusterShape, run_id: RunId) -> ClusterShape:
    """Return the shape with `run_id` in place of the default run id.  Raises ShapeError."""
    if not isinstance(shape, ClusterShape) or shape.run_id != DEFAULT_RUN:
        return shape
    groups = shape.canonical().groups
    moved = (replace(g, run_id=run_id) if g.run_id == DEFAULT_RUN else g for g in groups)
    return replace(shape, run_id=run_id, groups=tuple(moved))


def as_sent(shape: ClusterShape) -> ClusterShape:
    """Return the copy of a program's new shape that goes to the driver.  Raises ShapeError.

    A trace can hold that copy exactly, and the program cannot change it afterwards.
    """
    if not isinstance(shape, ClusterShape):
        raise ShapeError(f"expected a ClusterShape, found {type(shape).__name__}")
    try:
        return shape.typed()
    except ShapeError:
        # The fault may lie in a field that only a first shape sets, and which the driver ignores.
        return shape.with_orders_of(ClusterShape(groups=())).typed()


def scaled(shape: ClusterShape, counts: Mapping[str, int]) -> ClusterShape:
    """Return the next version of the shape, with the node counts in `counts` (by group name).

    Raises ShapeError for an unknown group.
    """
    known = [group.group_id for group in shape.groups]
    if unknown := [name for name in counts if name not in known]:
        groups = ", ".join(known) or "none"
        raise ShapeError(f"there is no group {unknown[0]}; the groups are: {groups}")
    if opened := sorted(shape.added_rows().keys() & counts.keys()):
        raise ShapeError(f"{opened[0]} has one task for each row; add rows, or edit parallel")
    new = (replace(group, count=counts.get(group.group_id, group.count)) for group in shape.groups)
    return replace(shape, groups=tuple(new), generation=NEXT_GENERATION).with_vacancies_of(shape)
