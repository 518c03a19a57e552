"""Refuses the groups with hazards that a Python program passes to a cluster."""

import shlex
from collections.abc import Iterable, Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.shapes.faults import Hazard, ShapeFileError
from cluster_reconciler.actors.shapes.hazards import (
    Override,
    as_faults,
    remembered_hazards,
    without_size,
)
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.shell_code import IN_BACKGROUND, ends_in_background
from cluster_reconciler.executors.support.text import quoted
from cluster_reconciler.messages import RunNodeGroupSpec
from cluster_reconciler.messages.turns import parallel_conflict


class ProgramHazards(Struct, frozen=True):
    """The hazards of the groups that a Python program wants to run."""

    by_group: tuple[tuple[RunNodeGroupSpec, Hazard], ...] = ()

    @classmethod
    def of(cls, groups: Iterable[RunNodeGroupSpec], allow: frozenset[HazardName]) -> ProgramHazards:
        """Collect the hazards of valid groups, except those that `allow` names."""
        pairs = ((group, hazard) for group in groups for hazard in _hazards_of(group))
        return cls(tuple(pair for pair in pairs if pair[1].name not in allow))

    def refuse_unless_running(self, running: Sequence[RunNodeGroupSpec]) -> None:
        """Raise ShapeFileError for the hazards of new or edited groups, and log the others.

        A group that differs from one of the `running` ones only in size is not edited.
        """
        same = [*map(_comparable, running)] if self.by_group else []
        if new := {each: None for group, each in self.by_group if _comparable(group) not in same}:
            # Only a hazard of a shape file has a line.
            is_in_file = all(each.line for each in new)
            raise ShapeFileError(as_faults(new, Override.KEY if is_in_file else Override.ARGUMENT))
        for hazard in dict.fromkeys(each for _, each in self.by_group):
            logger.warning("{}", hazard)


def _hazards_of(group: RunNodeGroupSpec) -> Sequence[Hazard]:
    """Return the hazards that validation has found, and those that even a hand-built spec shows."""
    found = remembered_hazards(group)
    names = {each.name for each in found}
    return [*found, *(each for each in _evident_hazards(group) if each.name not in names)]


def _evident_hazards(group: RunNodeGroupSpec) -> Iterator[Hazard]:
    """Yield the hazards that need no shape file and no access to the disk."""
    place = f"group {quoted(group.group_id)}"
    for boot in (alone.boot for alone in group.on_each_provider()):
        line = f"{boot.start_swactor_command} {shlex.join(boot.args)}"
        if boot.is_job and ends_in_background(line):
            yield Hazard(place, "; ".join(IN_BACKGROUND), name=HazardName.HIDDEN_FAILURE)
    if why := parallel_conflict(group):
        yield Hazard(place, "; ".join(why), name=HazardName.SHARED_RESOURCE)


def _comparable(group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    """Leave out what a stored group may have in another form, although nobody has edited it."""
    group = without_size(group.with_listed_outputs())
    return replace(group, matrix=()) if group.open_matrix else group
