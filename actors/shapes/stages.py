"""Which groups have machines at the same time, given their `after`."""

from collections.abc import Mapping
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter

from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.kind import GroupTable


def stages_of(groups: Mapping[Path, GroupTable]) -> dict[Path, int]:
    """For each group, the length of the longest chain of jobs that it waits for."""
    waits = {group.group_id: group.after for group in groups.values() if group.after}
    stages: dict[str, int] = {}
    with suppress(CycleError):  # That has its own fault.
        for name in TopologicalSorter(waits).static_order():
            stages[name] = max((stages[other] + 1 for other in waits.get(name, ())), default=0)
    return {path: stages.get(group.group_id, 0) for path, group in groups.items()}
