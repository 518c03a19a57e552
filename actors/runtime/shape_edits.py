"""Functions that return a modified copy of a cluster shape."""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.messages import (
    NEXT_GENERATION,
    ClusterShape,
    RunId,
    RunNodeGroupSpec,
    ShapeError,
)
from cluster_reconciler.messages.default_kind import (
    KEPT_SERVICE,
    unedited_services,
    with_services,
)

DEFAULT_RUN = ClusterShape(groups=()).run_id


def with_run_id(shape: ClusterShape, run_id: RunId) -> ClusterShape:
    """Return the shape with `run_id` in place of the default run id.  Raises ShapeError."""
    if not isinstance(shape, ClusterShape) or shape.run_id != DEFAULT_RUN:
        return shape
    groups = shape.canonical().groups
    moved = (replace(g, run_id=run_id) if g.run_id == DEFAULT_RUN else g for g in groups)
    return replace(shape, run_id=run_id, groups=tuple(moved))


def with_kept_services(
    shape: ClusterShape, default_jobs: frozenset[str], earlier: Iterable[RunNodeGroupSpec]
) -> ClusterShape:
    """Keep each of `default_jobs` a service that is an unedited one among the `earlier` groups.

    Otherwise the program of a run that 0.11.0 began would restart those nodes.
    """
    jobs = tuple(g for g in shape.groups if g.group_id in default_jobs and g.boot.is_job)
    if not (jobs and (kept := unedited_services(jobs, earlier))):
        return shape
    for name in sorted(kept):
        logger.warning("group {}: {}", name, KEPT_SERVICE)
    return replace(shape, groups=with_services(shape.groups, kept))


def copy_shape_for_driver(shape: ClusterShape) -> ClusterShape:
    """Return a type-checked copy of a new shape, to send to the driver.  Raises ShapeError.

    The copy can be recorded exactly for `replay`, and the calling program cannot change it.
    """
    if not isinstance(shape, ClusterShape):
        raise ShapeError(f"shape: expected a ClusterShape, found {type(shape).__name__}")
    try:
        return shape.typed()
    except ShapeError:
        # Try again without the fields that the driver ignores in an update, such as the list of
        # stopped nodes.  An invalid value in one of those should not fail the update.
        return shape.with_orders_of(ClusterShape(groups=())).typed()


def scaled_shape(shape: ClusterShape, counts: Mapping[str, int]) -> ClusterShape:
    """Return the next version of the shape, with the node counts in `counts` (by group name).

    Raises ShapeError for an unknown group.
    """
    known = [group.group_id for group in shape.groups]
    if unknown := [name for name in counts if name not in known]:
        groups = ", ".join(known) or "none"
        raise ShapeError(f"there is no group {unknown[0]}; the groups are: {groups}")
    if opened := sorted(shape.added_rows().keys() & counts.keys()):
        raise ShapeError(
            f"{opened[0]} has one task for each row of its open matrix, so it cannot be scaled; "
            "add rows, or edit `parallel`"
        )
    new = (replace(group, count=counts.get(group.group_id, group.count)) for group in shape.groups)
    return replace(shape, groups=tuple(new), generation=NEXT_GENERATION).with_vacancies_of(shape)
