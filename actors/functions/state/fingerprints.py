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

from cluster_reconciler.actors.functions.generators import is_random_generator
from cluster_reconciler.actors.functions.keys import StableHasher
from cluster_reconciler.actors.functions.modules import is_user_class
from cluster_reconciler.actors.functions.pickling import PickleDigestCache, Pickler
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


class _TolerantHasher(StableHasher):
    """A hasher that does not fail on an unpicklable object, and hashes its type name instead."""

    def _hash_via_reduce(self, value: Any) -> None:
        try:
            super()._hash_via_reduce(value)
        except TypeError, PicklingError, RuntimeError:
            self._hash_bytes("unpicklable", type(value).__qualname__.encode())


class VariableFingerprinter:
    """Computes fingerprints: hashes by which variables can be compared between processes.

    It caches the latest hashes, because they are slow to compute.
    """

    def __init__(self) -> None:
        self._digests: dict[bytes, str] = {}
        self._earlier: dict[bytes, str] = {}

    def fingerprint_fields(
        self, variables: Mapping[Place, object], quick: PickleDigestCache | None = None
    ) -> Iterator[tuple[Field, object, Fingerprint]]:
        """Yield (path, value, fingerprint) for each variable and its nested items and attributes.

        A parent comes before its children.  An object that occurs twice belongs to its first path,
        so pass the variables in the order of their definitions.
        """
        self._earlier, self._digests = self._digests, {}
        quick = quick or PickleDigestCache()
        # Map each object's id to the first path at which it was found.  Store the object too, so
        # that Python cannot free it and reuse its id.
        owners: dict[int, tuple[Field, object]] = {}
        for place, value in variables.items():
            parts = [(field_path_of_variable(place), value)]
            # Walk the value breadth first: the loop appends nested items and attributes to `parts`.
            for field, part in parts:
                if id(part) in owners:
                    yield field, part, (ALIAS, "", (), owners[id(part)][0])
                    continue
                if not issubclass(type(part), _WITHOUT_IDENTITY):
                    owners[id(part)] = field, part
                fields = (
                    _try_split_into_fields(part) if len(field) - len(place) < DEPTH_MAX else None
                )
                if fields is None or len(parts) + len(fields) > FIELDS_MAX:
                    kind = GENERATOR if is_random_generator(part) else WHOLE
                    yield field, part, (kind, self._digest(part, quick), (), None)
                    continue
                parts += (((*field, step), item) for step, item in fields.items())
                yield (
                    field,
                    part,
                    (
                        OPENED,
                        self._digest(_type_with_length_or_factory(part), quick),
                        (*fields,),
                        None,
                    ),
                )

    def _digest(self, value: object, quick: PickleDigestCache) -> str:
        """Hash a value alike in every process.  Unpicklable parts count only by their type name."""
        if type(value) is ContextVar:
            return self._digest((ContextVar, value.get(None)), quick)
        try:
            pickled = quick.digest_of(value)
            digest = self._earlier.get(pickled) or StableHasher(Pickler()).digest(value).hex()
        except Exception:
            with suppress(Exception):
                return _TolerantHasher(Pickler()).digest(value).hex()
            return type(value).__qualname__
        self._digests[pickled] = digest
        return digest


def dotted_variable_name(field: Field) -> str:
    """Return the dotted name of a module variable or a part of one, such as `conf.current.rate`."""
    return ".".join([field[0], *(step[1:] for step in field[1:])])


def fingerprint_of(value: object) -> Fingerprint:
    """Return the hash and structure by which `value` is compared with a module variable's value."""
    return next(VariableFingerprinter().fingerprint_fields({("", ""): value}))[2]


def is_field_within(field: Field, owners: Container[Field]) -> bool:
    """Return whether the field (a path into a variable) equals or lies below one of `owners`."""
    return any(field[:length] in owners for length in range(2, len(field) + 1))


def is_mutable(value: object) -> bool:
    """Return whether the value seems changeable in place, like a list but unlike a path."""
    kind = type(value)
    if issubclass(kind, _WITHOUT_IDENTITY) or value is NotImplemented:
        return False
    return kind.__hash__ in (None, object.__hash__) or hasattr(kind, "__setitem__")


def field_path_of_variable(place: Place) -> Field:
    """Convert (module, name, ...) to a `Field`, a path that marks each name as an attribute."""
    return place[0], *(ATTRIBUTE + name for name in place[1:])


def _type_with_length_or_factory(value: Any) -> object:
    """Return the value's type, with a list's or tuple's length or a `defaultdict`'s factory.

    Two objects that differ in these cannot be made equal by setting items or attributes.
    """
    if type(value) in (list, tuple):
        return type(value), len(value)
    return type(value), value.default_factory if type(value) is defaultdict else None


def _try_split_into_fields(value: Any) -> dict[str, object] | None:
    """Return a value's items and attributes, or None if it must be compared as a whole."""
    try:
        return _items_and_attributes(value)
    except Exception:
        # Catch every error, because inspecting a proxy object may raise anything.
        return None


def _items_and_attributes(value: Any) -> dict[str, object] | None:
    """Return a value's items and attributes by name, or None if it must be compared as a whole.

    Each name has a prefix that marks it as an index, a dict key or an attribute.
    """
    kind, items = type(value), {}
    if kind in (list, tuple):
        # Do not split a list of plain values into indexed items.  A list such as `list({"a", "b"})`
        # can have another order on the node, where an index would then refer to the wrong item.
        if len(value) > FIELDS_MAX or all(issubclass(type(item), _ATOMS) for item in value):
            return None
        return {f"{INDEX}{at}": item for at, item in enumerate(value)}
    if issubclass(kind, _WITHOUT_IDENTITY):
        return None
    if issubclass(kind, dict):
        if len(value) > FIELDS_MAX or not all(type(key) is str for key in dict.keys(value)):
            return None
        items = {ITEM + key: dict.__getitem__(value, key) for key in value}
    elif not _has_only_attribute_state(value):
        return None
    attributes: dict[str, object] = {}
    with suppress(TypeError):
        attributes |= vars(value)
    for name in copyreg._slotnames(kind):  # type: ignore[attr-defined]
        with suppress(AttributeError):
            attributes[name] = object.__getattribute__(value, name)
    return items | {f"{ATTRIBUTE}{name}": item for name, item in attributes.items()}


def _has_only_attribute_state(value: Any) -> bool:
    """Return whether an object's attributes are exactly its state.

    That may be false for an object of a library, which can keep caches in attributes.
    """
    kind: Any = type(value)
    if issubclass(kind, threading.local) or (
        kind.__new__ is object.__new__ and is_user_class(kind)
    ):
        return True
    _, arguments, state, *items = value.__reduce_ex__(5)
    is_plain = arguments in ((), (kind,)) and not any(items) and type(state) is dict
    return is_plain and {*map(id, state.values())} == {*map(id, vars(value).values())}
