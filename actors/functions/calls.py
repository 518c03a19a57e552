"""Packs a call of a function into one file, which a node runs with nothing but Python.

The file is a zip archive with these members:

    __main__      `executors/node/call.py`, as bytecode, and as source for another Python
    call_reads    `executors/node/call_reads.py`, as bytecode
    cloudpickle/  the caller's own version, as bytecode
    helpers       the few functions of cloudpickle that a simple call needs
    about         the call's key, and the caller's version of Python
    modules       the user's own modules, source lines for tracebacks, and checksums of settings
    scope         what `call_reads` is to note, or None
    logging       the levels of the script's loggers
    call          two pickles: (function, args, kwargs), and the definitions in that by name
"""

# ruff: noqa: ANN401, BLE001

import builtins
import functools
import io
import linecache
import marshal
import os
import secrets
import sys
import tempfile
import zipfile
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from importlib.util import MAGIC_NUMBER
from pathlib import Path, PurePath
from types import CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle  # type: ignore[import-untyped]
from msgspec import Struct

from cluster_reconciler.actors.functions.errors import NotPicklable
from cluster_reconciler.actors.functions.generators import reduced_by_name
from cluster_reconciler.actors.functions.keys import PATHS_MAX, Hasher, names_in
from cluster_reconciler.actors.functions.log_settings import log_levels
from cluster_reconciler.actors.functions.module_settings import values_of
from cluster_reconciler.actors.functions.modules import Module, OwnModules, may_be_path
from cluster_reconciler.actors.functions.surroundings import Surroundings
from cluster_reconciler.executors.node import call as program
from cluster_reconciler.executors.node import call_reads
from cluster_reconciler.executors.node.call import FILE

# `os._exit(0)`, or `exit(0)` in a library, must not count as a success.
_REQUIRE_OUTCOME = (
    f"{{ test -f {program.OUTCOME} || ! echo Python has exited before the call returned >&2; }}"
)
_REFUSED = {
    "initializer": "each call has its own process; call it in the function, or use setup",
    "initargs": "each call has its own process; pass them to the function",
    "command": "the function is the command",
    "args": "the function is the command",
    "count": "each call is one job; limit them with parallel",
    "matrix": "each call is one job; use map",
    "task_inputs": "pass the data as an argument, or use inputs",
    "together": "each call runs on one node",
    "workdir": "each call needs a folder of its own; use copy or inputs, and python",
}


class Call(Struct, frozen=True):
    """A call that is ready to be sent."""

    name: str
    """The function's name, for display."""
    key: str
    why_no_key: str
    """Why the call cannot be recognised again, or "".  Its `key` is then random."""
    content: bytes
    classes: dict[str, type]
    """The classes that are sent whole, by the names under which the outcome refers to them."""
    unchecked: tuple[str, ...] = ()
    """The settings of modules that `key` does not cover, as in `config.RATE`."""

    def __repr__(self) -> str:
        return f"Call({self.name}, {self.key})"  # `content` has the arguments.

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the call's file atomically, so that only this user can read it."""
        os.makedirs(Path(path).parent, 0o700, exist_ok=True)
        descriptor, part = tempfile.mkstemp(dir=Path(path).parent, prefix=".")
        try:
            with open(descriptor, "wb") as file:
                file.write(self.content)
            os.replace(part, path)
        except BaseException:
            Path(part).unlink(missing_ok=True)
            raise


def group_keys(
    folder: str | os.PathLike[str], python: str, given: Mapping[str, Any]
) -> dict[str, Any]:
    """Add to the user's keys those of a group whose tasks each run the file `folder/$call`.

    `python` is the shell's command for Python on a node.  Raises ValueError.
    """
    for key, why in _REFUSED.items():
        if given.get(key):
            raise ValueError(f"calls cannot have the key {key}: {why}")
    outputs = given.get("outputs") or []
    outputs = [outputs] if isinstance(outputs, str | os.PathLike) else outputs
    codes = given.get("final_exit_codes", ())
    for key, value in ("outputs", outputs), ("final_exit_codes", codes):
        if not isinstance(value, Iterable):
            raise ValueError(f"{key}: expected a list, found {value!r}")
    return {
        **given,
        "command": f"{python} -u {FILE} && {_REQUIRE_OUTCOME}",
        "task_inputs": {FILE: os.path.join(folder, "$call")},
        "final_exit_codes": [program.FAILED, *codes],
        "outputs": [program.OUTCOME, program.SUMMARY, *outputs],
        "summary": given.get("summary") or program.SUMMARY,
    }


def _reduce_cached(cached: Any) -> Any:
    """Send a script's cached function whole.  By itself it pickles as a name that no node has."""
    if cached.__module__ != "__main__" and "<locals>" not in cached.__qualname__:
        return cached.__qualname__
    return functools.lru_cache(**cached.cache_parameters()), (cached.__wrapped__,)


def _reduce_cached_property(cached: Any) -> Any:
    """Send a `cached_property` without the lock that it has in Python 3.11."""
    return functools.cached_property, (cached.func,), {"attrname": cached.attrname}


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]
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

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, protocol=5)
        self.whole: dict[int, Any] = {}
        """The functions and classes that are sent with their code, by id."""
        self.modules: set[str] = set()

    def reducer_override(self, value: Any) -> Any:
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
        return id(value) in self.whole or (
            (reduced := super().reducer_override(value)) is not NotImplemented and len(reduced) > 2
        )


class Packer:
    """Packs the calls of one executor.

    `copy` is the folder that its nodes get, if any.  With `surroundings`, they note what they read.
    """

    def __init__(
        self, copy: str | os.PathLike[str] = "", surroundings: Surroundings | None = None
    ) -> None:
        self._surroundings = surroundings
        self._copy = os.path.abspath(os.path.expanduser(copy)) if copy else ""
        self._own = OwnModules()

    def pack(
        self, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Call:
        """Return the call `function(*args, **kwargs)` with its key.  Raises NotPicklable."""
        name, call, pickled = _name_of(function), (function, (*args,), {**kwargs}), io.BytesIO()
        pickler = _Pickler(pickled)
        try:
            pickler.dump(call)
        except Exception as error:
            culprit = _culprit(name, args, kwargs)
            remedy = "create such objects inside the function"
            raise NotPicklable(f"{culprit} cannot be pickled: {error}; {remedy}") from error
        whole = [*pickler.whole.values()]
        classes: dict[str, type] = {}
        for kind in (kind for kind in whole if isinstance(kind, type)):
            label = program.name_of(kind)
            classes[f"{label}#{len(classes)}" if label in classes else label] = kind
        script = vars(sys.modules["__main__"]).copy()
        pickler.dump(
            (classes, {n: value for n, value in script.items() if id(value) in pickler.whole})
        )

        hasher = Hasher(pickler)
        key, why_no_key, modules, settings = self._identify(call, pickler, hasher)
        scope = None
        if self._surroundings:
            named = hasher.paths.union(*(module.paths for module in modules))
            scope = self._surroundings.scope(_path_arguments(function, args, kwargs), named)
        sums = {setting: program.checksum(text) for setting, text in settings.items() if text}
        files = {module.path: module.content for module in modules if module.path}
        content = io.BytesIO(_common_part())
        with zipfile.ZipFile(content, "a") as archive:
            archive.writestr("about", f"{key}\n{program.PYTHON}")
            archive.writestr(
                "modules", marshal.dumps((files, self._data(modules), _lines(whole), sums))
            )
            archive.writestr("scope", marshal.dumps(scope))
            archive.writestr("logging", marshal.dumps(log_levels()))
            archive.writestr("call", pickled.getvalue())
        if content.tell() > zipfile.ZIP64_LIMIT:  # Python before 3.13 cannot run such an archive.
            raise NotPicklable(f"the call of {name} is larger than 2 GiB; send data with inputs")
        unchecked = sorted(map(".".join, settings.keys() - sums.keys()))
        return Call(name, key, why_no_key, content.getvalue(), classes, (*unchecked,))

    def _identify(
        self, call: object, pickler: _Pickler, hasher: Hasher
    ) -> tuple[str, str, list[Module], dict[tuple[str, str], str | None]]:
        """Return the call's key, the reason if that is random, its modules and their settings."""
        digest = b""
        try:
            digest = hasher.digest(call)
        except Exception as error:
            hasher.doubt = f"its function or an argument cannot be hashed ({type(error).__name__})"
        reached, doubt = self._own.reached_from(hasher.modules | pickler.modules, hasher.texts)
        versions = {name: module.digest for name, module in reached.items() if module}
        built = self._own.built
        versions = {name: built[name] for name in reached.keys() & built} | versions
        settings = {
            (name, variable): text
            for name, module in reached.items()
            if module
            for variable, text in values_of(name, module.settings).items()
        }
        known = sorted(item for item in settings.items() if item[1])
        parts = program.PYTHON, digest, sorted(versions.items()), known
        key = sha256(ascii(parts).encode()).hexdigest()
        doubt = hasher.doubt or doubt
        return (
            secrets.token_hex(10) if doubt else key[:20],
            doubt,
            [*filter(None, reached.values())],
            settings,
        )

    def _data(self, modules: list[Module]) -> dict[str, str]:
        """Return, for each folder of modules, where a node may find the data files beside them."""
        if not any(b"__file__" in m.content or b"resources" in m.content for m in modules):
            return {}
        places = {}
        for module in modules:
            for sent, own in zip(
                Path(module.path).parents, Path(module.origin).parents, strict=False
            ):
                is_copied = self._copy and own.is_relative_to(self._copy)
                places[str(sent)] = os.path.relpath(own, self._copy) if is_copied else str(own)
        return places


def _name_of(function: object) -> str:
    while isinstance(function, functools.partial):
        function = function.func
    name = getattr(function, "__qualname__", None) or type(function).__qualname__
    return str(name).rpartition("<locals>.")[2]


def _path_arguments(
    function: object, args: Sequence[object], kwargs: Mapping[str, object]
) -> list[str]:
    """Return the absolute paths that are arguments themselves, or in a list that is one."""
    values = [*args, *kwargs.values()]
    while isinstance(function, functools.partial):
        values += (*function.args, *function.keywords.values())
        function = function.func
    lists = [value for value in values if isinstance(value, list | tuple)]
    values += (item for items in lists for item in items[:PATHS_MAX])
    texts = (str(value) for value in values if type(value) is str or isinstance(value, PurePath))
    return [text for text in texts if text.startswith("/") and may_be_path(text)]


def _culprit(name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Name the part of a call that cannot be pickled."""
    for label, value in (*enumerate(args, 1), *kwargs.items()):
        try:
            _Pickler(io.BytesIO()).dump(value)
        except Exception:
            return f"the argument {label} of {name}"
    return f"{name}, or a variable that it uses,"


def _lines(definitions: list[object]) -> dict[str, dict[int, str]]:
    """Return the source lines of the functions, by file and number.

    A lambda is left out, since it often shares its line with the arguments.
    """
    lines: dict[str, dict[int, str]] = {}
    for code in (d.__code__ for d in definitions if isinstance(d, FunctionType)):
        first, known = code.co_firstlineno, lines.setdefault(code.co_filename, {})
        last = max(end or first for _, end, _, _ in code.co_positions())
        if code.co_name != "<lambda>":
            known.update(enumerate(linecache.getlines(code.co_filename)[first - 1 : last], first))
    return lines


@functools.cache
def _common_part() -> bytes:
    """Return an archive with the members that are the same for all calls."""
    content = io.BytesIO()
    sources = {f"cloudpickle/{p.name}": p for p in Path(cloudpickle.__file__).parent.glob("*.py")}
    sources["call_reads.py"] = Path(call_reads.__file__)
    at_hand = {"sys", "types", "__builtins__", *vars(builtins)}
    helpers = {
        (function.__module__, name): function.__code__
        for name, function in vars(cloudpickle.cloudpickle).items()
        if isinstance(function, FunctionType)
        and not (function.__defaults__ or function.__kwdefaults__ or function.__closure__)
        and names_in(function.__code__)[0] <= at_hand
    }
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("helpers", marshal.dumps(helpers))
        archive.writestr("__main__.py", Path(program.__file__).read_bytes())
        for name, path in {**sources, "__main__.py": Path(program.__file__)}.items():
            code = compile(path.read_bytes(), f"{FILE}/{name}", "exec", optimize=2)
            # The flag 1 marks bytecode that is not compared with its source (PEP 552).
            archive.writestr(f"{name}c", MAGIC_NUMBER + b"\1" + bytes(11) + marshal.dumps(code))
    return content.getvalue()
