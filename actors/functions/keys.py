"""Computes the key that identifies a function call, and is the same in every process.

A pickle cannot do that: it holds line numbers, file names, random ids of classes, and sets in the
order of their hashes.  So this module walks through the same objects as the pickler, and hashes
them without those accidents.  Two keys for the same call only cost a repetition, while one key for
two calls gives a wrong result.  Whatever might matter is therefore hashed.
"""

# ruff: noqa: ANN401

import dis
import enum
import inspect
import os
import pickle
import typing
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from itertools import pairwise
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

from cluster_reconciler.actors.functions.generators import reduced_by_name
from cluster_reconciler.actors.functions.modules import (
    ANY,
    IMPORTERS,
    LOADERS,
    imported_by,
    may_be_path,
    names_of_code_in,
)

PATHS_MAX = 1_000
"""The most paths in a call that are looked up on the disk."""
_ACCIDENTS = frozenset(
    {
        "__dict__",
        "__weakref__",
        "__firstlineno__",
        "__classdictcell__",
        "__slotnames__",
        "__annotate_func__",
        "__annotations__",
        "__annotations_cache__",
        "__static_attributes__",
        "__pydantic_parent_namespace__",
        "__pydantic_core_schema__",
        "__pydantic_serializer__",
        "__pydantic_validator__",
        "__pydantic_setattr_handlers__",
        "_abc_impl",
        "_value2member_map_",
    }
)
"""The attributes of a class that are derived from others, or say where it was defined."""


@lru_cache(maxsize=4096)
def names_in(code: CodeType) -> tuple[frozenset[str], tuple[tuple[str, tuple[str, ...]], ...]]:
    """Return the globals that the code uses, and its imports as (module, imported names)."""
    names, imports = set(), []
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for index, step in enumerate(steps):
        if "GLOBAL" in step.opname or step.opname == "LOAD_NAME":
            names.add(step.argval)
        elif step.opname == "IMPORT_NAME":
            level, imported = steps[index - 2].argval, steps[index - 1].argval
            imports.append(("." * level + step.argval, imported or ()))
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            names.update(names_in(inner)[0])
            imports.extend(names_in(inner)[1])
    return frozenset(names), tuple(imports)


def _uses_sys_path(code: CodeType) -> bool:
    return ("sys", "path") in pairwise(step.argval for step in dis.get_instructions(code))


class Hasher:
    """Hashes objects as `pickler` would send them, and notes the modules that they need."""

    def __init__(self, pickler: Any, stand_ins: Mapping[Any, object] | None = None) -> None:
        """Prepare to hash, with `stand_ins` for objects by id, or globals by module and name."""
        self._stand_ins = stand_ins or {}
        self.modules: set[str] = set()
        self.texts: set[str] = set()
        """The strings that may name code."""
        self.paths: set[str] = set()
        """The texts that may be paths."""
        self.doubt = ""
        """Why the digest does not identify the objects, if that is so."""
        self._pickler = pickler
        self._hash = sha256()
        self._seen: dict[int, tuple[int, object]] = {}
        """The number of each visited object, by its id.  Keeping the object keeps the id unique."""

    def digest(self, value: object) -> bytes:
        """Return the hash of a value, which no earlier call of this method affects."""
        outer, self._hash, count = self._hash, sha256(), len(self._seen)
        try:
            self._add(value)
            return self._hash.digest()
        finally:
            self._hash = outer
            while len(self._seen) > count:
                self._seen.popitem()

    def _put(self, tag: str, content: bytes | memoryview = b"") -> None:
        self._hash.update(f"{tag} {len(content)} ".encode())
        self._hash.update(content)

    def _all(self, tag: str, values: Iterable[object]) -> None:
        self._put(tag)
        for value in values:
            self._add(value)
        self._put("end")

    def _add(self, value: Any) -> None:
        kind = type(value)
        if kind is str:
            self._put("str", value.encode(errors="surrogatepass"))
            self.texts.update(names_of_code_in(value))
            self._note_path(value)
        elif value is None or kind in (bool, int, float):
            self._put("number", pickle.dumps(value, 2))
        elif kind is bytes:
            self._put("bytes", value)
        elif kind is tuple:
            self._all("tuple", value)
        elif kind is frozenset:
            self._all("frozenset", sorted(map(self.digest, value)))
        elif kind is CodeType:
            self._code(value)
        elif id(value) in self._seen:
            self._all("again", [self._seen[id(value)][0]])
        else:
            self._seen[id(value)] = len(self._seen), value
            self._object(self._stand_ins.get(id(value), value))

    def _object(self, value: Any) -> None:
        kind = type(value)
        if kind is list:
            self._all("list", value)
        elif kind is dict:  # A function can see the order.
            self._all("dict", (part for item in [*value.items()] for part in item))
        elif kind is set:
            self._all("set", sorted(map(self.digest, value)))
        elif kind in (bytearray, pickle.PickleBuffer):
            self._put(kind.__name__, pickle.PickleBuffer(value).raw())
        elif kind is typing.TypeVar:
            self._all("TypeVar", (value.__name__, value.__bound__, value.__constraints__))
        elif kind.__module__ == "torch.storage" and kind.__name__.endswith("ypedStorage"):
            self._storage(value)
        elif kind is not FunctionType and not issubclass(kind, type):
            self._reduced(value)
        elif not self._pickler.is_sent_whole(value):
            self._reference(value, value.__qualname__)
        elif kind is FunctionType:
            self._function(value)
        else:
            self._class(value)

    def _note_path(self, text: object) -> None:
        if len(self.paths) < PATHS_MAX and type(text) is str and may_be_path(text):
            self.paths.add(text)

    def _reference(self, value: object, name: str) -> None:
        module = getattr(value, "__module__", None)
        module = module or pickle.whichmodule(value, name)  # type: ignore[attr-defined]
        self.modules.update([module, ANY] if name in IMPORTERS else [module])
        if name in LOADERS:
            self.doubt = f"it loads code with {name}"
        self._put("name", f"{module}:{name}".encode())

    def _reduced(self, value: Any) -> None:
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        elif issubclass(type(value), PurePath):
            self._note_path(os.fspath(value))
        reducer = self._pickler.dispatch_table.get(type(value))
        parts = reduced_by_name(value) or (reducer(value) if reducer else value.__reduce_ex__(5))
        if isinstance(parts, str):
            self._reference(value, parts)
            return
        make, arguments, state, items, pairs, setter = (*parts, None, None, None, None)[:6]
        self._all("object", (make, arguments, state, (*(items or ()),), (*(pairs or ()),), setter))

    def _storage(self, storage: Any) -> None:
        """Hash the memory of a PyTorch tensor, whose pickle has its address."""
        import ctypes  # noqa: PLC0415

        raw = getattr(storage, "_untyped_storage", storage)
        local = raw.cpu()
        self._all("storage", (str(getattr(storage, "dtype", "")), str(raw.device)))
        memory = (ctypes.c_char * local.nbytes()).from_address(local.data_ptr())
        self._put("bytes", memoryview(memory) if local.nbytes() else b"")

    def _function(self, function: FunctionType) -> None:
        names, imports = names_in(function.__code__)
        scope = function.__globals__
        for module, imported in imports:
            self.modules.update(imported_by(module, imported, scope.get("__package__")))
        self._all("function", (function.__module__, function.__name__, function.__doc__))
        self._all("code", (function.__code__, function.__defaults__, function.__kwdefaults__))
        self._all("attributes", (function.__annotations__, vars(function), function.__closure__))
        home = scope.get("__name__")
        used = sorted(names & scope.keys())
        self._all("globals", ((n, self._stand_ins.get((home, n), scope[n])) for n in used))

    def _code(self, code: CodeType) -> None:
        if not IMPORTERS.isdisjoint(code.co_names):
            self.modules.add(ANY)
        for loader in LOADERS.intersection(code.co_names):
            self.doubt = f"{code.co_name} loads code with {loader}"
        if {"sys", "path"} <= {*code.co_names} and _uses_sys_path(code):
            self.doubt = f"{code.co_name} uses sys.path, so its imports are unknown"
        steps: object = code.co_code, code.co_consts
        if "__firstlineno__" in code.co_names:  # The body of a class stores its line number.
            listed = [(step.opname, step.argval) for step in dis.get_instructions(code)]
            if ("STORE_NAME", "__firstlineno__") in listed:
                del listed[listed.index(("STORE_NAME", "__firstlineno__")) - 1]
                steps = tuple(listed)
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
        names = code.co_name, code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars
        self._all("code", (steps, code.co_exceptiontable, counts, names))

    def _class(self, kind: type) -> None:
        own = {name: value for name, value in vars(kind).items() if name not in _ACCIDENTS}
        if "__dataclass_fields__" in own and str(kind.__doc__).startswith(f"{kind.__name__}("):
            del own["__doc__"]  # It is generated, and may show the address of a default.
        with suppress(NameError):  # From Python 3.14 on, they are evaluated when they are read.
            own["__annotations__"] = inspect.get_annotations(kind)
        if issubclass(kind, enum.Enum):  # A member may pickle as its name alone.
            self._all("values", (member.value for member in kind.__members__.values()))
        self._all("class", (kind.__qualname__, type(kind), kind.__bases__, own))
