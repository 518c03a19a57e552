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
from cluster_reconciler.actors.functions.generators import RandomGeneratorTracker
from cluster_reconciler.actors.functions.hydra_whitelist import with_hydra_whitelist
from cluster_reconciler.actors.functions.keys import (
    PATHS_MAX,
    StableHasher,
    globals_and_imports,
    looked_up_names,
)
from cluster_reconciler.actors.functions.log_settings import log_levels
from cluster_reconciler.actors.functions.module_settings import module_variables_as_text
from cluster_reconciler.actors.functions.modules import (
    ModuleSource,
    UserModuleReader,
    is_library_file,
    may_be_path,
)
from cluster_reconciler.actors.functions.pickling import (
    PickleDigestCache,
    Pickler,
    ReferringPickler,
    pickle_in_pieces,
)
from cluster_reconciler.actors.functions.state.changes import (
    ChangedModuleVariables,
    ModuleChangeFinder,
)
from cluster_reconciler.actors.functions.state.fingerprints import (
    Field,
    VariableFingerprinter,
    dotted_variable_name,
    field_path_of_variable,
)
from cluster_reconciler.actors.functions.state.reach import (
    ReachabilityWalker,
    Walks,
)
from cluster_reconciler.actors.functions.state.shared_objects import (
    SharedObjects,
    find_shared_mutable_objects,
)
from cluster_reconciler.actors.functions.state.usage import VariableUsage
from cluster_reconciler.actors.functions.state.working_memory import (
    ScratchVariables,
    find_scratch_variables,
)
from cluster_reconciler.actors.functions.surroundings import ScriptSurroundings
from cluster_reconciler.executors.node import call as program
from cluster_reconciler.executors.node import call_reads, call_state
from cluster_reconciler.executors.node.call import FILE

# This shell code fails unless the call has saved its result in the file `OUTCOME`.  Otherwise a
# call that ends early with `os._exit(0)` would count as a success.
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
        # Leave out `members`, which holds the pickled arguments.
        return f"Call({self.name}, {self.key})"

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the call to `path` as a zip file or a folder, which `python PATH` executes."""
        call_files.save_call(Path(path), _zip_files_for_every_call(), self.members)


def call_group_settings(
    folder: str | os.PathLike[str], python: str, given: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the settings of the group that runs the calls, merged with the user's `given` ones.

    Each task runs the file `folder/$call`.  `python` is the shell command for Python on a node.
    Raises ValueError for a setting that calls do not support.
    """
    for key, why in _REFUSED.items():
        if given.get(key):
            raise ValueError(f"function calls do not support the option {key}: {why}")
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


class _CallDependencies(Struct, frozen=True):
    """The modules, module variables and functions that a call depends on."""

    reached: dict[str, ModuleSource | None]
    """The modules that it can import.  Those that are not the user's own are None."""
    doubt: str
    state: ChangedModuleVariables
    memory: ScratchVariables
    shared: SharedObjects
    functions: list[FunctionType]
    """The user's functions that it can call by their names."""

    @property
    def variables_in_resume_key(self) -> ChangedModuleVariables:
        """Return the module variables that count in the key by which `resume` finds the call."""
        return self.state.without_fields(self.memory.collected)

    @property
    def user_modules(self) -> list[ModuleSource]:
        """Return the source files of the user's own modules that the call can import."""
        return [*filter(None, self.reached.values())]


class CallPacker:
    """Pickles an executor's calls, together with the user's modules that they need.

    `copy` is the folder that is copied to the nodes, if any.  If `surroundings` is given, nodes
    record which files and variables each call reads.  `earlier` holds the keys of the calls that
    earlier scripts submitted.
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
        self._own = UserModuleReader()
        self._changes = ModuleChangeFinder()
        self._generators = RandomGeneratorTracker()

    def pack(
        self, function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> PreparedCall:
        """Pickle the call `function(*args, **kwargs)` for a node.  Raises NotPicklable.

        The result includes the call's key: a hash by which `resume` finds an earlier result.
        """
        name, call = _function_display_name(function), (function, (*args,), {**kwargs})
        sent = with_hydra_whitelist(function), *call[1:]
        try:
            pickler, pieces, pickles = pickle_in_pieces(sent)
        except Exception as error:
            culprit = _unpicklable_part(name, args, kwargs)
            remedy = "create such objects inside the function"
            if isinstance(error, ImportError):
                remedy = "install that module here, or import it inside the function"
            elif isinstance(error, NameError):
                remedy = "if an annotation has that name, put the annotation in quotes"
            raise NotPicklable(f"{culprit} cannot be pickled: {error}; {remedy}") from error
        hasher = StableHasher(pickler)
        digest = _hash_or_record_failure(hasher, call)
        needs = self._collect_module_state(call, pickler, hasher)
        whole = [*pickler.whole.values()]
        classes = _classes_by_name(whole)
        script = vars(sys.modules["__main__"]).copy()
        writer = pickler
        # If the call may modify an object that a module variable also holds, pickle the call again
        # with a reference to that variable.  Otherwise the node would get two separate copies.
        if needs.shared != SharedObjects():
            referring = functools.partial(ReferringPickler, needs.shared.references)
            writer, pieces, pickles = pickle_in_pieces(sent, referring)
            writer.dump((needs.state.values | needs.shared.values, needs.state.aliases))
        writer.dump(
            (classes, {n: value for n, value in script.items() if id(value) in pickler.whole})
        )
        pieces.end_piece()
        # Add two to the number of pickles that the node must load: one holds the module variables,
        # and one holds the classes and functions.
        pickles += 2

        settings = _import_time_settings(needs.reached)
        why_no_key = hasher.doubt or needs.doubt
        key = (
            secrets.token_hex(10)
            if why_no_key
            else self._compute_call_key(digest, needs.state, needs, settings)
        )
        # Version 0.6.0 used the key computed above.  Keep that key if an earlier script submitted
        # it, so that the earlier result is reused.
        if needs.memory.emptied and not why_no_key and key not in self._earlier:
            # Hash again, without the contents of append-only containers such as a list of timings.
            digest = StableHasher(pickler, needs.memory.emptied).digest(call)
            key = self._compute_call_key(digest, needs.variables_in_resume_key, needs, settings)
        sums = {setting: program.checksum(text) for setting, text in settings.items() if text}
        files = {module.path: module.content for module in needs.user_modules if module.path}
        members = {
            "about": f"{key}\n{program.PYTHON}".encode(),
            "modules": marshal.dumps(
                (files, self._data_folders_on_node(needs.user_modules), _source_lines(whole), sums)
            ),
            "scope": marshal.dumps(self._reads_to_record(call, hasher, needs)),
            "hash-seed": _startup_hash_seed(),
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
            warnings=tuple(self._remote_behaviour_warnings(call, pickler, needs)),
            state=tuple(needs.variables_in_resume_key.variable_names_in_key()),
        )

    def _collect_module_state(
        self, call: _Parts, pickler: Pickler, hasher: StableHasher
    ) -> _CallDependencies:
        """Pickle the state of the user's modules for a call that was just pickled and hashed."""
        reached, doubt = self._own.reachable_modules(hasher.modules | pickler.modules, hasher.texts)
        modules = {name: module for name, module in reached.items() if module}
        quick = PickleDigestCache()
        reach = ReachabilityWalker(self._own.module, pickler.whole, quick, self._walks)
        variables = reach.find_reachable_variables(call, modules, hasher.texts)
        self._walks = reach.walks
        variables = variables if modules else {}
        for name in {place[0] for place in variables} - modules.keys():
            if module := self._own.module(name):
                modules[name] = module
        state = self._changes.find_changed_variables(variables, pickler.modules, modules, quick)
        usage = VariableUsage(reach, call, pickler.whole)
        memory = find_scratch_variables(state, reach.values | variables, usage, modules)
        state = state.without_fields(memory.as_imported)
        pickler.dump((state.values, state.aliases))
        if fields := [*state.values, *state.aliases, *state.aliases.values()]:
            # Find the modules that the changed variables need.  The digest is unused, but hashing
            # collects those modules in `hasher.modules`.
            _hash_or_record_failure(hasher, [*state.values.values()])
            names = hasher.modules | pickler.modules | {field[0] for field in fields}
            reached, doubt = self._own.reachable_modules(names, hasher.texts)
        parts = _module_values_read_by_call(reach, state, reached, memory)
        shared = find_shared_mutable_objects(parts, state, usage, reach.unfollowed)
        return _CallDependencies(reached, doubt, state, memory, shared, reach.functions)

    def _compute_call_key(
        self,
        digest: bytes,
        state: ChangedModuleVariables,
        needs: _CallDependencies,
        settings: Mapping[tuple[str, str], str | None],
    ) -> str:
        """Hash all that affects the call's result, so that `resume` can recognise the call."""
        versions = {name: module.digest for name, module in needs.reached.items() if module}
        built = self._own.built
        versions = {name: built[name] for name in needs.reached.keys() & built} | versions
        known = sorted(item for item in settings.items() if item[1])
        # Add module variables to the key only if the script has changed some.  Otherwise the key
        # stays the same as in earlier releases, so their results can still be reused.
        with_state: list[object] = [state.identity] if state.sent_fields() else []
        # Earlier releases could compute a wrong result if a call shared a mutable object with a
        # module variable.  Give such a call a different key, so that the old result is not reused.
        if needs.shared != SharedObjects():
            with_state.append("shared objects")
        parts = program.PYTHON, digest, sorted(versions.items()), known, *with_state
        return sha256(ascii(parts).encode()).hexdigest()[:20]

    def _reads_to_record(
        self, call: _Parts, hasher: StableHasher, needs: _CallDependencies
    ) -> dict[str, Any] | None:
        """Return which reads of files and variables the node should record, or None for none."""
        if self._surroundings is None:
            return None
        named = hasher.paths.union(*(module.paths for module in needs.user_modules))
        return self._surroundings.settings_for_tracking_reads(_path_arguments(*call), named)

    def _remote_behaviour_warnings(
        self, call: _Parts, pickler: Pickler, needs: _CallDependencies
    ) -> Iterator[str]:
        """Yield a warning for each way in which the call may act differently on a node."""
        yield from needs.state.warnings
        yield from needs.state.varying_value_warnings(needs.shared.values)
        yield from needs.memory.warnings
        whole = [each for each in pickler.whole.values() if isinstance(each, FunctionType)]
        names = dict(_labelled_args_and_globals(call, whole)) | needs.state.generators
        names |= {dotted_variable_name(field): value for field, value in needs.state.values.items()}
        generators = *pickler.generators, *needs.state.generators.values()
        yield from self._generators.warnings(generators, names)
        has_arguments = self._own.is_script and len(sys.argv) > 1
        for function in (*whole, *needs.functions) if has_arguments else ():
            is_own = not is_library_file(function.__code__.co_filename)
            if is_own and looked_up_names(function.__code__) & _COMMAND_LINE:
                cause = f"{function.__name__} may read sys.argv, which has no arguments in a call"
                yield f"{cause}; parse them in the script, and pass the values to the function"

    def _data_folders_on_node(self, modules: list[ModuleSource]) -> dict[str, str]:
        """Map each folder of modules to the path at which a node may find its data files."""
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


def _module_values_read_by_call(
    reach: ReachabilityWalker,
    state: ChangedModuleVariables,
    reached: Mapping[str, ModuleSource | None],
    memory: ScratchVariables,
) -> dict[Field, object]:
    """Return the module variables that the call reads, and their nested items and attributes.

    Only the user's modules that are sent to the node are covered.
    """
    literals = {
        p: value
        for p, value in reach.values.items()
        if field_path_of_variable(p) not in state.parts
    }
    parts = state.parts | {
        field: value for field, value, _ in VariableFingerprinter().fingerprint_fields(literals)
    }
    return {
        field: value
        for field, value in parts.items()
        if reached.get(field[0]) and id(value) not in memory.emptied
    }


def _hash_or_record_failure(hasher: StableHasher, value: object) -> bytes:
    """Return the value's hash, or empty bytes after noting the failure in `hasher.doubt`."""
    try:
        return hasher.digest(value)
    except Exception as error:
        hasher.doubt = f"its function or an argument cannot be hashed ({type(error).__name__})"
        return b""


@functools.cache
def _startup_hash_seed() -> bytes:
    """Return the PYTHONHASHSEED that this process started with, ignoring later changes to it."""
    if not sys.flags.hash_randomization:
        return b"0"
    try:
        lines = Path("/proc/self/environ").read_bytes().split(b"\0")
        variables = dict(line.partition(b"=")[::2] for line in lines)
    except OSError:
        variables = dict(os.environb)
    seed = variables.get(b"PYTHONHASHSEED", b"")
    return seed if seed.isdigit() else b""


def _import_time_settings(
    reached: Mapping[str, ModuleSource | None],
) -> dict[tuple[str, str], str | None]:
    """Return the variables that the modules fill from files or the environment, as text."""
    return {
        (name, variable): text
        for name, module in reached.items()
        if module
        for variable, text in module_variables_as_text(name, module.settings).items()
    }


def _classes_by_name(definitions: Iterable[object]) -> dict[str, type]:
    classes: dict[str, type] = {}
    for kind in (kind for kind in definitions if isinstance(kind, type)):
        label = program.qualified_name(kind)
        classes[f"{label}#{len(classes)}" if label in classes else label] = kind
    return classes


def _labelled_args_and_globals(
    call: _Parts, functions: Iterable[FunctionType]
) -> Iterator[tuple[str, object]]:
    """Yield (label, value) for each argument of the call and each global that `functions` use."""
    function, args, kwargs = call
    while isinstance(function, functools.partial):
        args, kwargs = (*function.args, *args), function.keywords | kwargs
        function = function.func
    for label, value in (*enumerate(args, 1), *kwargs.items()):
        yield f"in the argument {label}", value
    for definition in functions:
        scope = definition.__globals__
        yield from (
            (name, scope[name])
            for name in globals_and_imports(definition.__code__)[0] & scope.keys()
        )


def _function_display_name(function: object) -> str:
    while isinstance(function, functools.partial):
        function = function.func
    name = getattr(function, "__qualname__", None) or type(function).__qualname__
    return str(name).rpartition("<locals>.")[2]


def _path_arguments(
    function: object, args: Sequence[object], kwargs: Mapping[str, object]
) -> list[str]:
    """Return the absolute paths among a call's arguments, including those in lists and tuples."""
    values = [*args, *kwargs.values()]
    while isinstance(function, functools.partial):
        values += (*function.args, *function.keywords.values())
        function = function.func
    lists = [value for value in values if isinstance(value, list | tuple)]
    values += (item for items in lists for item in items[:PATHS_MAX])
    texts = (str(value) for value in values if type(value) is str or isinstance(value, PurePath))
    return [text for text in texts if text.startswith("/") and may_be_path(text)]


def _unpicklable_part(name: str, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Name the part of a call that cannot be pickled."""
    for label, value in (*enumerate(args, 1), *kwargs.items()):
        try:
            Pickler().dump(value)
        except Exception:
            return f"the argument {label} of {name}"
    return f"{name}, or a variable that it uses,"


def _source_lines(definitions: list[object]) -> dict[str, dict[int, str]]:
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
def _zip_files_for_every_call() -> bytes:
    """Return a zip of the files that every call needs on its node, such as cloudpickle."""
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
        and globals_and_imports(function.__code__)[0] <= at_hand
    }
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("helpers", marshal.dumps(helpers))
        archive.writestr("__main__.py", Path(program.__file__).read_bytes())
        for name, path in {**sources, "__main__.py": Path(program.__file__)}.items():
            code = compile(path.read_bytes(), f"{FILE}/{name}", "exec", optimize=2)
            # The byte 1 in the .pyc header makes Python load it without checking the source (PEP
            # 552).
            archive.writestr(f"{name}c", MAGIC_NUMBER + b"\1" + bytes(11) + marshal.dumps(code))
    return content.getvalue()
