"""Keeps an object whole that is both a part of a call and a variable of the user's modules.

After `from config import cfg`, a function of the script is pickled with a copy of `cfg`, while the
node's import makes another.  If the call writes either, its pickle refers to the node's instead.
An object that is only read stays two, so that the script's code has the script's paths in it, and
the modules' code has the node's device.

An indirect write, as in `get_cfg().lr = 1`, is not detected, so the script's function misses it.
"""

from collections.abc import Container, Mapping

from msgspec import Struct

from cluster_reconciler.actors.functions.generators import is_random_generator
from cluster_reconciler.actors.functions.state.changes import ChangedModuleVariables
from cluster_reconciler.actors.functions.state.fingerprints import (
    Field,
    is_field_within,
    is_mutable,
)
from cluster_reconciler.actors.functions.state.usage import VariableUsage


class SharedObjects(Struct, frozen=True):
    """The objects that a call may modify, and that the user's modules also hold in variables."""

    references: dict[int, Field] = {}
    """The field where the node has each object, by the object's id here."""
    values: dict[Field, object] = {}
    """The fields that get the script's values, although the script may not have changed them."""


def find_shared_mutable_objects(
    parts: Mapping[Field, object],
    state: ChangedModuleVariables,
    usage: VariableUsage,
    unfollowed: Container[str],
) -> SharedObjects:
    """Find the objects that the call may modify and that are also variables of the user's modules.

    `unfollowed` has the identifiers in the modules that only the node will import.
    """
    shared = SharedObjects()
    copies = {id(access.value) for access in usage.accesses if access.is_to_copy}
    # A field is the path to an object inside a module.  Collect the path of each mutable object,
    # and every prefix of that path.  The prefixes matter because a frozen configuration, for
    # example, can be modified through a dict inside it.
    holders = {f[:end] for f in parts if is_mutable(parts[f]) for end in range(len(f) + 1)}
    for field, value in parts.items():
        if id(value) not in copies or field not in holders or is_random_generator(value):
            continue
        if is_field_within(state.aliases.get(field, field), state.values):
            # Skip an object inside `state.values`, the module variables that are pickled together
            # with the call.  On the node, the module and the call already share one copy of it.
            continue
        inner = {each: part for each, part in parts.items() if is_field_within(each, [field])}
        outer = [part for each, part in parts.items() if is_field_within(field, [each])]
        related = {id(part) for part in (*inner.values(), *outer) if is_mutable(part)} | {id(value)}
        accesses = [each for each in usage.accesses if id(each.value) in related]
        of_modules = [each for each in accesses if not each.is_to_copy]
        is_used_by_modules = of_modules or field[1][1:] in unfollowed
        if is_used_by_modules and any(each.steps and usage.may_write(each) for each in accesses):
            of_script = {step for each in accesses for step in each.steps}
            of_script -= {step for each in of_modules for step in each.steps}
            _choose_values_or_references(shared, inner, of_script, state)
    return shared


def _choose_values_or_references(
    shared: SharedObjects,
    parts: Mapping[Field, object],
    of_script: Container[str],
    state: ChangedModuleVariables,
) -> None:
    """Decide for each field of a shared object whether to send its value or a reference.

    `of_script` has the attribute names and keys that only the script's code uses.
    """
    sent = state.sent_fields()
    for field, part in parts.items():
        if is_field_within(field, sent) or is_field_within(field, shared.values):
            continue
        was_not_compared = field in state.parts and not state.imported
        is_alias_of_copy = is_mutable(part) and id(part) in map(id, shared.values.values())
        if was_not_compared or is_alias_of_copy or field in state.varying:
            shared.values[field] = part
        elif is_mutable(part):
            shared.references.setdefault(id(part), field)
        elif field[-1][1:] in of_script:
            shared.values[field] = part
