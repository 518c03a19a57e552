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
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from functools import cache
from itertools import takewhile
from types import FunctionType
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.functions.keys import Hasher
from cluster_reconciler.actors.functions.modules import Module
from cluster_reconciler.actors.functions.pickling import Pickler
from cluster_reconciler.actors.functions.state.changes import ModuleState
from cluster_reconciler.actors.functions.state.fingerprints import (
    Field,
    Fingerprint,
    field_of,
    fingerprint_of,
    is_mutable,
    is_within,
    label_of,
)
from cluster_reconciler.actors.functions.state.mentions import (
    COMPUTED,
    Use,
    assignments_in,
    source_of,
)
from cluster_reconciler.actors.functions.state.reach import Place
from cluster_reconciler.actors.functions.state.usage import Access, VariableUsage
from cluster_reconciler.executors.text import some


class WorkingMemory(Struct, frozen=True):
    """The variables of a call that are not treated as settings."""

    as_imported: set[Field]
    """The flags, and the functions that differ from a fresh import only by them."""
    collected: set[Field]
    """The changed fields of collectors."""
    emptied: dict[int, object]
    """An empty container for each collector, by the collector's id.  The key has that instead."""
    warnings: list[str]


def working_memory(
    state: ModuleState,
    variables: Mapping[Place, object],
    usage: VariableUsage,
    modules: Mapping[str, Module],
) -> WorkingMemory:
    """Sort the changed variables by the table above."""
    emptied = {}
    collectors: set[Field] = set()
    for key, container in usage.collectors().items():
        names = [field_of(place) for place, value in variables.items() if value is container]
        empty = _empty_like(container)
        if names and state.imported.get(names[0]) != fingerprint_of(empty):
            continue
        if any(is_within(other[:-1], names) for other in state.aliases.values()):
            continue  # Another variable reads a part of it.
        emptied[key] = empty
        collectors.update(names)
    collected = {field for field in state.fields() if is_within(field, collectors)}

    sent = state.fields() - collected
    guarded: dict[Field, set[Field]] = {}
    for place in variables:
        accesses = usage.guarded_by(place) if _looks_like_flag(place, state) else []
        if accesses and not _may_be_setting(place, variables[place], modules):
            guarded[field_of(place)] = _touched(filter(usage.may_write, accesses), sent, state)
    flags = set(guarded)
    # Without its flag, `if not _loaded: ROWS.extend(...)` would fill the copy a second time.
    while tied := {flag for flag in flags if not guarded[flag] <= flags}:
        flags -= tied
    # A registry of subclasses is filled when they are defined, and not by the call.
    writes = (a for a in usage.accesses if a.writes and a.function.__name__ != "__init_subclass__")
    copied = _touched(writes, sent - flags, state)
    warnings = _warnings(flags, copied)

    collected |= _unchanged_wrappers(state, emptied)
    unset = {_names(flag): _unset_values()[state.imported[flag]] for flag in flags}
    wrappers = _unchanged_wrappers(state, emptied | unset) - collected
    return WorkingMemory(flags | wrappers, collected, emptied, warnings)


def _unchanged_wrappers(state: ModuleState, stand_ins: Mapping[Any, object]) -> set[Field]:
    """Return the sent functions that would be as imported with these stand-ins.

    A decorator's wrapper that has no importable name is compared together with its globals.
    """
    unchanged = set()
    for field, value in state.values.items():
        if stand_ins and type(value) is FunctionType and field in state.imported:
            _, imported_digest, _, _ = state.imported[field]
            with suppress(Exception):  # What cannot be hashed counts as changed.
                if Hasher(Pickler(), stand_ins).digest(value).hex() == imported_digest:
                    unchanged.add(field)
    return unchanged


def _empty_like(container: Any) -> object:  # noqa: ANN401
    empty = copy.copy(container)
    empty.clear()
    return empty


def _looks_like_flag(place: Place, state: ModuleState) -> bool:
    value = state.values.get(field_of(place))
    is_private_value = place[-1].startswith("_") and type(value) in (int, float, str, bytes)
    if not (type(value) is bool or is_private_value):
        return False
    return state.imported.get(field_of(place)) in _unset_values()


@cache
def _unset_values() -> dict[Fingerprint, object]:
    """Return the values with which a flag may begin.  A missing attribute is NotImplemented."""
    return {fingerprint_of(each): each for each in (None, False, 0, 0.0, NotImplemented)}


def _may_be_setting(place: Place, value: object, modules: Mapping[str, Module]) -> bool:
    """Return whether the value may come from elsewhere than a function that tests the variable."""
    name = place[-1]
    script = source_of(getattr(sys.modules["__main__"], "__file__", None) or "")
    sources: list[str | bytes] = [m.content for m in modules.values() if name.encode() in m.content]
    found = [each for each in assignments_in(modules[place[0]].content) if each.path == (name,)]
    for source in (script, *sources):
        attributes = (each for each in assignments_in(source) if len(each.path) > 1)
        found += (each for each in attributes if each.path[-1] == name and each.path[0] != "self")
    possible = [each for each in found if each.may_give(value)]
    return not possible or any(each.is_setting for each in possible)


def _touched(writes: Iterable[Access], fields: Collection[Field], state: ModuleState) -> set[Field]:
    """Return those of the fields that these accesses write, by any name of their variable."""
    holders = {id(value): field for field, value in reversed(state.parts.items())}
    targets = set()
    for access in writes:
        # The last step of any other use is the name of a method.
        steps = access.steps if access.mention.use is Use.ASSIGN else access.steps[:-1]
        known = tuple(takewhile(lambda step: step != COMPUTED, steps))
        if access.place:
            targets.add((*access.place, *known))
        if is_mutable(access.value) and id(access.value) in holders:
            targets.add((*_names(holders[id(access.value)]), *known))
    owners = {target[:length] for target in targets for length in range(len(target))}
    return {f for f in fields if _names(f) in owners or is_within(_names(f), targets)}


def _names(field: Field) -> Place:
    return field[0], *(step[1:] for step in field[1:])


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
            "if they need it as imported, as for a setup that runs once, reset it before `submit`."
        )
    cause = "both the script and its calls change variables of your modules."
    return [" ".join([cause, *parts])] if parts else []
