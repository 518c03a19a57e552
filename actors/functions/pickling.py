"""Pickles a call, in pieces that are alike for the calls that share a large argument."""

# ruff: noqa: ANN401

import functools
import gc
import marshal
import pickle
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from itertools import islice
from pickle import PickleBuffer
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import cloudpickle  # type: ignore[import-untyped]

from cluster_reconciler.actors.functions.generators import is_generator, reduced_by_name
from cluster_reconciler.actors.functions.keys import names_in

LARGE = 2**20
"""The number of bytes from which a piece of a pickle is worth sharing between calls."""
ITEMS_MAX = 50
"""The most items of an object in a call that are each tried as a shared part."""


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
        self.generators: list[object] = []
        """The random generators that are sent as copies."""

    def reducer_override(self, value: Any) -> Any:
        """Note a module or definition, and return how to pickle it."""
        if generator := reduced_by_name(value):
            return generator
        if is_generator(value):
            self.generators.append(value)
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


class ReferringPickler(Pickler):
    """Pickles the objects with certain ids as references, which the node resolves."""

    def __init__(
        self, references: Mapping[int, object], write: Callable[[memoryview], object]
    ) -> None:
        super().__init__(write)
        self._references = references

    def persistent_id(self, value: object) -> object:
        """Return the reference for a value, or None to pickle the value itself."""
        return self._references.get(id(value))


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


def pickled_in_pieces(
    call: object, make: Callable[..., Pickler] = Pickler
) -> tuple[Pickler, Pieces, int]:
    """Pickle a call, and return the pickler, the pieces so far and the number of pickles.

    The bytes of a long list depend on all that was pickled before it.  So if the call has such
    parts, each is pickled first and by itself, and comes out the same in all calls that share it.
    """
    pieces = Pieces()
    pickler = make(pieces.write)
    pickler.dump(call)
    pieces.cut()
    if not pieces.is_bulky:
        return pickler, pieces, 1
    parts = sorted(_large_parts(call, set(pickler.memo.copy()), 6), key=lambda pair: -pair[0])
    pieces = Pieces()
    pickler = make(pieces.write)
    for part in (*(part for _, part in parts), call):
        pickler.dump(part)
        pieces.cut()
    return pickler, pieces, len(parts) + 1


def _large_parts(value: object, unseen: set[int], depth: int) -> list[tuple[int, object]]:
    """Return the innermost large objects in a value, each after the size of its pickle.

    `unseen` has the ids of the objects in the call's pickle that have not been tried yet.
    """
    if id(value) not in unseen:
        return []
    unseen.remove(id(value))
    if (size := _pickled_size(value)) < LARGE:
        return []
    items = [*islice(_items_of(value), ITEMS_MAX + 1)]
    inner = items if depth and len(items) <= ITEMS_MAX else ()
    parts = [part for item in inner for part in _large_parts(item, unseen, depth - 1)]
    return parts or [(size, value)]


def _items_of(value: object) -> Iterable[object]:
    if isinstance(value, tuple | list):
        return value
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, functools.partial):
        return value.func, *value.args, *value.keywords.values()
    if isinstance(value, MethodType):
        return [value.__self__]
    if isinstance(value, FunctionType):
        scope, cells = value.__globals__, value.__closure__ or ()
        used = (scope[name] for name in sorted(names_in(value.__code__)[0]) if name in scope)
        return *used, *gc.get_referents(*cells), *(value.__defaults__ or ())
    attributes: dict[str, object] = getattr(value, "__dict__", {})
    return attributes.values()


def _pickled_size(value: object) -> int:
    sizes: list[int] = []
    Pickler(lambda part: sizes.append(len(part))).dump(value)
    return sum(sizes)


class QuickDigests:
    """Hashes pickles, each once while a call is packed.  The digests hold only in this process."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[bytes, object]] = {}  # Keeping an object keeps its id unique.

    def of(self, value: object) -> bytes:
        """Return the digest of the value's pickle, or raise what pickling raises."""
        if id(value) not in self._known:
            self._known[id(value)] = _pickled_digest(value), value
        return self._known[id(value)][0]


def _pickled_digest(value: object) -> bytes:
    digest = sha256()

    def write(part: bytes) -> None:
        if type(part) is bytes and b"__main__" in part:
            raise pickle.PicklingError("a name does not show an edit of the script's definition")
        digest.update(PickleBuffer(part).raw())

    try:  # The plain pickler runs no Python code for each object, so it is several times quicker.
        pickle.Pickler(SimpleNamespace(write=write), protocol=5).dump(value)
    except Exception:  # noqa: BLE001 - an object may raise anything
        Pickler(digest.update).dump(value)
    return digest.digest()
