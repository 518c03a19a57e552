"""Describes variables field by field, in the same way in every process.

A configuration may hold a field that the script has set beside a timestamp, a lock or the name of
the machine's device.  Only the first is sent to a call.
"""

# ruff: noqa: ANN401, BLE001

import copyreg
import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum
from types import FunctionType, ModuleType, NoneType
from typing import Any

from cluster_reconciler.actors.functions.generators import is_generator
from cluster_reconciler.actors.functions.keys import Hasher
from cluster_reconciler.actors.functions.modules import is_own_class
from cluster_reconciler.actors.functions.pickling import Pickler, pickled_digest
from cluster_reconciler.actors.functions.state.reach import Place
from cluster_reconciler.executors.node.call_state import ATTRIBUTE, ITEM

Field = tuple[str, ...]
"""A module's name, and the steps that lead from it to a part of one of its variables."""
Fingerprint = tuple[str, str | Field, tuple[str, ...]]
"""A part's kind, its digest or for an alias the other field, and the steps to its own fields."""

WHOLE, OPENED, ALIAS, GENERATOR = "whole", "opened", "alias", "generator"
"""The kinds of parts.  An alias is an object that an earlier field has too."""
DEPTH_MAX, FIELDS_MAX = 5, 1_000
"""Beyond these limits of one variable, a part is described as a whole."""
_ATOMS = str, bytes, int, float, NoneType
_WITHOUT_IDENTITY = (*_ATOMS, tuple, frozenset, type, FunctionType, ModuleType, Enum)


class Fingerprinter:
    """Describes variables.  It remembers the last digests, which are slow to compute."""

    def __init__(self) -> None:
        self._digests: dict[bytes, str] = {}
        self._earlier: dict[bytes, str] = {}

    def parts_of(
        self, variables: Mapping[Place, object]
    ) -> Iterator[tuple[Field, object, Fingerprint]]:
        """Yield each field with its value and fingerprint, an owner before its own fields."""
        self._earlier, self._digests = self._digests, {}
        first_with: dict[int, Field] = {}
        room = dict.fromkeys(variables, FIELDS_MAX)
        parts = [(place, _field_of(place), value) for place, value in variables.items()]
        for place, field, part in parts:  # The list grows meanwhile.
            if not issubclass(type(part), _WITHOUT_IDENTITY):
                if (first := first_with.setdefault(id(part), field)) != field:
                    yield field, part, (ALIAS, first, ())
                    continue
                fields = _fields_of(part) if len(field) - len(place) < DEPTH_MAX else None
                if fields is not None and len(fields) <= room[place]:
                    room[place] -= len(fields)
                    parts += ((place, (*field, step), item) for step, item in fields.items())
                    factory = part.default_factory if type(part) is defaultdict else None
                    yield field, part, (OPENED, self._digest((type(part), factory)), (*fields,))
                    continue
            yield field, part, (GENERATOR if is_generator(part) else WHOLE, self._digest(part), ())

    def _digest(self, value: object) -> str:
        if type(value) is ContextVar:
            return self._digest((ContextVar, value.get(None)))
        try:
            quick = pickled_digest(value)
            digest = self._earlier.get(quick) or Hasher(Pickler()).digest(value).hex()
        except Exception:
            return f"an unpicklable {type(value).__qualname__}"
        self._digests[quick] = digest
        return digest


def label_of(field: Field) -> str:
    """Return a field's name for a message, such as `conf.current.rate`."""
    return ".".join([field[0], *(step[1:] for step in field[1:])])


def _field_of(place: Place) -> Field:
    return place[0], *(ATTRIBUTE + name for name in place[1:])


def _fields_of(value: Any) -> dict[str, object] | None:
    """Return the items and attributes of a value by their steps, if they are all of its state."""
    kind, items = type(value), {}
    if issubclass(kind, dict):
        if len(value) > FIELDS_MAX or not all(type(key) is str for key in dict.keys(value)):
            return None
        items = {ITEM + key: dict.__getitem__(value, key) for key in value}
    elif not _is_made_of_attributes(value):
        return None
    attributes: dict[str, object] = {}
    with suppress(TypeError):
        attributes |= vars(value)
    for name in copyreg._slotnames(kind):  # type: ignore[attr-defined]
        with suppress(AttributeError):
            attributes[name] = object.__getattribute__(value, name)
    return items | {f"{ATTRIBUTE}{name}": item for name, item in attributes.items()}


def _is_made_of_attributes(value: Any) -> bool:
    """Return whether the value is a plain object.  A library's may keep caches beside its state."""
    kind: Any = type(value)
    if issubclass(kind, threading.local) or (kind.__new__ is object.__new__ and is_own_class(kind)):
        return True
    try:
        _, arguments, state, *items = value.__reduce_ex__(5)
        is_plain = arguments in ((), (kind,)) and not any(items) and type(state) is dict
        return is_plain and {*map(id, state.values())} == {*map(id, vars(value).values())}
    except Exception:
        return False
