"""Turns hazards into the errors that refuse a new run or a change of a run.

The checks only find hazards, because `status` and `down` must load the same file.  A start decides
by `start/table.py`, and `apply` by whether it changes anything.  Python programs that pass their
own shape are judged by `embedding/hazards.py`.
"""

from collections.abc import Iterable, Sequence
from enum import Enum

from cluster_reconciler.actors.runs.shape_files.faults import Fault, Hazard
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.messages import RunNodeGroupSpec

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

    @property
    def text(self) -> str:
        """Return the cause, the correction and the override."""
        return f"{self.found}; {self.hint}"


def as_faults(hazards: Iterable[Hazard], override: Override) -> tuple[Fault, ...]:
    """Return an error for each hazard, which gives the correction and then the override."""
    return tuple(
        HazardFault(
            each.file,
            "no hazard",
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
    others = [entry for entry in _found.pop(group.group_id, ()) if entry[0] != group]
    if entries := [*others, (group, hazards)] if hazards else others:
        _found[group.group_id] = entries


def remembered_hazards(group: RunNodeGroupSpec) -> Sequence[Hazard]:
    """Return the hazards that validation has found for exactly this group."""
    entries = _found.get(group.group_id, ())
    return next((hazards for checked, hazards in entries if checked == group), ())
