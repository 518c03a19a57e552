"""Finds the user's own modules that a call can reach.

A module is the user's own unless it lies in the standard library or among installed packages.  The
same bytes go into the call's key and to its node, so a result always belongs to the code in its
key.  A module counts as a whole, because importing it runs all of it.
"""

import ast
import os
import re
import struct
import sys
import sysconfig
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache
from hashlib import sha256
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import cache_from_source, find_spec, resolve_name
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.functions.module_settings import (
    find_import_time_settings,
    modified_variables,
)

ANY = "*"
"""Stands for all modules beside the script, or at the end of a name for all in that package."""
IMPORTERS = frozenset({"import_module", "__import__"})
LOADERS = frozenset(
    {"exec", "run_path", "run_module", "spec_from_file_location", "SourceFileLoader"}
)
"""The functions that run code which no import names."""
FOLDERS_MAX = 2_000
_NAME = re.compile(r"[A-Za-z_]\w*(?:[.:][A-Za-z_]\w*)*\.?")
_SCRIPT = re.compile(r"(?<!\S)(?:\./)?((?:\w+/)*\w+\.py)(?!\S)")
_INTERPOLATED = re.compile(r"([A-Za-z_]\w*(?:\.\w+)*)\.\w*\$\{")
_INSTALLED = frozenset({"site-packages", "dist-packages"})
_NEVER_OWN = frozenset({"__main__", "__mp_main__", "cloudpickle", "cluster_reconciler"})


class _TooManyFolders(Exception):
    """A search for the user's modules was abandoned, because there are too many subfolders."""


class ModuleSource(Struct, frozen=True):
    """One of the user's Python files: its content, its hash, and what parsing it has found."""

    path: str
    """The file's place below a folder of `sys.path`."""
    origin: str
    content: bytes
    digest: str
    """A hash that ignores comments and layout."""
    imports: frozenset[str] = frozenset()
    texts: frozenset[str] = frozenset()
    """The strings in the module that may name other code."""
    doubt: str = ""
    """Why `digest` and `imports` may not cover what the module runs, if that is so."""
    uses_sys_path: bool = False
    constants: dict[str, object] = {}
    """The variables that the module assigns only once, with a literal as in `RATE = 0.1`."""
    settings: frozenset[str] = frozenset()
    """The variables that the module seems to fill from a file or the environment."""
    paths: frozenset[str] = frozenset()
    """The strings in the module that may be absolute paths."""
    imported: dict[str, tuple[str, ...]] = {}
    """The module, and the name in it if any, from which each imported variable comes."""
    with_computed_defaults: frozenset[str] = frozenset()
    """The names of the functions that have a default which is not a constant."""
    is_newer_than_import: bool = False
    """Whether this process has imported an earlier version of the file."""


def possible_code_names_in(text: str) -> list[str]:
    """Return the parts of a string that may name code, with dots as their separators.

    A library such as Hydra imports "models.Net", and a subprocess runs "python train.py".
    "models.${kind}.Net" may become any module of its package.
    """
    if len(text) >= 200:
        return []
    if _NAME.fullmatch(text):
        return [text.replace(":", ".").rstrip(".")]
    if "${" in text and (known := _INTERPOLATED.match(text)):
        return [known[1], f"{known[1]}.{ANY}"]
    return [path.replace("/", ".") for path in _SCRIPT.findall(text)] if ".py" in text else []


def may_be_path(text: str) -> bool:
    """Return whether a string looks like the path of a file, and not only like a word."""
    return len(text) < 1024 and ("/" in text or "." in text) and text.isprintable()


def modules_of_import(module: str, names: Iterable[str], package: str | None) -> list[str]:
    """Return the modules that `from module import names` may load inside `package`."""
    try:
        module = resolve_name(module, package)
    except ImportError:
        return []
    return [module, *(f"{module}.{name}" for name in names)]


class UserModuleReader:
    """Reads the user's modules.

    A script keeps the version that it has read first, unless it reloads the module, so an edit does
    not reach a sweep halfway.  A notebook always gets the files as they are now.
    """

    def __init__(self) -> None:
        self.built = _source_install_digests()
        self._read: dict[str, tuple[object, ModuleSource]] = {}
        self._script = getattr(sys.modules["__main__"], "__file__", None)
        self._script = None if "IPython" in sys.modules and _is_in_ipython() else self._script

    @property
    def is_script(self) -> bool:
        """Return whether this program is a script, and not a notebook."""
        return self._script is not None

    def reachable_modules(
        self, names: Iterable[str], texts: Iterable[str]
    ) -> tuple[dict[str, ModuleSource | None], str]:
        """Return all modules that importing `names` can load, directly or indirectly.

        `texts` are strings that may name further modules, such as "models.Net".  A module that is
        not the user's maps to None.  The second result says why modules may be missing, or is "".
        """
        found: dict[str, ModuleSource | None] = {}
        texts = {*texts}
        waiting, doubt = [*names, *self._modules_named_by_strings(texts)], ""
        while waiting:
            name = waiting.pop()
            if not name or name in found:
                continue
            parent, _, last = name.rpartition(".")
            module = found[name] = None if last == ANY else self.module(name)
            waiting.append(parent)
            try:
                waiting.extend(self._modules_in_package(parent) if last == ANY else ())
            except _TooManyFolders as folder:
                doubt = f"it may import anything in {folder}, which has too many folders"
            if module:
                doubt = doubt or module.doubt
                if module.uses_sys_path and name not in sys.modules:
                    doubt = f"the module {name} uses sys.path; import it at the top of the script"
                waiting += [*module.imports, *self._modules_named_by_strings(module.texts)]
                texts |= module.texts
            # `ANY` means that the code imports a computed name, such as f"models.{kind}".  Include
            # all modules of each package that a string mentions, here `models`.
            if ANY in found:
                tops, texts = {text.partition(".")[0] for text in texts}, set()
                waiting += [
                    f"{top}.{ANY}" for top in tops if top in self.built or self._is_user_module(top)
                ]
        return found, doubt

    def _is_user_module(self, name: str) -> bool:
        """Return whether `name` is a module or package of the user's, other than the script."""
        spec = _find_user_module_spec(name)
        return spec is not None and spec.origin != os.path.abspath(self._script or "notebook")

    def _modules_named_by_strings(self, texts: Iterable[str]) -> Iterator[str]:
        """Yield the user's modules that strings such as "models.Net" or "train.py" refer to."""
        for text in (text for text in texts if "." in text):
            name, *rest = text.split(".")
            if name in self.built:
                yield name
            if not (self._is_user_module(name) if rest == ["py"] else _find_user_module_spec(name)):
                continue
            while rest and _find_user_module_spec(f"{name}.{rest[0]}"):
                name += f".{rest.pop(0)}"
            if rest == [ANY]:
                yield text
            # "data.csv" could be a data file, or the attribute `csv` of the module `data`.  Assume
            # the attribute only if data.py contains the word `csv` or an `import *`.
            elif rest in ([], ["py"]) or (
                (module := self.module(name))
                and re.search(rf"\b{rest[0]}\b|import \*".encode(), module.content)
            ):
                yield name

    def _modules_in_package(self, package: str) -> Iterator[str]:
        """Yield the names of all modules in a package, or for "" all beside the script."""
        spec = _find_user_module_spec(package) if package else None
        tops = spec.submodule_search_locations or [] if spec else []
        script = os.path.abspath(self._script or "notebook")
        for top in tops if package else [os.path.dirname(script)]:
            for count, (folder, folders, files) in enumerate(os.walk(top)):
                if count > FOLDERS_MAX:
                    raise _TooManyFolders(top)
                is_environment = "pyvenv.cfg" in files or "conda-meta" in folders
                folders[:] = [] if is_environment else filter(str.isidentifier, folders)
                above = [*filter(None, [package]), *Path(folder).relative_to(top).parts]
                for file in files:
                    if file.endswith(".py") and os.path.join(folder, file) != script:
                        yield ".".join([*above, file[:-3]]).removesuffix(".__init__")

    def module(self, name: str) -> ModuleSource | None:
        """Return the user's module of this name, or None if it is not a file of the user's."""
        spec = _find_user_module_spec(name)
        if spec is None or spec.origin is None:
            return None
        loaded = getattr(sys.modules.get(name), "__spec__", None)
        known_as, known = self._read.get(name, (None, None))
        if known and known.origin != spec.origin:
            known = None
        if known and self._script and known_as is loaded:
            return known
        try:
            content = Path(spec.origin).read_bytes()
        except OSError as error:
            return ModuleSource(
                "", "", b"", "", doubt=f"{spec.origin} cannot be read: {error.strerror}"
            )
        if known is None or known.content != content:
            is_newer = (known and known_as is loaded) or _is_newer_than_bytecode(spec.origin)
            known = _parse_module(name, spec.origin, content)
            known = replace(known, is_newer_than_import=bool(loaded and is_newer))
        elif known_as is not loaded:
            known = replace(known, is_newer_than_import=False)
        self._read[name] = loaded, known
        return known


def is_user_class(kind: type) -> bool:
    """Return whether a class is defined in one of the user's modules."""
    return kind.__module__ in sys.modules and _find_user_module_spec(kind.__module__) is not None


def has_changed_on_disk(module: ModuleSource) -> bool:
    """Return whether the module's file has changed since `module.content` was read."""
    try:
        return Path(module.origin).read_bytes() != module.content
    except OSError:
        return True


def _is_newer_than_bytecode(origin: str) -> bool:
    """Return whether a source file has changed since Python has last imported it."""
    if sys.dont_write_bytecode:
        return False
    try:
        with open(cache_from_source(origin), "rb") as bytecode:
            # The bytecode's header holds flags, and the source's mtime and size (PEP 552).
            flags, *compiled = struct.unpack("<4xIII", bytecode.read(16))
        facts = os.stat(origin)
    except OSError, struct.error:
        return False
    return not flags and compiled != [int(facts.st_mtime) & 0xFFFFFFFF, facts.st_size]


def _is_in_ipython() -> bool:
    return sys.modules["IPython"].get_ipython() is not None


def _find_user_module_spec(name: str) -> ModuleSpec | None:
    """Locate a module of the user's without importing anything.  Return None for any other."""
    parent, _, last = name.rpartition(".")
    if name.partition(".")[0] in _NEVER_OWN:
        return None
    spec: ModuleSpec | None = getattr(sys.modules.get(name), "__spec__", None)
    if spec is None and parent:
        above = _find_user_module_spec(parent)
        for folder in above.submodule_search_locations or () if above else ():
            spec = spec or PathFinder.find_spec(last, [folder])
            # Set a namespace package's folder explicitly, or Python would search `sys.path` for it.
            if spec and not spec.origin:
                spec.submodule_search_locations = [os.path.join(folder, last)]
    elif spec is None:
        with suppress(ImportError, ValueError):
            spec = find_spec(name)
    if spec is None:
        return None
    places = [spec.origin] if spec.has_location else spec.submodule_search_locations or []
    return spec if any(place and not is_library_file(place) for place in places) else None


@cache
def is_library_file(path: str) -> bool:
    """Return whether a file belongs to the standard library or to an installed package."""
    is_standard = Path(path).is_relative_to(sysconfig.get_path("stdlib"))
    return is_standard or not _INSTALLED.isdisjoint(Path(path).parts)


def _parse_module(name: str, origin: str, content: bytes) -> ModuleSource:
    stem, _, suffix = os.path.basename(origin).partition(".")
    package = name if stem == "__init__" else name.rpartition(".")[0]
    path = f"{name.replace('.', '/')}{'/__init__' * (stem == '__init__')}.{suffix}"
    try:
        tree = ast.parse(content)
        digest = sha256(ast.dump(tree).encode()).hexdigest()
    except SyntaxError, ValueError, RecursionError:
        # The file is a compiled module, or has an error that the node will report.  Its imports are
        # unknown, so assume that it imports its whole package.
        siblings = frozenset([f"{package}.{ANY}"] if package else [])
        return ModuleSource(path, origin, content, sha256(content).hexdigest(), siblings)
    imports, texts, doubt = set[str](), set[str](), ""
    paths = set[str]()
    uses_sys_path = _mentions_sys_path(tree)
    for node in ast.walk(tree):
        match node:
            case ast.Import(names):
                imports.update(alias.name for alias in names)
            case ast.ImportFrom(module, names, level):
                written = "." * level + (module or "")
                imports.update(modules_of_import(written, (alias.name for alias in names), package))
            case ast.Name(word) | ast.Attribute(_, word) | ast.alias(word) if word in IMPORTERS:
                imports.update((ANY, f"{name.partition('.')[0]}.{ANY}"))
            case ast.Name(word) | ast.Attribute(_, word) | ast.alias(word) if word in LOADERS:
                doubt = f"the module {name} loads code with {word}"
            case ast.FunctionDef(word) if uses_sys_path and _mentions_sys_path(node):
                doubt = f"{name}.{word} uses sys.path, so its imports are unknown"
            case ast.Constant(str(text)):
                texts.update(possible_code_names_in(text))
                if may_be_path(text) and os.path.isabs(text):
                    paths.add(text)
    return ModuleSource(
        path,
        origin,
        content,
        digest,
        frozenset(imports),
        frozenset(texts),
        doubt=doubt,
        uses_sys_path=uses_sys_path,
        constants=_literal_module_constants(tree),
        settings=find_import_time_settings(tree),
        paths=frozenset(paths),
        imported=dict(_imported_names(tree, package)),
        with_computed_defaults=frozenset(_functions_with_computed_defaults(tree)),
    )


def _imported_names(tree: ast.Module, package: str) -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield (local name, origin) for each name that a module's top-level imports define.

    For example, `from a import b as c` gives ("c", ("a", "b")).
    """
    for node in tree.body:
        match node:
            case ast.Import(names):
                for alias in names:
                    source = alias.name if alias.asname else alias.name.partition(".")[0]
                    yield alias.asname or source, (source,)
            case ast.ImportFrom(module, names, level):
                for source in modules_of_import("." * level + (module or ""), (), package):
                    yield from ((a.asname or a.name, (source, a.name)) for a in names)


def _functions_with_computed_defaults(tree: ast.Module) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            defaults = *node.args.defaults, *node.args.kw_defaults
            if not all(isinstance(default, ast.Constant | None) for default in defaults):
                yield node.name


def _mentions_sys_path(tree: ast.AST) -> bool:
    paths = (n for n in ast.walk(tree) if isinstance(n, ast.Attribute) and n.attr == "path")
    return any(ast.unparse(node) == "sys.path" for node in paths)


def _literal_module_constants(tree: ast.Module) -> dict[str, object]:
    """Return the module's variables that are assigned only once, with a literal value."""
    assignments = Counter(modified_variables(tree))
    constants: dict[str, object] = {}
    for node in tree.body:
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(
                ast.Name(name), _, ast.expr() as value
            ) if assignments[name] == 1:
                with suppress(ValueError, TypeError):
                    # Do not count an empty container as a constant: it is usually a cache, or a
                    # registry that imports fill.
                    if (literal := ast.literal_eval(value)) or isinstance(value, ast.Constant):
                        constants[name] = literal
    return constants


def _source_install_digests() -> dict[str, str]:
    """Return a digest for each top-level package that was installed from a folder or repository.

    After `pip install .` the user's own code looks like a library, and changes without a new name.
    """
    files: dict[str, list[str]] = {}
    for folder in (folder for folder in sys.path if os.path.basename(folder) in _INSTALLED):
        for mark in Path(folder).glob("*.dist-info/direct_url.json"):
            with suppress(OSError, ValueError):
                for line in mark.with_name("RECORD").read_text().splitlines():
                    if ".pyc," not in line:
                        files.setdefault(re.split(r"[/.]", line)[0], []).append(line)
    return {top: sha256(ascii(sorted(lines)).encode()).hexdigest() for top, lines in files.items()}
