"""Works out from `after` which groups have machines at the same time."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter

from cluster_reconciler.messages import RunNodeGroupSpec


def dependency_depths[K](groups: Mapping[K, RunNodeGroupSpec]) -> dict[K, int]:
    """Number the groups by their depth in the `after` dependencies.

    A group that waits for nothing gets 0, a group that waits only for such groups gets 1, and so
    on.
    """
    waits = {group.group_id: group.after for group in groups.values() if group.after}
    stages: dict[str, int] = {}
    with suppress(CycleError):  # Another check reports cycles.
        for name in TopologicalSorter(waits).static_order():
            stages[name] = max((stages[other] + 1 for other in waits.get(name, ())), default=0)
    return {path: stages.get(group.group_id, 0) for path, group in groups.items()}


def groups_by_pipeline_step(groups: Sequence[RunNodeGroupSpec]) -> list[list[RunNodeGroupSpec]]:
    """Split a run into the successive steps that its `after` settings imply, and return the groups
    that are running in each step.

    A job appears in one step only.  A service appears in the step in which it starts, and in all
    later steps.
    """
    stages = dependency_depths(dict(enumerate(groups)))

    def runs_in_stage(stage: int, number: int) -> bool:
        """Return whether the group with index `number` is running during pipeline step `stage`."""
        is_job = groups[number].boot.is_job
        return stages[number] == stage if is_job else stages[number] <= stage

    return [[groups[n] for n in stages if runs_in_stage(s, n)] for s in sorted({*stages.values()})]
