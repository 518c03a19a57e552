"""Decides about the variables that the script has changed, and that the call's code writes too.

Such a variable may be no setting, but what the script's own try of the function has left behind.
Nothing tells the two apart for sure, so a warning names all but collectors.  The first row counts:

    variable                                             the call gets   in the key
    a flag, as in `if not _ready:`                       it as imported  no
    a collector, as in `TIMES[name].append(seconds)`     a copy          no
    anything else, such as a memo                        a copy          yes
"""

import copy
import sys
from collections.abc import Collection, Mapping
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.functions.modules import Module
from cluster_reconciler.actors.functions.state.changes import ModuleState
from cluster_reconciler.actors.functions.state.fingerprints import (
    Field,
    field_of,
    fingerprint_of,
    is_mutable,
    is_within,
    label_of,
)
from cluster_reconciler.actors.functions.state.mentions import Use, set_in, source_of
from cluster_reconciler.actors.functions.state.reach import Place
from cluster_reconciler.actors.functions.state.usage import Access, Usage
from cluster_reconciler.executors.text import some


class WorkingMemory(Struct, frozen=True):
    """The variables of a call that are not treated as settings."""

    flags: set[Field]
    collected: set[Field]
    """The changed fields of collectors."""
    emptied: dict[int, object]
    """An empty container for each collector, by the collector's id.  The key has that instead."""
    warnings: list[str]


def working_memory(
    state: ModuleState,
    variables: Mapping[Place, object],
    usage: Usage,
    modules: Mapping[str, Module],
) -> WorkingMemory:
    """Sort the changed variables by the table above."""
    emptied = {}
    collectors: set[Field] = set()
    for key, container in usage.collectors().items():
        own = [field_of(place) for place, value in variables.items() if value is container]
        empty = _empty_like(container)
        was_empty = not own or state.imported.get(own[0]) == fingerprint_of(empty)
        lends_a_part = any(is_within(other[:-1], own) for other in state.aliases.values())
        if was_empty and not lends_a_part:
            emptied[key] = empty
            collectors.update(own)
    collected = {field for field in state.fields() if is_within(field, collectors)}

    sent = state.fields() - collected
    guarded = {
        field_of(place): accesses
        for place in variables
        if _looks_like_flag(place, state)
        if (accesses := usage.guarded_by(place)) and not _has_setter(place, modules)
    }
    flags = set(guarded)
    # Without its flag, `if not _loaded: ROWS.extend(...)` would fill the copy a second time.
    while tied := {flag for flag in flags if _may_write(guarded[flag], sent - flags, state)}:
        flags -= tied
    copied = _written(usage, sent - flags, state)
    return WorkingMemory(flags, collected, emptied, _warnings(flags, copied))


def _empty_like(container: Any) -> object:  # noqa: ANN401
    empty = copy.copy(container)
    empty.clear()
    return empty


def _looks_like_flag(place: Place, state: ModuleState) -> bool:
    value = state.values.get(field_of(place))
    is_private_value = place[-1].startswith("_") and type(value) in (int, float, str, bytes)
    if not (type(value) is bool or is_private_value):
        return False
    # An attribute that the import does not make, as in `setup.done = True`, is NotImplemented.
    unset = [fingerprint_of(each) for each in (None, False, 0, 0.0, NotImplemented)]
    return state.imported.get(field_of(place)) in unset


def _has_setter(place: Place, modules: Mapping[str, Module]) -> bool:
    """Return whether the variable's value may come from a setter, or an assignment outside."""
    name = place[-1]
    if (name,) in set_in(modules[place[0]].content):
        return True
    script = source_of(getattr(sys.modules["__main__"], "__file__", None) or "")
    others = (module.content for module in modules.values() if name.encode() in module.content)
    paths = set_in(script).union(*map(set_in, others))
    return any(path[1:][-1:] == (name,) and path[0] != "self" for path in paths)


def _touched(accesses: list[Access], fields: Collection[Field], state: ModuleState) -> set[Field]:
    """Return those of the fields that lie in a variable of these accesses, by any of its names."""
    objects = {id(access.value) for access in accesses if is_mutable(access.value)}
    variables = {field_of(access.place) for access in accesses if access.place}
    variables |= {field for field, value in state.parts.items() if id(value) in objects}
    return {field for field in fields if is_within(field, variables)}


def _may_write(accesses: list[Access], fields: Collection[Field], state: ModuleState) -> bool:
    """Return whether the code writes one of the fields, or hands over its variable."""
    handed_over = [a for a in accesses if is_mutable(a.value) and not a.steps]
    not_read = [a for a in accesses if a.mention.use is not Use.READ]
    return bool(_touched(handed_over + not_read, fields, state))


def _written(usage: Usage, fields: Collection[Field], state: ModuleState) -> set[Field]:
    """Return the changed fields that the call's code writes too."""
    if not fields:
        return set()
    written = set()
    for access in (access for access in usage.accesses if access.writes and access.place):
        touched = _touched([access], fields, state)
        if access.mention.use is Use.ASSIGN and access.steps and access.steps[-1].isidentifier():
            # `args.device = ...` says nothing of the script's `args.rate`.
            touched = {field for field in touched if access.steps[-1] in _names(field)}
        written |= touched
    called = {access.mention.path[-1] for access in usage.accesses}
    for access in usage.through_local_names():
        *owner, method = access.function.__code__.co_qualname.split(".")
        if access.mention.path[0] == "self" and (method in called or method.endswith("__")):
            written |= {f for f in fields if _is_attribute(f, owner, access.steps[0], state)}
    return written


def _is_attribute(field: Field, owner: list[str], name: str, state: ModuleState) -> bool:
    """Return whether the field lies in this attribute of the class `owner`, or of an instance."""
    if name not in _names(field):
        return False
    holder = field[: _names(field).index(name) + 1]
    classes = (kind.__qualname__.split(".") for kind in type(state.parts.get(holder)).__mro__)
    return owner == _names(holder) or owner in classes


def _names(field: Field) -> list[str]:
    return [step[1:] for step in field[1:]]


def _warnings(flags: set[Field], copied: set[Field]) -> list[str]:
    parts = []
    if flags:
        parts.append(
            f"Calls get {some(sorted(map(label_of, flags)))} as imported; "
            "if they need the script's value, pass it as an argument."
        )
    if copied:
        names = some(sorted({label_of(field[:2]) for field in copied}))
        parts.append(
            f"Calls get a copy of {names}, and run again at a start that has other values there; "
            "if they need it as imported, reset it before `submit`, or try the function afterwards."
        )
    cause = "both the script and its calls change variables of your modules."
    return [" ".join([cause, *parts])] if parts else []
