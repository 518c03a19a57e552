"""Packs a call of a function, so that a node can run it with nothing but Python.

A call has these members, which `call_files.py` stores:

    __main__      `executors/node/call.py`, as bytecode, and as source for another Python
    call_reads    `executors/node/call_reads.py`, as bytecode
    call_state    `executors/node/call_state.py`, as bytecode
    cloudpickle/  the caller's own version, as bytecode
    helpers       the few functions of cloudpickle that a simple call needs
    about         the call's key, and the caller's version of Python
    modules       the user's own modules, source lines for tracebacks, and checksums of settings
    scope         what `call_reads` is to note, or None
    hash-seed     the PYTHONHASHSEED with which the script has started, if any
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
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from importlib.util import MAGIC_NUMBER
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
from cluster_reconciler.actors.functions.modules import (
    Module,
    OwnModules,
    is_installed,
    may_be_path,
)
from cluster_reconciler.actors.functions.pickling import (
    Pickler,
    QuickDigests,
    ReferringPickler,
    pickled_in_pieces,
)
from cluster_reconciler.actors.functions.state.changes import ChangeFinder, ModuleState
from cluster_reconciler.actors.functions.state.fingerprints import (
    Field,
    VariableFingerprinter,
    field_of,
    label_of,
)
from cluster_reconciler.actors.functions.state.reach import Reach, Walks, words_in
from cluster_reconciler.actors.functions.state.shared_objects import SharedObjects, shared_objects
from cluster_reconciler.actors.functions.state.usage import VariableUsage
from cluster_reconciler.actors.functions.state.working_memory import WorkingMemory, working_memory
from cluster_reconciler.actors.functions.surroundings import ScriptSurroundings
from cluster_reconciler.executors.node import call as program
from cluster_reconciler.executors.node import call_reads, call_state
from cluster_reconciler.executors.node.call import FILE

# `os._exit(0)`, or `exit(0)` in a library, must not count as a success.
_REQUIRE_OUTCOME = (
    f"{{ test -f {program.OUTCOME} || ! echo Python has exited before the call returned >&2; }}"
)
_COMMAND_LINE = frozenset({"argv", "parse_args", "parse_known_args"})
_REFUSED = {
    "initializer": "each call has its own process; call it in the function, or use setup",
    "initargs": "each call has its own process; pass them to the function",
    "command": "the function is the command",
    "args": "the function is the command",
    "count": "each call is one job; limit them with parallel",
    "matrix": "each call is one job; use map",
    "task_inputs": "pass the data as an argument, or use inputs",
    "row_files": "pass the data as an argument, or use inputs",
    "install": 'list the dependencies in requirements, and set PYTHONPATH in env to "src" or "."',
    "together": "each call runs on one node",
    "workdir": "each call needs a folder of its own; use copy or inputs, and python",
}


_Parts = tuple[Callable[..., object], tuple[object, ...], dict[str, object]]


class PreparedCall(Struct, frozen=True):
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
    state: tuple[str, ...] = ()
    """The variables of modules that the script has changed, and that `key` covers."""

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


class _Needs(Struct, frozen=True):
    """What a call needs of the user's modules."""

    reached: dict[str, Module | None]
    """The modules that it can import.  Those that are not the user's own are None."""
    doubt: str
    state: ModuleState
    memory: WorkingMemory
    shared: SharedObjects
    functions: list[FunctionType]
    """The user's functions that it can call by their names."""

    @property
    def in_key(self) -> ModuleState:
        return self.state.without(self.memory.collected)

    @property
    def modules(self) -> list[Module]:
        return [*filter(None, self.reached.values())]


class Packer:
    """Packs the calls of one executor.

    `copy` is the folder that its nodes get, if any.  With `surroundings`, they note what they read.
    `earlier` has the keys of the calls that earlier starts have submitted.
    """

    def __init__(
        self,
        copy: str | os.PathLike[str] = "",
        surroundings: ScriptSurroundings | None = None,
        earlier: Container[str] = (),
    ) -> None:
        self._earlier = earlier
        self._walks: Walks = {}
        self._surroundings = surroundings
        self._copy = os.path.abspath(os.path.expanduser(copy)) if copy else ""
        self._own = OwnModules()
        self._changes = ChangeFinder()
        self._generators = SentGenerators()

    def pack(
        self, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> PreparedCall:
        """Return the call `function(*args, **kwargs)` with its key.  Raises NotPicklable."""
        name, call = _name_of(function), (function, (*args,), {**kwargs})
        sent = with_whitelist(function), *call[1:]
        try:
            pickler, pieces, pickles = pickled_in_pieces(sent)
        except Exception as error:
            culprit = _culprit(name, args, kwargs)
            remedy = "create such objects inside the function"
            raise NotPicklable(f"{culprit} cannot be pickled: {error}; {remedy}") from error
        hasher = Hasher(pickler)
        digest = _digest(hasher, call)
        needs = self._add_state(call, pickler, hasher)
        whole = [*pickler.whole.values()]
        classes = _classes_by_name(whole)
        script = vars(sys.modules["__main__"]).copy()
        writer = pickler
        if needs.shared != SharedObjects():  # Only the first pickle has shown what is shared.
            referring = functools.partial(ReferringPickler, needs.shared.references)
            writer, pieces, pickles = pickled_in_pieces(sent, referring)
            writer.dump((needs.state.values | needs.shared.values, needs.state.aliases))
        writer.dump(
            (classes, {n: value for n, value in script.items() if id(value) in pickler.whole})
        )
        pieces.cut()
        pickles += 2  # Those of the state and of the definitions.

        settings = _settings_of(needs.reached)
        why_no_key = hasher.doubt or needs.doubt
        key = (
            secrets.token_hex(10) if why_no_key else self._key(digest, needs.state, needs, settings)
        )
        # Version 0.6.0 has counted collectors, so its calls are found under the key above.
        if needs.memory.emptied and not why_no_key and key not in self._earlier:
            digest = Hasher(pickler, needs.memory.emptied).digest(call)
            key = self._key(digest, needs.in_key, needs, settings)
        sums = {setting: program.checksum(text) for setting, text in settings.items() if text}
        files = {module.path: module.content for module in needs.modules if module.path}
        members = {
            "about": f"{key}\n{program.PYTHON}".encode(),
            "modules": marshal.dumps((files, self._data(needs.modules), _lines(whole), sums)),
            "scope": marshal.dumps(self._scope(call, hasher, needs)),
            "hash-seed": _hash_seed(),
            "logging": marshal.dumps(log_levels()),
            "counts": marshal.dumps((pickles, len(pieces.pieces))),
            **{f"piece-{number}": piece for number, piece in enumerate(pieces.pieces)},
        }
        return PreparedCall(
            name,
            key,
            why_no_key,
            members,
            classes,
            unchecked=tuple(sorted(map(".".join, settings.keys() - sums.keys()))),
            warnings=tuple(self._warnings(call, pickler, needs)),
            state=tuple(needs.in_key.variables()),
        )

    def _add_state(self, call: _Parts, pickler: Pickler, hasher: Hasher) -> _Needs:
        """Pickle the state of the user's modules for a call that was just pickled and hashed."""
        reached, doubt = self._own.reached_from(hasher.modules | pickler.modules, hasher.texts)
        modules = {name: module for name, module in reached.items() if module}
        quick = QuickDigests()
        reach = Reach(self._own.module, pickler.whole, quick, self._walks)
        variables = reach.variables(call, modules, hasher.texts)
        self._walks = reach.walks
        variables = variables if modules else {}
        for name in {place[0] for place in variables} - modules.keys():
            if module := self._own.module(name):
                modules[name] = module
        state = self._changes.state_of(variables, pickler.modules, modules, quick)
        usage = VariableUsage(reach, call, pickler.whole)
        memory = working_memory(state, reach.values | variables, usage, modules)
        state = state.without(memory.as_imported)
        pickler.dump((state.values, state.aliases))
        if fields := [*state.values, *state.aliases, *state.aliases.values()]:
            # The state may need further modules, which the hasher notes on its way.
            _digest(hasher, [*state.values.values()])
            names = hasher.modules | pickler.modules | {field[0] for field in fields}
            reached, doubt = self._own.reached_from(names, hasher.texts)
        parts = _parts_on_node(reach, state, reached, memory)
        shared = shared_objects(parts, state, usage, reach.unfollowed)
        return _Needs(reached, doubt, state, memory, shared, reach.functions)

    def _key(
        self,
        digest: bytes,
        state: ModuleState,
        needs: _Needs,
        settings: Mapping[tuple[str, str], str | None],
    ) -> str:
        versions = {name: module.digest for name, module in needs.reached.items() if module}
        built = self._own.built
        versions = {name: built[name] for name in needs.reached.keys() & built} | versions
        known = sorted(item for item in settings.items() if item[1])
        # A call without state must keep the key that earlier versions gave it.
        with_state: list[object] = [state.identity] if state.fields() else []
        if needs.shared != SharedObjects():  # The results of earlier versions may be wrong.
            with_state.append("shared objects")
        parts = program.PYTHON, digest, sorted(versions.items()), known, *with_state
        return sha256(ascii(parts).encode()).hexdigest()[:20]

    def _scope(self, call: _Parts, hasher: Hasher, needs: _Needs) -> dict[str, Any] | None:
        if self._surroundings is None:
            return None
        named = hasher.paths.union(*(module.paths for module in needs.modules))
        return self._surroundings.scope(_path_arguments(*call), named)

    def _warnings(self, call: _Parts, pickler: Pickler, needs: _Needs) -> Iterator[str]:
        yield from needs.state.warnings
        yield from needs.state.warnings_on_varying(needs.shared.values)
        yield from needs.memory.warnings
        whole = [each for each in pickler.whole.values() if isinstance(each, FunctionType)]
        names = dict(_variables_of(call, whole)) | needs.state.generators
        names |= {label_of(field): value for field, value in needs.state.values.items()}
        generators = *pickler.generators, *needs.state.generators.values()
        yield from self._generators.warnings(generators, names)
        has_arguments = self._own.is_script and len(sys.argv) > 1
        for function in (*whole, *needs.functions) if has_arguments else ():
            is_own = not is_installed(function.__code__.co_filename)
            if is_own and words_in(function.__code__) & _COMMAND_LINE:
                cause = f"{function.__name__} may read sys.argv, which has no arguments in a call"
                yield f"{cause}; parse them in the script, and pass the values to the function"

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


def _parts_on_node(
    reach: Reach, state: ModuleState, reached: Mapping[str, Module | None], memory: WorkingMemory
) -> dict[Field, object]:
    """Return the parts of the variables that the call reads in the modules which its node gets."""
    literals = {p: value for p, value in reach.values.items() if field_of(p) not in state.parts}
    parts = state.parts | {
        field: value for field, value, _ in VariableFingerprinter().parts_of(literals)
    }
    return {
        field: value
        for field, value in parts.items()
        if reached.get(field[0]) and id(value) not in memory.emptied
    }


def _digest(hasher: Hasher, value: object) -> bytes:
    try:
        return hasher.digest(value)
    except Exception as error:
        hasher.doubt = f"its function or an argument cannot be hashed ({type(error).__name__})"
        return b""


@functools.cache
def _hash_seed() -> bytes:
    """Return the PYTHONHASHSEED of this process.  A value that it has set itself has no effect."""
    if not sys.flags.hash_randomization:
        return b"0"
    try:
        lines = Path("/proc/self/environ").read_bytes().split(b"\0")
        variables = dict(line.partition(b"=")[::2] for line in lines)
    except OSError:
        variables = dict(os.environb)
    seed = variables.get(b"PYTHONHASHSEED", b"")
    return seed if seed.isdigit() else b""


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


def _variables_of(call: _Parts, functions: Iterable[FunctionType]) -> Iterator[tuple[str, object]]:
    """Yield the call's arguments and the globals of its functions, each after a label."""
    function, args, kwargs = call
    while isinstance(function, functools.partial):
        args, kwargs = (*function.args, *args), function.keywords | kwargs
        function = function.func
    for label, value in (*enumerate(args, 1), *kwargs.items()):
        yield f"in the argument {label}", value
    for definition in functions:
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
    sources["call_state.py"] = Path(call_state.__file__)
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
