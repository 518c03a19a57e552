"""Provides `NamedTuple` without importing `typing`, which would slow an agent's start by a tenth.

For the same reason the other modules set `TYPE_CHECKING` themselves.
"""

from __future__ import annotations

from collections import namedtuple

__all__ = ["NamedTuple"]

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NamedTuple
else:

    class _NamedTupleMeta(type):
        """The metaclass that turns a class with annotated fields into a named tuple, without the
        slow import of `typing`.
        """

        def __new__(cls, name: str, _bases: object, body: dict[str, object]) -> type:
            fields = list(body["__annotations__"])
            defaults = [body.pop(field) for field in fields if field in body]
            base = namedtuple(name, fields, defaults=defaults)  # noqa: PYI024
            return type(name, (base,), {**body, "__slots__": ()})

    NamedTuple = type.__new__(_NamedTupleMeta, "NamedTuple", (), {})
