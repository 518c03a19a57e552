"""Turns hazards into the errors that refuse a new run or a change of a run.

The checks only find hazards, because `status` and `down` must load the same file.  A start decides
by `start/table.py`, and `apply` by whether it changes anything.  Python programs that pass their
own shape are judged here, by `ProgramHazards`.
"""

import shlex
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.shapes.faults import KEY_CONFLICT, Fault, Hazard, ShapeFileError
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.shell_code import IN_BACKGROUND, ends_in_background
from cluster_reconciler.executors.support.text import quoted
from cluster_reconciler.messages import RunId, RunNodeGroupSpec
from cluster_reconciler.messages.turns import parallel_conflict

Allow = str | Sequence[str]
"""The argument `allow`: one name of a hazard, or several."""


class Override(Enum):
    """The ways in which a user allows a hazard.  Each value is a template for the advice."""

    KEY = 'write allow = ["{}"] at the top of the file'
    OPTION = "add --allow {}"
    ARGUMENT = 'start the run with allow=["{}"]'


class HazardFault(Fault, frozen=True, gc=False, kw_only=True):
    """A hazard that refuses a run."""

    hazard: HazardName
    """The name with which `allow` overrides the refusal."""


def as_faults(hazards: Iterable[Hazard], override: Override) -> tuple[Fault, ...]:
    """Return an error for each hazard, which gives the correction and then the override."""
    return tuple(
        HazardFault(
            each.file,
            KEY_CONFLICT,
            each.text,
            each.path,
            each.line,
            column=each.column,
            hint=f"to run it as it is, {override.value.format(each.name)}",
            hazard=each.name,
        )
        for each in hazards
    )


def parse_allow(allow: Allow) -> frozenset[HazardName]:
    """Return the hazards that the argument `allow` names.  Raises ValueError."""
    try:
        return frozenset(map(HazardName, [allow] if isinstance(allow, str) else allow))
    except TypeError, ValueError:
        names = ", ".join(HazardName)
        raise ValueError(f"allow: expected names from {names}, found {allow!r}") from None


_found: dict[str, list[tuple[RunNodeGroupSpec, Sequence[Hazard]]]] = {}
"""The hazards that `Group` and `load_shape` have found, by the name of the group.

Both return plain specs, which have no place for a finding.  And neither may refuse, since only the
start knows whether the run is new.
"""


def remember_hazards(group: RunNodeGroupSpec, hazards: Sequence[Hazard]) -> None:
    """Keep the group's hazards for a later start, in place of those of an equal group."""
    work = _without_size(group)
    others = [entry for entry in _found.pop(group.group_id, ()) if entry[0] != work]
    if entries := [*others, (work, hazards)] if hazards else others:
        _found[group.group_id] = entries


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
    entries = _found.get(group.group_id, ())
    found = next((hazards for work, hazards in entries if work == _without_size(group)), ())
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


def _without_size(group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    return replace(group, count=0, run_id=RunId(0))


def _comparable(group: RunNodeGroupSpec) -> RunNodeGroupSpec:
    """Leave out what a stored group may have in another form, although nobody has edited it."""
    group = _without_size(group.with_listed_outputs())
    return replace(group, matrix=()) if group.open_matrix else group
