"""Describes a value field by field, in the same way in every process.

A configuration may hold both a field that the script has set and a timestamp.  Only the first
belongs in a call's key.
"""

# ruff: noqa: ANN401, BLE001

from types import FunctionType, ModuleType
from typing import Any

from cluster_reconciler.actors.functions.generators import is_generator
from cluster_reconciler.actors.functions.keys import Hasher
from cluster_reconciler.actors.functions.pickling import Pickler

Field = tuple[str, ...]
"""The keys and attributes that lead from a value to one of its parts."""
Fingerprints = dict[Field, str]

DEPTH_MAX, FIELDS_MAX = 5, 1_000
"""Beyond these limits, a part is described as a whole."""
UNPICKLABLE, GENERATOR = "unpicklable", "generator"
"""The first words of the fingerprints of such parts."""


def fingerprints_of(value: object) -> Fingerprints:
    """Return a fingerprint for the value, and one for each of its fields."""
    hasher = Hasher(Pickler())
    found: Fingerprints = {}
    opened: dict[int, Field] = {}
    parts: list[tuple[Field, object]] = [((), value)]
    for field, part in parts:  # The list grows meanwhile.
        if id(part) in opened:
            found[field] = f"same as {opened[id(part)]}"
            continue
        frame, fields = _taken_apart(part)
        if fields and len(field) < DEPTH_MAX and len(parts) + len(fields) <= FIELDS_MAX:
            opened[id(part)] = field
            parts += (((*field, name), item) for name, item in fields.items())
            found[field] = _fingerprint(hasher, (frame, [*fields]))
        else:
            found[field] = _fingerprint(hasher, part)
    return found


def differing(one: Fingerprints, other: Fingerprints) -> set[Field]:
    """Return the fields that have different values, or that only one side has."""
    return {field for field in one.keys() | other.keys() if one.get(field) != other.get(field)}


def _fingerprint(hasher: Hasher, value: object) -> str:
    try:
        digest = hasher.digest(value).hex()
    except Exception:
        return f"{UNPICKLABLE} {type(value).__qualname__}"
    return f"{GENERATOR} {digest}" if is_generator(value) else digest


def _taken_apart(value: Any) -> tuple[object, dict[str, object]]:
    """Return the fields of a dict or an object by name, after what else is needed to make it."""
    kind = type(value)
    frame: object
    if issubclass(kind, type | FunctionType | ModuleType) or is_generator(value):
        return None, {}
    if issubclass(kind, dict):
        frame, fields = kind, value
    elif kind.__module__ == "builtins":
        return None, {}
    else:
        try:
            make, arguments, fields, *items = value.__reduce_ex__(5)
        except Exception:
            return None, {}
        frame = make, arguments
        if any(items) or type(fields) is not dict:
            return None, {}
    if len(fields) > FIELDS_MAX or not all(type(name) is str for name in fields):
        return None, {}
    return frame, dict(fields.items())
