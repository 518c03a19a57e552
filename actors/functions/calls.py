"""Packs a call of a function, so that a node can run it with nothing but Python.

A call has these members, which `call_files.py` stores:

    __main__      `executors/node/call.py`, as bytecode, and as source for another Python
    call_reads    `executors/node/call_reads.py`, as bytecode
    cloudpickle/  the caller's own version, as bytecode
    helpers       the few functions of cloudpickle that a simple call needs
    about         the call's key, and the caller's version of Python
    modules       the user's own modules, source lines for tracebacks, and checksums of settings
    scope         what `call_reads` is to note, or None
    logging       the levels of the script's loggers
    counts        the number of pickles, and of their pieces
    piece-N       pickles that share one memo: the call's bulky parts, (function, args, kwargs),
                  the state of the user's modules, and the definitions in all that by name
"""

# ruff: noqa: BLE001

import builtins
import functools
import io
import linecache
import marshal
import os
import secrets
import sys
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from importlib.util import MAGIC_NUMBER
from itertools import islice
from pathlib import Path, PurePath
from types import FunctionType
from typing import Any

import cloudpickle  # type: ignore[import-untyped]
from msgspec import Struct

from cluster_reconciler.actors.functions import call_files
from cluster_reconciler.actors.functions.errors import NotPicklable
from cluster_reconciler.actors.functions.generators import SentGenerators
from cluster_reconciler.actors.functions.hydra_whitelist import with_whitelist
from cluster_reconciler.actors.functions.keys import PATHS_MAX, Hasher, names_in
from cluster_reconciler.actors.functions.log_settings import log_levels
from cluster_reconciler.actors.functions.module_settings import values_of
from cluster_reconciler.actors.functions.modules import Module, OwnModules, may_be_path
from cluster_reconciler.actors.functions.pickling import LARGE, Pickler, Pieces, pickled_size
from cluster_reconciler.actors.functions.state.changes import Changes, State
from cluster_reconciler.actors.functions.state.reach import Place, Reach
from cluster_reconciler.actors.functions.surroundings import Surroundings
from cluster_reconciler.executors.node import call as program
from cluster_reconciler.executors.node import call_reads
from cluster_reconciler.executors.node.call import FILE

# `os._exit(0)`, or `exit(0)` in a library, must not count as a success.
_REQUIRE_OUTCOME = (
    f"{{ test -f {program.OUTCOME} || ! echo Python has exited before the call returned >&2; }}"
)
ITEMS_MAX = 50
"""The most items of a tuple, list or dict in a call that are each tried as a shared part."""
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
    members: dict[str, bytes]
    classes: dict[str, type]
    """The classes that are sent whole, by the names under which the outcome refers to them."""
    unchecked: tuple[str, ...] = ()
    """The settings of modules that `key` does not cover, as in `config.RATE`."""
    warnings: tuple[str, ...] = ()
    """What the call will see in another way than the script does."""

    def __repr__(self) -> str:
        return f"Call({self.name}, {self.key})"  # `members` has the arguments.

    def save(self, path: str | os.PathLike[str]) -> None:
        """Store the call at a path that Python can run."""
        call_files.save(Path(path), _common_part(), self.members)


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
        self._changes = Changes()
        self._generators = SentGenerators()

    def pack(
        self, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Call:
        """Return the call `function(*args, **kwargs)` with its key.  Raises NotPicklable."""
        name, call = _name_of(function), (function, (*args,), {**kwargs})
        try:
            pickler, pieces, count = _pickled((with_whitelist(function), *call[1:]))
        except Exception as error:
            culprit = _culprit(name, args, kwargs)
            remedy = "create such objects inside the function"
            raise NotPicklable(f"{culprit} cannot be pickled: {error}; {remedy}") from error
        hasher = Hasher(pickler)
        digest = _digest(hasher, call)
        reached, doubt = self._own.reached_from(hasher.modules | pickler.modules, hasher.texts)
        variables, state = self._state_of(call, reached, pickler, hasher)
        pickler.dump(state.values)
        if state.values:  # It may need further modules.
            _digest(hasher, [*state.values.values()])
            pickler.modules.update(place[0] for place in state.values)
            reached, doubt = self._own.reached_from(hasher.modules | pickler.modules, hasher.texts)
        whole = [*pickler.whole.values()]
        classes = _classes_by_name(whole)
        script = vars(sys.modules["__main__"]).copy()
        pickler.dump(
            (classes, {n: value for n, value in script.items() if id(value) in pickler.whole})
        )
        pieces.cut()

        modules = [*filter(None, reached.values())]
        settings = _settings_of(reached)
        why_no_key = hasher.doubt or doubt
        key = secrets.token_hex(10) if why_no_key else self._key(digest, reached, settings, state)
        scope = None
        if self._surroundings:
            named = hasher.paths.union(*(module.paths for module in modules))
            scope = self._surroundings.scope(_path_arguments(*call), named)
        sums = {setting: program.checksum(text) for setting, text in settings.items() if text}
        files = {module.path: module.content for module in modules if module.path}
        members = {
            "about": f"{key}\n{program.PYTHON}".encode(),
            "modules": marshal.dumps((files, self._data(modules), _lines(whole), sums)),
            "scope": marshal.dumps(scope),
            "logging": marshal.dumps(log_levels()),
            "counts": marshal.dumps((count + 2, len(pieces.pieces))),
            **{f"piece-{number}": piece for number, piece in enumerate(pieces.pieces)},
        }
        unchecked = sorted(map(".".join, settings.keys() - sums.keys()))
        copied = {".".join(place): variables[place] for place in variables.keys() - state.random}
        same_draws = self._generators.warnings(copied | dict(_variables_of(call, whole)))
        warnings = *state.warnings, *same_draws
        return Call(name, key, why_no_key, members, classes, (*unchecked,), warnings)

    def _state_of(
        self, call: object, reached: Mapping[str, Module | None], pickler: Pickler, hasher: Hasher
    ) -> tuple[dict[Place, object], State]:
        """Return the variables of the user's modules that the call reaches, and their state."""
        modules = {name: module for name, module in reached.items() if module}
        if not modules:
            return {}, State()
        variables = Reach(self._own.module, pickler.whole).variables(call, modules, hasher.texts)
        for name in {place[0] for place in variables} - modules.keys():
            if module := self._own.module(name):
                modules[name] = module
        return variables, self._changes.state_of(variables, pickler.modules, modules)

    def _key(
        self,
        digest: bytes,
        reached: Mapping[str, Module | None],
        settings: Mapping[tuple[str, str], str | None],
        state: State,
    ) -> str:
        versions = {name: module.digest for name, module in reached.items() if module}
        built = self._own.built
        versions = {name: built[name] for name in reached.keys() & built} | versions
        known = sorted(item for item in settings.items() if item[1])
        # A call without state must keep the key that earlier versions gave it.
        with_state = [state.changes] if state.values else []
        parts = program.PYTHON, digest, sorted(versions.items()), known, *with_state
        return sha256(ascii(parts).encode()).hexdigest()[:20]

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


def _pickled(call: object) -> tuple[Pickler, Pieces, int]:
    """Pickle a call, and return the pickler, the pieces so far and the number of pickles.

    The bytes of a long list depend on all that was pickled before it.  So if the call has such
    parts, each is pickled first and by itself, and comes out the same in all calls that share it.
    """
    pieces = Pieces()
    pickler = Pickler(pieces.write)
    pickler.dump(call)
    pieces.cut()
    if not pieces.is_bulky:
        return pickler, pieces, 1
    parts = sorted(_large_parts(call), key=lambda pair: -pair[0])
    pieces = Pieces()
    pickler = Pickler(pieces.write)
    for part in (*(part for _, part in parts), call):
        pickler.dump(part)
        pieces.cut()
    return pickler, pieces, len(parts) + 1


def _large_parts(value: object, depth: int = 4) -> list[tuple[int, object]]:
    """Return the innermost large objects in small containers, each after the size of its pickle."""
    items: Iterable[object] = ()
    if type(value) is functools.partial:
        items = value.func, *value.args, *value.keywords.values()
    elif type(value) is tuple or type(value) is list:
        items = value
    elif type(value) is dict:
        items = value.values()
    items = [*islice(items, ITEMS_MAX + 1)]
    inner = items if depth and len(items) <= ITEMS_MAX else ()
    if parts := [part for item in inner for part in _large_parts(item, depth - 1)]:
        return parts
    size = pickled_size(value)
    return [(size, value)] if size >= LARGE else []


def _digest(hasher: Hasher, value: object) -> bytes:
    try:
        return hasher.digest(value)
    except Exception as error:
        hasher.doubt = f"its function or an argument cannot be hashed ({type(error).__name__})"
        return b""


def _settings_of(reached: Mapping[str, Module | None]) -> dict[tuple[str, str], str | None]:
    return {
        (name, variable): text
        for name, module in reached.items()
        if module
        for variable, text in values_of(name, module.settings).items()
    }


def _classes_by_name(definitions: Iterable[object]) -> dict[str, type]:
    classes: dict[str, type] = {}
    for kind in (kind for kind in definitions if isinstance(kind, type)):
        label = program.name_of(kind)
        classes[f"{label}#{len(classes)}" if label in classes else label] = kind
    return classes


def _variables_of(
    call: tuple[object, Sequence[object], Mapping[str, object]], definitions: Iterable[object]
) -> Iterator[tuple[str, object]]:
    """Yield the call's arguments and the globals of its functions, each after a label."""
    function, args, kwargs = call
    while isinstance(function, functools.partial):
        args, kwargs = (*function.args, *args), {**function.keywords, **kwargs}
        function = function.func
    for label, value in (*enumerate(args, 1), *kwargs.items()):
        yield f"in the argument {label}", value
    for definition in (each for each in definitions if isinstance(each, FunctionType)):
        scope = definition.__globals__
        yield from ((name, scope[name]) for name in names_in(definition.__code__)[0] & scope.keys())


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
            Pickler().dump(value)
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
