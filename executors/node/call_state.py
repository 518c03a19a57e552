"""Repeats on a node the changes that a script has made to the variables of its own modules.

This module is part of a call's file.  See `actors/functions/state/changes.py`.
"""

# ruff: noqa: ANN401

from __future__ import annotations

import sys
import types

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

ATTRIBUTE, ITEM, INDEX = ".", "[", "#"
"""A field is a module's name and the steps from there.  Each step begins with one of these."""


def apply(values: dict[tuple[str, ...], Any], aliases: dict[tuple[str, ...], Any]) -> None:
    """Set the fields in `values`, and let each field in `aliases` refer to another."""
    for module, *_ in (*values, *aliases, *aliases.values()):
        __import__(module)  # Each import must see the other modules as they were at first.
    for field, value in values.items():
        _set(field, value)
    for field, other in aliases.items():
        _set(field, _get(other))


def imported(field: tuple[str, ...]) -> Any:
    """Import a field's module, and return the field's object."""
    __import__(field[0])
    return _get(field)


def _get(field: tuple[str, ...]) -> Any:
    value: Any = sys.modules[field[0]]
    for step in field[1:]:
        name = step[1:]
        if step.startswith(ITEM):
            value = dict.__getitem__(value, name)
        elif step.startswith(INDEX):
            value = value[int(name)]
        elif isinstance(value, type) or _is_plain_attribute(value, name):
            value = vars(value)[name]
        else:
            value = getattr(value, name)
    return value


def _set(field: tuple[str, ...], value: object) -> None:
    """Set a field without the checks of its owner's class, which may be frozen."""
    owner, name = _get(field[:-1]), field[-1][1:]
    if field[-1].startswith(ITEM):
        standard = ("builtins", "collections")
        base: Any = next(base for base in type(owner).__mro__ if base.__module__ in standard)
        base.__setitem__(owner, name, value)
    elif type(owner) is list:
        owner[int(name)] = value
    elif type(owner) is tuple:
        _set(field[:-1], (*owner[: int(name)], value, *owner[int(name) + 1 :]))
    elif _is_plain_attribute(owner, name):
        vars(owner)[name] = value
    elif isinstance(owner, type):
        type.__setattr__(owner, name, value)
    else:
        object.__setattr__(owner, name, value)


def _is_plain_attribute(owner: object, name: str) -> bool:
    is_slot = isinstance(getattr(type(owner), name, None), types.MemberDescriptorType)
    return not (is_slot or isinstance(owner, (type, types.FunctionType)))
