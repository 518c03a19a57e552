"""Chooses the tasks of a large sweep that a short status counts instead of listing them.

A few of each kind stay listed, so whatever holds for all or any of the nodes also holds for all or
any of the listed ones.
"""

from collections.abc import Mapping, Sequence

from cluster_reconciler.messages import LogicalNodeId

ALIKE_MAX = 100
"""The most tasks of one kind and group that are all listed."""
EXAMPLES = 5
"""How many tasks of each kind `status` lists if there are more than `ALIKE_MAX`."""

Unlisted = Mapping[LogicalNodeId, Sequence[LogicalNodeId]]
"""Maps a listed task to the unlisted tasks that have its state, its wait and its code."""
NONE_UNLISTED: Unlisted = frozendict()


def tasks_to_hide[T](
    alike: list[T], examples: int, *, have_run: bool, is_tight: bool = False
) -> list[T]:
    """Choose which of many similar tasks the status only counts, instead of listing them.

    The first `examples` tasks stay listed, or with `have_run` the last ones.  A short list is left
    whole, unless `is_tight` says that space is scarce.
    """
    if len(alike) <= ALIKE_MAX and not is_tight:
        return []
    return alike[:-examples] if have_run else alike[examples:]
