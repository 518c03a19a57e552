"""Finds the project's modules that Python scripts import, without running them."""

import ast
import os
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, product
from pathlib import Path

from cluster_reconciler.executors.node.trees.listing import version_from_stat


def with_imported_modules(folder: str, scripts: Iterable[str]) -> list[str]:
    """Return the `scripts` and the modules that they import, also indirectly, relative to `folder`.

    The job's `sys.path` is unknown, so this searches `folder`, `src` and the scripts' parents.
    """
    found = [*scripts]
    programs = [path for path in found if path.endswith(".py")]
    roots = {"", "src", *(at for path in programs for at in _with_parents(os.path.dirname(path)))}
    roots = {root for root in roots if programs and os.path.isdir(os.path.join(folder, root))}
    # `python -m pkg.train` also runs `pkg/__init__.py`, and may find its package in any root.
    due = [
        (root, path.removesuffix(".py"))
        for path in programs
        for root in (roots if "/" in path else [""])
    ]
    seen = set[str]()
    while due:
        paths = (os.path.join(root, name) for root, module in due for name in _with_parents(module))
        stems = {*map(os.path.normpath, paths)} - seen
        seen |= stems
        files = [stem + end for stem in stems for end in (".py", "/__init__.py")]
        due = []
        for path in (path for path in files if os.path.isfile(os.path.join(folder, path))):
            found.append(path)
            with suppress(OSError):
                version = version_from_stat(os.stat(os.path.join(folder, path)))
                due += product(roots, _imports_of(folder, path, version))
    return [*dict.fromkeys(found)]


def _with_parents(path: str) -> Iterator[str]:
    return accumulate(Path(path).parts, os.path.join)


def _parse_up_to_last_import(source: bytes) -> ast.Module:
    """Parse only the start of a module if that has all its imports, because parsing is slow."""
    end = source.find(b"\n\n", max(0, source.rfind(b"import")))
    with suppress(SyntaxError):
        return ast.parse(source[:end] if end >= 0 else source)
    return ast.parse(source)


@lru_cache(maxsize=10_000)
def _imports_of(folder: str, path: str, _version: tuple[int, ...]) -> list[str]:
    """Return what a file imports, as paths such as `pkg/util`.  `_version` is only a cache key."""
    file, package = Path(folder, path), os.path.dirname(path)
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes: list[ast.AST] = [_parse_up_to_last_import(file.read_bytes())]
    except SyntaxError, ValueError, RecursionError:
        # The file may be meant for a newer Python.  Assume that it imports the modules beside it.
        return [os.path.join(package, other.stem) for other in file.parent.glob("*.py")]
    modules = []
    for node in nodes:
        if isinstance(node, ast.Import):
            modules += [alias.name.replace(".", "/") for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            top = os.path.join(package, *[".."] * (node.level - 1)) if node.level else ""
            module = os.path.join(top, *(node.module or "").split("."))
            modules += [os.path.normpath(os.path.join(module, alias.name)) for alias in node.names]
        # Visit only statements.  `ast.walk` also visits expressions, which takes much longer.
        for block in "body", "orelse", "handlers", "finalbody", "cases":
            nodes += getattr(node, block, ())
    return modules
