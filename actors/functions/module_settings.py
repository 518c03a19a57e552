"""Finds the variables that a module fills from files or the environment when it is imported.

The module's source does not show their values, so those go into a call's key.  Other computed
variables stay out of the key, because a timestamp or a cache would repeat every call.
"""

import ast
import io
import re
import sys
from collections.abc import Iterable, Iterator
from types import FunctionType, ModuleType

from cluster_reconciler.executors import secret_names
from cluster_reconciler.executors.node.call import setting_text

_READER = re.compile(r"(^|_)(environ|getenv|dotenv|open|read|loads?|loadtxt|argv|parse_args)($|_)")


def settings_in(tree: ast.Module) -> frozenset[str]:
    """Return the names that the module's top level seems to derive from something it reads."""
    settings, functions = set[str](), set[str]()
    imports = (node for node in ast.walk(tree) if isinstance(node, ast.Import))
    modules = {(a.asname or a.name).partition(".")[0] for node in imports for a in node.names}

    def reads(*parts: ast.AST) -> bool:
        nodes = (node for part in parts for node in ast.walk(part))
        words = {getattr(node, "id", "") or getattr(node, "attr", "") for node in nodes}
        return any(word in settings or word in functions or _READER.search(word) for word in words)

    for statement in tree.body:
        match statement:
            case ast.If(ast.Compare(ast.Name("__name__"))):
                continue
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                functions.update([name] * reads(statement))
                settings.update([name] * any(map(_has_reader, _run_at_import(statement))))
            case _ if reads(statement):
                settings.update({*changed_in(statement)} - modules)
    # A renewed credential changes no result.
    return frozenset(name for name in settings if not secret_names.READ_AT_IMPORT.search(name))


def _run_at_import(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the parts of a definition, without the bodies of functions."""
    yield node
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    for child in ast.iter_child_nodes(node):
        if not (is_function and isinstance(child, ast.stmt)):
            yield from _run_at_import(child)


def _has_reader(node: ast.AST) -> bool:
    return bool(_READER.search(getattr(node, "id", "") or getattr(node, "attr", "")))


def changed_in(tree: ast.AST) -> Iterator[str]:
    """Yield a variable's name for each `X = 1`, `X["a"] = 1` or statement such as `X.update()`."""
    for node in ast.walk(tree):
        match node:
            case ast.Expr(ast.Call(ast.Attribute(target))):
                pass
            case ast.expr() as target if isinstance(getattr(node, "ctx", None), ast.Store):
                pass
            case _:
                continue
        while isinstance(target, ast.Attribute | ast.Subscript):
            target = target.value
        if isinstance(target, ast.Name):
            yield target.id


def values_of(module: str, names: Iterable[str]) -> dict[str, str | None]:
    """Return each setting's value here as text, or None if the value cannot be compared."""
    if (scope := getattr(sys.modules.get(module), "__dict__", None)) is None:
        return dict.fromkeys(sorted(names))
    return {
        name: setting_text(scope[name])
        for name in sorted(names)
        if name in scope and not _is_no_data(scope[name])
    }


def _is_no_data(value: object) -> bool:
    """Return whether a value is a file, a module, or a table of functions such as loaders."""
    if type(value) is dict:
        value = [*value.values()]
    if isinstance(value, list | tuple):
        return bool(value) and all(isinstance(item, FunctionType) for item in value)
    return isinstance(value, io.IOBase | ModuleType)
