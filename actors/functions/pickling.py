"""Pickles a call, in pieces that are alike for the calls that share a large argument."""

# ruff: noqa: ANN401

import functools
import marshal
from collections import ChainMap
from collections.abc import Callable
from hashlib import sha256
from pickle import PickleBuffer
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import cloudpickle  # type: ignore[import-untyped]

from cluster_reconciler.actors.functions.generators import reduced_by_name

LARGE = 2**20
"""The number of bytes from which a piece of a pickle is worth sharing between calls."""


def _reduce_cached(cached: Any) -> Any:
    """Send a script's cached function whole.  By itself it pickles as a name that no node has."""
    if cached.__module__ != "__main__" and "<locals>" not in cached.__qualname__:
        return cached.__qualname__
    return functools.lru_cache(**cached.cache_parameters()), (cached.__wrapped__,)


def _reduce_cached_property(cached: Any) -> Any:
    """Send a `cached_property` without the lock that it has in Python 3.11."""
    return functools.cached_property, (cached.func,), {"attrname": cached.attrname}


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles as cloudpickle does, and notes the code that it meets."""

    dispatch_table = ChainMap[type, Any](  # noqa: RUF012
        {
            # Some versions of cloudpickle drop the file's name, which a traceback needs.
            CodeType: lambda code: (marshal.loads, (marshal.dumps(code),)),
            type(functools.cache(len)): _reduce_cached,
            functools.cached_property: _reduce_cached_property,
        },
        cloudpickle.Pickler.dispatch_table,
    )

    def __init__(self, write: Callable[[memoryview], object] = len) -> None:
        """Pass the pickle to `write`, part by part.  By default it is dropped."""
        file = SimpleNamespace(write=lambda part: write(PickleBuffer(part).raw()))
        super().__init__(file, protocol=5)
        self.whole: dict[int, Any] = {}
        """The functions and classes that are sent with their code, by id."""
        self.modules: set[str] = set()

    def reducer_override(self, value: Any) -> Any:
        """Note a module or definition, and return how to pickle it."""
        if generator := reduced_by_name(value):
            return generator
        reduced = super().reducer_override(value)
        if issubclass(type(value), ModuleType):
            self.modules.add(value.__name__)
        elif reduced is not NotImplemented:
            if len(reduced) > 2:  # The others are built-in types without a name, such as NoneType.
                self.whole[id(value)] = value
        elif issubclass(type(value), type | FunctionType):
            self.modules.add(value.__module__)
        return reduced

    def is_sent_whole(self, value: object) -> bool:
        """Return whether a function or class is sent with its code, and not by its name."""
        return id(value) in self.whole or (
            (reduced := super().reducer_override(value)) is not NotImplemented and len(reduced) > 2
        )


class Pieces:
    """Collects pickles so that each large buffer in them, such as an array's, is one piece."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.is_bulky = False
        """Whether many small objects have added up to a large piece."""
        self._small: list[bytes] = []

    def write(self, part: memoryview) -> None:
        """Add the next part of a pickle.  The pickler writes each large buffer by itself."""
        if len(part) < LARGE:
            self._small.append(bytes(part))
        else:
            self.cut()
            self.pieces.append(bytes(part))

    def cut(self) -> None:
        """End the present piece."""
        if piece := b"".join(self._small):
            self.pieces.append(piece)
            self.is_bulky = self.is_bulky or len(piece) >= LARGE
        self._small.clear()


def pickled_size(value: object) -> int:
    """Return the number of bytes in the value's pickle."""
    sizes: list[int] = []
    Pickler(lambda part: sizes.append(len(part))).dump(value)
    return sum(sizes)


def pickled_digest(value: object) -> bytes:
    """Return a digest of the value's pickle.  It is quick, but holds only within this process."""
    digest = sha256()
    Pickler(digest.update).dump(value)
    return digest.digest()
