"""Says whether the groups of a stored run are unedited, although newer defaults may differ."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cluster_reconciler.messages.group import RunNodeGroupSpec
from cluster_reconciler.messages.ids import RunId
from cluster_reconciler.messages.money import NEXT_RENTAL_OPTIONS


def is_unedited(stored: Sequence[RunNodeGroupSpec], given: Sequence[RunNodeGroupSpec]) -> bool:
    """Return whether the `given` groups equal the `stored` ones, which may lack new defaults."""
    return len(stored) == len(given) and all(
        was == group or was == group.without_new_defaults()
        for was, group in zip(stored, given, strict=True)
    )


def unedited_groups(
    stored: Iterable[RunNodeGroupSpec], given: Iterable[RunNodeGroupSpec]
) -> frozenset[str]:
    """Return the names of the `given` groups whose running nodes no edit concerns."""
    by_name = {group.group_id: _as_its_nodes_run(group) for group in stored}
    return frozenset(
        group.group_id
        for group in given
        if (was := by_name.get(group.group_id)) and is_unedited([was], [_as_its_nodes_run(group)])
    )


def _as_its_nodes_run(group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    """Leave out the run's id, the group's size, and the options that concern only new rentals."""

    def without_rental_options(alone: RunNodeGroupSpec) -> RunNodeGroupSpec:
        options = {k: v for k, v in alone.shape.options.items() if k not in NEXT_RENTAL_OPTIONS}
        return replace(alone, shape=replace(alone.shape, options=options))

    group = group.changed_on_each_provider(without_rental_options)
    matrix = () if group.open_matrix else group.matrix
    return replace(group, run_id=RunId(0), count=0, matrix=matrix)
