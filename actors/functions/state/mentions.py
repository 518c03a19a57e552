"""Reads from the source of the user's functions what they do with the names that they mention."""

import ast
import linecache
import warnings
from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from types import CodeType

from msgspec import Struct

from cluster_reconciler.actors.functions.keys import names_in
from cluster_reconciler.actors.functions.state.reach import words_in

COMPUTED = "*"
"""Stands in a path for a name or key that the source does not show."""
_ADDERS = frozenset({"append", "appendleft", "extend", "add", "update", "setdefault", "insert"})
_CHANGERS = _ADDERS | {"pop", "popleft", "popitem", "remove", "discard", "clear", "sort"}
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class Use(Enum):
    """What code does with the end of a path."""

    READ = auto()
    ASSIGN = auto()
    CHANGE = auto()
    """It calls a method that changes a container."""
    COMMAND = auto()
    """It calls something else and drops the value, so the call is made for some effect."""


class Mention(Struct, frozen=True):
    """One expression such as `cfg.optim["lr"]`, whose path is `("cfg", "optim", "lr")`."""

    path: tuple[str, ...]
    use: Use = Use.READ
    statement: int = 0
    """The number of the function's outermost statement that has the expression."""
    adds_to: tuple[str, ...] = ()
    """The path to which the expression's own statement adds, if that is all it does."""


@lru_cache(maxsize=4096)
def mentions_in(code: CodeType) -> tuple[Mention, ...]:
    """Return what a function mentions.  Names that its source does not show count as read."""
    mentions: list[Mention] = []
    for function in _functions_in(source_of(code.co_filename)):
        first_line = min(n.lineno for n in (function, *getattr(function, "decorator_list", ())))
        name = getattr(function, "name", "<lambda>")
        if first_line == code.co_firstlineno and name == code.co_name:
            body = function.body if isinstance(function.body, list) else [function.body]
            for number, statement in enumerate(body):
                mentions += _mentions(statement, number)
    shown = {name for mention in mentions for name in mention.path}
    mentions += (Mention((name,)) for name in names_in(code)[0] - shown)
    mentions += (Mention((COMPUTED, word)) for word in words_in(code) - shown)
    return tuple(mentions)


@lru_cache(maxsize=1024)
def set_in(source: str | bytes) -> frozenset[tuple[str, ...]]:
    """Return the paths that a file assigns as a setter does, and not as a function's own memory.

    A setter assigns its argument, or does not look at the old value.  Clearing is no setting.
    """
    paths = {path for path, _ in _assignments(_parsed(source)) if len(path) > 1}
    set_by_functions = set()
    for function in _functions_in(source):
        parameters = {each.arg for each in ast.walk(function.args) if isinstance(each, ast.arg)}
        read = {mention.path for mention in _mentions(function, 0) if mention.use is Use.READ}
        for path, value in _assignments(function):
            paths.discard(path)
            sources = {mention.path[0] for mention in _mentions(value, 0)} - {"cls"}
            if path not in read or sources & parameters:
                set_by_functions.add(path)
    return frozenset(paths | set_by_functions)


def source_of(file: str) -> str:
    """Return the text of a file or of a notebook's cell, or "" if there is none."""
    linecache.checkcache(file)
    return "".join(linecache.getlines(file))


def _parsed(source: str | bytes) -> ast.Module:
    try:
        with warnings.catch_warnings(action="ignore"):  # Python has shown them at the import.
            return ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return ast.parse("")


@lru_cache(maxsize=64)
def _functions_in(source: str | bytes) -> list[_Function]:
    return [node for node in ast.walk(_parsed(source)) if isinstance(node, _Function)]


def _assignments(tree: ast.AST) -> Iterator[tuple[tuple[str, ...], ast.expr]]:
    """Yield each assigned path with its value, unless that consists of None, False and 0."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign):
            values = node.value.elts if isinstance(node.value, ast.Tuple) else [node.value]
            if not all(isinstance(each, ast.Constant) and not each.value for each in values):
                yield from ((m.path, node.value) for m in _mentions(node, 0) if m.use is Use.ASSIGN)


def _mentions(tree: ast.AST, statement: int) -> Iterator[Mention]:
    waiting: list[tuple[ast.AST, ast.AST | None, tuple[str, ...]]] = [(tree, None, ())]
    for node, parent, outer_target in waiting:  # The list grows meanwhile.
        adds_to = outer_target or _target_of_addition(node)
        path, inner = _split(node)
        waiting += ((child, node, adds_to) for child in inner)
        if path != (COMPUTED,):
            yield Mention(path, _use_of(node, parent, path), statement, adds_to)
            if isinstance(parent, ast.AugAssign):
                yield Mention(path, Use.READ, statement, adds_to)


def _split(node: ast.AST) -> tuple[tuple[str, ...], list[ast.AST]]:
    """Return an expression's path, and the other expressions in it, such as arguments."""
    steps: list[str] = []
    inner: list[ast.AST] = []
    while True:
        match node:
            case ast.Name(name):
                return (name, *reversed(steps)), inner
            case ast.Attribute(node, step) | ast.Subscript(node, ast.Constant(str(step))):
                steps.append(step)
            case ast.Subscript(node, key):
                steps.append(COMPUTED)
                inner.append(key)
            case ast.Call(ast.Name("setattr" | "vars"), [node, *others]):
                steps.append(COMPUTED)
                inner += others
            case ast.Call(node, arguments, keywords):
                inner += (*arguments, *keywords)
            case _:
                return (COMPUTED, *reversed(steps)), [*inner, *ast.iter_child_nodes(node)]


def _use_of(node: ast.AST, parent: ast.AST | None, path: tuple[str, ...]) -> Use:
    if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
        return Use.ASSIGN
    match node:
        case ast.Call(ast.Name("setattr")):
            return Use.ASSIGN
        case ast.Call(ast.Attribute()) if path[-1] in _CHANGERS:
            return Use.CHANGE
        case ast.Call() if isinstance(parent, ast.Expr):
            return Use.COMMAND
    return Use.READ


def _target_of_addition(node: ast.AST) -> tuple[str, ...]:
    """Return the container's path for a statement such as `X[k].append(v)`, and else ()."""
    match node:
        case ast.Expr(ast.Call(ast.Attribute(container, method))) if method in _ADDERS:
            return _split(container)[0]
        case ast.Assign([ast.Subscript(container)]) | ast.AugAssign(ast.Subscript(container)):
            return _split(container)[0]
        case ast.If(ast.Compare(_, [ast.NotIn() | ast.In()], [tested]), body, otherwise):
            path = _split(tested)[0]
            if all(_target_of_addition(each)[: len(path)] == path for each in (*body, *otherwise)):
                return path
    return ()
