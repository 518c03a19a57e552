"""Describes variables field by field, in the same way in every process.

A configuration may hold a field that the script has set beside a timestamp, a lock or the name of
the machine's device.  Only the first is sent to a call.
"""

# ruff: noqa: ANN401, BLE001

import copyreg
import threading
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from enum import Enum
from pickle import PicklingError
from types import FunctionType, ModuleType, NoneType
from typing import Any

from cluster_reconciler.actors.functions.generators import is_generator
from cluster_reconciler.actors.functions.keys import Hasher
from cluster_reconciler.actors.functions.modules import is_own_class
from cluster_reconciler.actors.functions.pickling import Pickler, QuickDigests
from cluster_reconciler.actors.functions.state.reach import Place
from cluster_reconciler.executors.node.call_state import ATTRIBUTE, INDEX, ITEM

Field = tuple[str, ...]
"""A module's name, and the steps that lead from it to a part of one of its variables."""
Fingerprint = tuple[str, str, tuple[str, ...], Field | None]
"""A part's kind, its digest, the steps to its own fields, and for an alias the other field."""

WHOLE, OPENED, ALIAS, GENERATOR = "whole", "opened", "alias", "generator"
"""The kinds of parts.  An alias is an object that an earlier field has too."""
DEPTH_MAX, FIELDS_MAX = 5, 1_000
"""Beyond these limits of one variable, a part is described as a whole."""
_ATOMS = str, bytes, int, float, NoneType
_WITHOUT_IDENTITY = (*_ATOMS, tuple, frozenset, type, FunctionType, ModuleType, Enum)


class _TolerantHasher(Hasher):
    """Hashes only the type of an object that cannot be pickled, so that other changes show."""

    def _reduced(self, value: Any) -> None:
        try:
            super()._reduced(value)
        except (TypeError, PicklingError, RuntimeError):
            self._put("unpicklable", type(value).__qualname__.encode())


class VariableFingerprinter:
    """Describes variables.  It remembers the last digests, which are slow to compute."""

    def __init__(self) -> None:
        self._digests: dict[bytes, str] = {}
        self._earlier: dict[bytes, str] = {}

    def parts_of(
        self, variables: Mapping[Place, object], quick: QuickDigests | None = None
    ) -> Iterator[tuple[Field, object, Fingerprint]]:
        """Yield each field with its value and fingerprint, an owner before its own fields.

        An object belongs to the first field that has it, so the variables should come in the order
        of their definitions.
        """
        self._earlier, self._digests = self._digests, {}
        quick = quick or QuickDigests()
        owners: dict[int, tuple[Field, object]] = {}  # Keeping an object keeps its id unique.
        for place, value in variables.items():
            parts = [(field_of(place), value)]
            for field, part in parts:  # The list grows meanwhile.
                if id(part) in owners:
                    yield field, part, (ALIAS, "", (), owners[id(part)][0])
                    continue
                if not issubclass(type(part), _WITHOUT_IDENTITY):
                    owners[id(part)] = field, part
                fields = _fields_of(part) if len(field) - len(place) < DEPTH_MAX else None
                if fields is None or len(parts) + len(fields) > FIELDS_MAX:
                    kind = GENERATOR if is_generator(part) else WHOLE
                    yield field, part, (kind, self._digest(part, quick), (), None)
                    continue
                parts += (((*field, step), item) for step, item in fields.items())
                yield field, part, (OPENED, self._digest(_frame_of(part), quick), (*fields,), None)

    def _digest(self, value: object, quick: QuickDigests) -> str:
        if type(value) is ContextVar:
            return self._digest((ContextVar, value.get(None)), quick)
        try:
            pickled = quick.of(value)
            digest = self._earlier.get(pickled) or Hasher(Pickler()).digest(value).hex()
        except Exception:
            with suppress(Exception):
                return _TolerantHasher(Pickler()).digest(value).hex()
            return type(value).__qualname__
        self._digests[pickled] = digest
        return digest


def label_of(field: Field) -> str:
    """Return a field's name for a message, such as `conf.current.rate`."""
    return ".".join([field[0], *(step[1:] for step in field[1:])])


def fingerprint_of(value: object) -> Fingerprint:
    """Return the fingerprint that a variable with this value has."""
    return next(VariableFingerprinter().parts_of({("", ""): value}))[2]


def is_within(field: Field, owners: Container[Field]) -> bool:
    """Return whether the field is one of `owners`, or a part of one."""
    return any(field[:length] in owners for length in range(2, len(field) + 1))


def is_mutable(value: object) -> bool:
    """Return whether code can tell the value from a copy.  It cannot for a number or a path."""
    kind = type(value)
    if issubclass(kind, _WITHOUT_IDENTITY) or value is NotImplemented:
        return False
    return kind.__hash__ in (None, object.__hash__) or hasattr(kind, "__setitem__")


def field_of(place: Place) -> Field:
    """Return the field that is a whole variable."""
    return place[0], *(ATTRIBUTE + name for name in place[1:])


def _frame_of(value: Any) -> object:
    """Return what a node cannot change in an opened value by setting its fields."""
    if type(value) in (list, tuple):
        return type(value), len(value)
    return type(value), value.default_factory if type(value) is defaultdict else None


def _fields_of(value: Any) -> dict[str, object] | None:
    """Return the items and attributes of a value by their steps, if they are all of its state."""
    try:
        return _items_and_attributes(value)
    except Exception:  # A proxy may raise anything.
        return None


def _items_and_attributes(value: Any) -> dict[str, object] | None:
    kind, items = type(value), {}
    if kind in (list, tuple):
        # A list of words may be in the order of a set, and a part of that must not be sent.
        if len(value) > FIELDS_MAX or all(issubclass(type(item), _ATOMS) for item in value):
            return None
        return {f"{INDEX}{at}": item for at, item in enumerate(value)}
    if issubclass(kind, _WITHOUT_IDENTITY):
        return None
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
    _, arguments, state, *items = value.__reduce_ex__(5)
    is_plain = arguments in ((), (kind,)) and not any(items) and type(state) is dict
    return is_plain and {*map(id, state.values())} == {*map(id, vars(value).values())}
