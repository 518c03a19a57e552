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
    """Set module variables on this node to the values that the calling program has given them.

    Each key is the path of a variable (a field).  `values` gives its new value, and `aliases`
    another field whose object it must share.
    """
    for module, *_ in (*values, *aliases, *aliases.values()):
        # Import all modules before setting any field, so that each import sees the original values.
        __import__(module)
    for field, value in values.items():
        _set_object_at_path(field, value)
    for field, other in aliases.items():
        _set_object_at_path(field, _get_object_at_path(other))


def imported(field: tuple[str, ...]) -> Any:
    """Import the module `field[0]`, and return the object that the rest of `field` leads to.

    The rest is a path of attributes, keys and indexes.
    """
    __import__(field[0])
    return _get_object_at_path(field)


def _get_object_at_path(field: tuple[str, ...]) -> Any:
    """Return the object at `field`: a module's name, followed by attributes, keys or indexes."""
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


def _set_object_at_path(field: tuple[str, ...], value: object) -> None:
    """Assign `value` to the attribute or item at the path `field`, even in a frozen object."""
    owner, name = _get_object_at_path(field[:-1]), field[-1][1:]
    if field[-1].startswith(ITEM):
        standard = ("builtins", "collections")
        base: Any = next(base for base in type(owner).__mro__ if base.__module__ in standard)
        base.__setitem__(owner, name, value)
    elif type(owner) is list:
        owner[int(name)] = value
    elif type(owner) is tuple:
        _set_object_at_path(field[:-1], (*owner[: int(name)], value, *owner[int(name) + 1 :]))
    elif _is_plain_attribute(owner, name):
        vars(owner)[name] = value
    elif isinstance(owner, type):
        type.__setattr__(owner, name, value)
    else:
        object.__setattr__(owner, name, value)


def _is_plain_attribute(owner: object, name: str) -> bool:
    """Return whether the attribute can be read and written through `vars(owner)`."""
    is_slot = isinstance(getattr(type(owner), name, None), types.MemberDescriptorType)
    return not (is_slot or isinstance(owner, (type, types.FunctionType)))
