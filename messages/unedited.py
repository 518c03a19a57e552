"""Says whether the groups of a stored run are unedited, although newer defaults may differ."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from cluster_reconciler.messages.group import RunNodeGroupSpec


def is_unedited(stored: Sequence[RunNodeGroupSpec], given: Sequence[RunNodeGroupSpec]) -> bool:
    """Return whether the `given` groups equal the `stored` ones, which may lack new defaults."""
    return len(stored) == len(given) and all(
        was == group or was == group.without_new_defaults()
        for was, group in zip(stored, given, strict=True)
    )


def unedited_groups(
    stored: Iterable[RunNodeGroupSpec], given: Iterable[RunNodeGroupSpec]
) -> frozenset[str]:
    """Return the names of the `given` groups that are unedited, apart from their size."""
    by_name = {group.group_id: group for group in stored}
    return frozenset(
        group.group_id
        for group in given
        if (was := by_name.get(group.group_id)) and is_unedited([was], [_sized_like(was, group)])
    )


def _sized_like(stored: RunNodeGroupSpec, group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    """Return the group with what its run decides: its id, its count and any added rows."""
    matrix = stored.matrix if group.open_matrix else group.matrix
    return replace(group, run_id=stored.run_id, count=stored.count, matrix=matrix)
