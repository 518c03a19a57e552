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
lazy import ctypes

from cluster_reconciler.actors.functions.generators import reduce_global_generator
from cluster_reconciler.actors.functions.modules import (
    ANY,
    IMPORTERS,
    LOADERS,
    may_be_path,
    modules_of_import,
    possible_code_names_in,
)

PATHS_MAX = 1_000
"""The most paths in a call that are looked up on the disk."""
BY_COMPUTED_NAME = frozenset({"getattr", "vars", "dir", "globals", "__dict__"})
_IGNORED_CLASS_ATTRIBUTES = frozenset(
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
def globals_and_imports(
    code: CodeType,
) -> tuple[frozenset[str], tuple[tuple[str, tuple[str, ...]], ...]]:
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
            names.update(globals_and_imports(inner)[0])
            imports.extend(globals_and_imports(inner)[1])
    return frozenset(names), tuple(imports)


@lru_cache(maxsize=4096)
def looked_up_names(code: CodeType) -> frozenset[str]:
    """Return the names that the code may look up in another object."""
    words = set(BY_COMPUTED_NAME.intersection(code.co_names))
    for step in dis.get_instructions(code):
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "IMPORT_FROM"):
            words.add(step.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            words |= looked_up_names(constant)
        elif isinstance(constant, str) and len(constant) < 200:
            words.update(constant.replace(":", ".").split("."))
    return frozenset(words)


def _uses_sys_path(code: CodeType) -> bool:
    return ("sys", "path") in pairwise(step.argval for step in dis.get_instructions(code))


class StableHasher:
    """Hashes objects to the same digest in every process, and collects the modules they need.

    It visits the same objects as `pickler`.
    """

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
            self._hash_value(value)
            return self._hash.digest()
        finally:
            self._hash = outer
            while len(self._seen) > count:
                self._seen.popitem()

    def _hash_bytes(self, tag: str, content: bytes | memoryview = b"") -> None:
        self._hash.update(f"{tag} {len(content)} ".encode())
        self._hash.update(content)

    def _hash_sequence(self, tag: str, values: Iterable[object]) -> None:
        self._hash_bytes(tag)
        for value in values:
            self._hash_value(value)
        self._hash_bytes("end")

    def _hash_value(self, value: Any) -> None:
        """Add any value to the running hash.  An object seen before is added as a reference."""
        kind = type(value)
        if kind is str:
            self._hash_bytes("str", value.encode(errors="surrogatepass"))
            self.texts.update(possible_code_names_in(value))
            self._record_if_path(value)
        elif value is None or kind in (bool, int, float):
            self._hash_bytes("number", pickle.dumps(value, 2))
        elif kind is bytes:
            self._hash_bytes("bytes", value)
        elif kind is tuple:
            self._hash_sequence("tuple", value)
        elif kind is frozenset:
            self._hash_sequence("frozenset", sorted(map(self.digest, value)))
        elif kind is CodeType:
            self._hash_code(value)
        elif id(value) in self._seen:
            self._hash_sequence("again", [self._seen[id(value)][0]])
        else:
            self._seen[id(value)] = len(self._seen), value
            self._hash_object(self._stand_ins.get(id(value), value))

    def _hash_object(self, value: Any) -> None:
        """Add a list, dict, function, class or other object to the hash, on its first visit."""
        kind = type(value)
        if kind is list:
            self._hash_sequence("list", value)
        elif kind is dict:
            # Do not sort the items, because their order can affect the function's result.
            self._hash_sequence("dict", (part for item in [*value.items()] for part in item))
        elif kind is set:
            self._hash_sequence("set", sorted(map(self.digest, value)))
        elif kind in (bytearray, pickle.PickleBuffer):
            self._hash_bytes(kind.__name__, pickle.PickleBuffer(value).raw())
        elif kind is typing.TypeVar:
            self._hash_sequence("TypeVar", (value.__name__, value.__bound__, value.__constraints__))
        elif kind.__module__ == "torch.storage" and kind.__name__.endswith("ypedStorage"):
            self._hash_tensor_storage(value)
        elif kind is not FunctionType and not issubclass(kind, type):
            self._hash_via_reduce(value)
        elif not self._pickler.is_pickled_by_value(value):
            self._hash_reference(value, value.__qualname__)
        elif kind is FunctionType:
            self._hash_function(value)
        else:
            self._hash_class(value)

    def _record_if_path(self, text: object) -> None:
        """Add `text` to `self.paths` if it looks like a file path and that set is not full."""
        if len(self.paths) < PATHS_MAX and type(text) is str and may_be_path(text):
            self.paths.add(text)

    def _hash_reference(self, value: object, name: str) -> None:
        """Hash an importable object by its module and name, and record that module as needed."""
        module = getattr(value, "__module__", None)
        module = module or pickle.whichmodule(value, name)  # type: ignore[attr-defined]
        self.modules.update([module, ANY] if name in IMPORTERS else [module])
        if name in LOADERS:
            self.doubt = f"it loads code with {name}"
        self._hash_bytes("name", f"{module}:{name}".encode())

    def _hash_via_reduce(self, value: Any) -> None:
        """Hash an object by the parts from which pickle would rebuild it (see `__reduce_ex__`)."""
        if isinstance(value, ModuleType):
            self.modules.add(value.__name__)
        elif issubclass(type(value), PurePath):
            self._record_if_path(os.fspath(value))
        reducer = self._pickler.dispatch_table.get(type(value))
        parts = reduce_global_generator(value) or (
            reducer(value) if reducer else value.__reduce_ex__(5)
        )
        if isinstance(parts, str):
            self._hash_reference(value, parts)
            return
        make, arguments, state, items, pairs, setter = (*parts, None, None, None, None)[:6]
        self._hash_sequence(
            "object", (make, arguments, state, (*(items or ()),), (*(pairs or ()),), setter)
        )

    def _hash_tensor_storage(self, storage: Any) -> None:
        """Hash a PyTorch tensor's raw bytes.  Its pickle is unsuitable: it contains an address."""
        raw = getattr(storage, "_untyped_storage", storage)
        local = raw.cpu()
        self._hash_sequence("storage", (str(getattr(storage, "dtype", "")), str(raw.device)))
        memory = (ctypes.c_char * local.nbytes()).from_address(local.data_ptr())
        self._hash_bytes("bytes", memoryview(memory) if local.nbytes() else b"")

    def _hash_function(self, function: FunctionType) -> None:
        names, imports = globals_and_imports(function.__code__)
        scope = function.__globals__
        for module, imported in imports:
            self.modules.update(modules_of_import(module, imported, scope.get("__package__")))
        self._hash_sequence("function", (function.__module__, function.__name__, function.__doc__))
        self._hash_sequence(
            "code", (function.__code__, function.__defaults__, function.__kwdefaults__)
        )
        self._hash_sequence(
            "attributes", (function.__annotations__, vars(function), function.__closure__)
        )
        home = scope.get("__name__")
        used = sorted(names & scope.keys())
        self._hash_sequence(
            "globals", ((n, self._stand_ins.get((home, n), scope[n])) for n in used)
        )

    def _hash_code(self, code: CodeType) -> None:
        if not IMPORTERS.isdisjoint(code.co_names):
            self.modules.add(ANY)
        for loader in LOADERS.intersection(code.co_names):
            self.doubt = f"{code.co_name} loads code with {loader}"
        if {"sys", "path"} <= {*code.co_names} and _uses_sys_path(code):
            self.doubt = f"{code.co_name} uses sys.path, so its imports are unknown"
        steps: object = code.co_code, code.co_consts
        # Leave a class's line number out of the hash, so that moving the class within its file does
        # not change the call's key.
        if "__firstlineno__" in code.co_names:
            listed = [(step.opname, step.argval) for step in dis.get_instructions(code)]
            if ("STORE_NAME", "__firstlineno__") in listed:
                del listed[listed.index(("STORE_NAME", "__firstlineno__")) - 1]
                steps = tuple(listed)
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
        names = code.co_name, code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars
        self._hash_sequence("code", (steps, code.co_exceptiontable, counts, names))

    def _hash_class(self, kind: type) -> None:
        own = {
            name: value
            for name, value in vars(kind).items()
            if name not in _IGNORED_CLASS_ATTRIBUTES
        }
        if "__dataclass_fields__" in own and str(kind.__doc__).startswith(f"{kind.__name__}("):
            # Do not hash a dataclass's generated docstring.  It may contain the memory address of a
            # default value, which differs between processes.
            del own["__doc__"]
        # Annotations are evaluated when they are read, which can fail.
        with suppress(NameError):
            own["__annotations__"] = inspect.get_annotations(kind)
        # Hash an enum's values too, because a member may pickle as its name alone.
        if issubclass(kind, enum.Enum):
            self._hash_sequence("values", (member.value for member in kind.__members__.values()))
        self._hash_sequence("class", (kind.__qualname__, type(kind), kind.__bases__, own))
