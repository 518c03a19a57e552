"""Builds error messages about user-written providers: where their code raised an exception, and
what is wrong with a returned value.

The readers are authors of providers, who know our classes but not msgspec.  The texts never show a
value, since it may be a secret.
"""

import enum
import sys
from traceback import walk_tb
from types import NoneType, UnionType
from typing import NewType, Union, get_args, get_origin

import msgspec

_NON_USER_PACKAGES = sys.stdlib_module_names | {"cluster_reconciler"}


def describe_type(expected: object) -> str:
    """Describe a type in words, such as `LeaseCreated or None` or `int (NodeAttemptId)`."""
    if expected in (None, NoneType):
        return "None"
    if get_origin(expected) in (Union, UnionType):
        return _join_with_or([describe_type(member) for member in get_args(expected)])
    if isinstance(expected, NewType):
        return f"{describe_type(expected.__supertype__)} ({expected.__name__})"
    if isinstance(expected, type) and issubclass(expected, enum.StrEnum):
        return f"{expected.__name__} ({_join_with_or([repr(str(member)) for member in expected])})"
    name = getattr(expected, "__name__", str(expected))
    return str(name) if not get_args(expected) else str(expected)


def class_name(value: object) -> str:
    """Return the name of the value's class."""
    return "None" if value is None else type(value).__name__


def describe_mistyped_field(value: object) -> str | None:
    """Return a message about the first field of a Struct whose value does not fit its declared
    type, or None if all fields fit.
    """
    path: list[str] = []
    expected: object = None
    while isinstance(value, msgspec.Struct) and (wrong := _first_mistyped_field(value)):
        name, expected, value = wrong
        path.append(name)
    if not path:
        return None
    return (
        f"its {'.'.join(path)} must be {describe_type(expected)}, "
        f"found {describe_wrong_value(value, expected)}"
    )


def _first_mistyped_field(value: msgspec.Struct) -> tuple[str, object, object] | None:
    """Return the name, type and value of the first field that does not fit its declared type."""
    for field in msgspec.structs.fields(type(value)):
        field_value = getattr(value, field.name)
        try:
            msgspec.msgpack.decode(msgspec.msgpack.encode(field_value), type=field.type)
        except Exception:  # noqa: BLE001  encoding runs foreign code, which may raise anything
            return field.name, field.type, field_value
    return None


def describe_wrong_value(value: object, expected: object) -> str:
    """Describe a value that was rejected as not of the type `expected`, for an error message.

    Only its class is named, because the value may be a secret.  A value of the right class is
    rejected if it cannot be serialised.  A huge integer, for example, gives "an int that cannot be
    written".
    """
    name = class_name(value)
    if name in (
        part.split(" (")[0] for part in describe_type(expected).replace(" or ", ", ").split(", ")
    ):
        article = "an" if name[0] in "aeiouAEIOU" else "a"
        return f"{article} {name} that cannot be written"
    return name


def _join_with_or(names: list[str]) -> str:
    return " or ".join(part for part in (", ".join(names[:-1]), names[-1]) if part)


def where_raised(error: BaseException) -> str:
    """Return " (FILE, line N)" for where the user's code raised the error, or "" if it did not."""
    theirs = [
        (frame.f_code.co_filename, line)
        for frame, line in walk_tb(error.__traceback__)
        if frame.f_globals.get("__name__", "").partition(".")[0] not in _NON_USER_PACKAGES
    ]
    lines = [line for file, line in theirs if file == theirs[0][0]]
    return f" ({theirs[0][0]}, line {lines[-1]})" if lines else ""
