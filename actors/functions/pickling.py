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

from cluster_reconciler.actors.functions.generators import (
    is_random_generator,
    reduce_global_generator,
)
from cluster_reconciler.actors.functions.keys import globals_and_imports
from cluster_reconciler.actors.functions.lazy_imports import resolve_lazy_imports_of

LARGE = 2**20
"""The number of bytes from which a piece of a pickle is worth sharing between calls."""
ITEMS_MAX = 50
"""The most items of an object in a call that are each tried as a shared part."""


def _reduce_cached_function(cached: Any) -> Any:
    """Tell pickle how to store a function that is wrapped in `functools.lru_cache`.

    By default only its name is stored.  A node cannot import a nested function or one of the main
    script, so those are pickled with their code.
    """
    if cached.__module__ != "__main__" and "<locals>" not in cached.__qualname__:
        return cached.__qualname__
    return functools.lru_cache(**cached.cache_parameters()), (cached.__wrapped__,)


def _reduce_cached_property(cached: Any) -> Any:
    """Send a `cached_property` as its function and name.  The keys of calls depend on this form."""
    return functools.cached_property, (cached.func,), {"attrname": cached.attrname}


class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A cloudpickle pickler that records the modules, functions and classes that it pickles."""

    dispatch_table = ChainMap[type, Any](  # noqa: RUF012
        {
            # Pickle code objects with `marshal`.  Some versions of cloudpickle drop the name of the
            # source file, which tracebacks need.
            CodeType: lambda code: (marshal.loads, (marshal.dumps(code),)),
            type(functools.cache(len)): _reduce_cached_function,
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
        """Tell pickle how to store `value`, and record the module, function or class it needs."""
        if generator := reduce_global_generator(value):
            return generator
        if is_random_generator(value):
            self.generators.append(value)
        reduced = super().reducer_override(value)
        # A function that is sent with its globals is reduced again once its imports are resolved.
        if type(value) is FunctionType and reduced is not NotImplemented:
            resolve_lazy_imports_of(value)
            reduced = super().reducer_override(value)
        if issubclass(type(value), ModuleType):
            self.modules.add(value.__name__)
        elif reduced is not NotImplemented:
            # Record the functions and classes that are pickled with their code.  Skip a `reduced`
            # of only two items, which cloudpickle returns for built-in types such as NoneType.
            if len(reduced) > 2:
                self.whole[id(value)] = value
        elif issubclass(type(value), type | FunctionType):
            self.modules.add(value.__module__)
        return reduced

    def is_pickled_by_value(self, value: object) -> bool:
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


class PicklePieces:
    """Collects a pickler's output as a list of byte chunks, called pieces.

    Each large buffer, such as an array's data, is a piece of its own, so that calls can share it.
    """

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
            self.end_piece()
            self.pieces.append(bytes(part))

    def end_piece(self) -> None:
        """Join the buffered small writes into one piece, and add that to `pieces`."""
        if piece := b"".join(self._small):
            self.pieces.append(piece)
            self.is_bulky = self.is_bulky or len(piece) >= LARGE
        self._small.clear()


def pickle_in_pieces(
    call: object, make: Callable[..., Pickler] = Pickler
) -> tuple[Pickler, PicklePieces, int]:
    """Pickle a call in chunks, so that calls with the same large argument can share its chunk.

    The pickled bytes of a long list depend on everything that was pickled before it.  Each such
    large object is therefore pickled first and separately.  Return the pickler, the chunks and the
    number of pickles.
    """
    pieces = PicklePieces()
    pickler = make(pieces.write)
    pickler.dump(call)
    pieces.end_piece()
    if not pieces.is_bulky:
        return pickler, pieces, 1
    parts = sorted(
        _find_large_objects(call, set(pickler.memo.copy()), 6), key=lambda pair: -pair[0]
    )
    pieces = PicklePieces()
    pickler = make(pieces.write)
    for part in (*(part for _, part in parts), call):
        pickler.dump(part)
        pieces.end_piece()
    return pickler, pieces, len(parts) + 1


def _find_large_objects(value: object, unseen: set[int], depth: int) -> list[tuple[int, object]]:
    """Return (pickled size, object) for the innermost large objects in `value`.

    `unseen` has the ids of the objects in the call's pickle that have not been tried yet.
    """
    if id(value) not in unseen:
        return []
    unseen.remove(id(value))
    if (size := _pickled_size(value)) < LARGE:
        return []
    items = [*islice(_contained_objects(value), ITEMS_MAX + 1)]
    inner = items if depth and len(items) <= ITEMS_MAX else ()
    parts = [part for item in inner for part in _find_large_objects(item, unseen, depth - 1)]
    return parts or [(size, value)]


def _contained_objects(value: object) -> Iterable[object]:
    """Return what `value` directly holds, such as items, attributes or a function's globals."""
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
        used = (
            scope[name] for name in sorted(globals_and_imports(value.__code__)[0]) if name in scope
        )
        return *used, *gc.get_referents(*cells), *(value.__defaults__ or ())
    attributes: dict[str, object] = getattr(value, "__dict__", {})
    return attributes.values()


def _pickled_size(value: object) -> int:
    sizes: list[int] = []
    Pickler(lambda part: sizes.append(len(part))).dump(value)
    return sum(sizes)


class PickleDigestCache:
    """Caches the hash of each object's pickle while one call is being prepared.

    The hashes cannot be compared between processes.
    """

    def __init__(self) -> None:
        # Store each object beside its digest, so that Python cannot free it and reuse its id.
        self._known: dict[int, tuple[bytes, object]] = {}

    def digest_of(self, value: object) -> bytes:
        """Return the digest of the value's pickle, or raise what pickling raises."""
        if id(value) not in self._known:
            self._known[id(value)] = _pickled_digest(value), value
        return self._known[id(value)][0]


def _pickled_digest(value: object) -> bytes:
    """Return a SHA-256 hash of the value's pickle, without keeping the pickle in memory."""
    digest = sha256()

    def write(part: bytes) -> None:
        """Add a chunk of the pickle to the hash.  Raises PicklingError if it names `__main__`."""
        if type(part) is bytes and b"__main__" in part:
            raise pickle.PicklingError(
                "cannot hash a value that refers to a definition in the main script: pickle "
                "stores only the name, so edits would go unnoticed"
            )
        digest.update(PickleBuffer(part).raw())

    # Try the standard pickler first.  It is several times faster than our `Pickler`, which runs
    # Python code for each object.
    try:
        pickle.Pickler(SimpleNamespace(write=write), protocol=5).dump(value)
    except Exception:  # noqa: BLE001 - an object may raise anything
        Pickler(digest.update).dump(value)
    return digest.digest()
