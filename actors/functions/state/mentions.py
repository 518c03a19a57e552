"""Reads from the source of the user's functions what they do with the names that they mention."""

import ast
import dis
import linecache
from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from types import CodeType

from msgspec import Struct
from msgspec.structs import replace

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
    alias: tuple[str, ...] = ()
    """The path to which the expression is assigned."""
    argument_of: tuple[str, int | str] | None = None
    """The name of the function that gets the expression, and its position or keyword."""


class Assignment(Struct, frozen=True):
    """One target of an assignment in a file."""

    path: tuple[str, ...]
    value: ast.expr
    is_setting: bool
    """Whether it assigns an argument, or is made without a look at the old value."""

    def may_give(self, value: object) -> bool:
        """Return whether a variable can have got this value here."""
        options = self.value.elts if isinstance(self.value, ast.Tuple) else [self.value]
        return any(not isinstance(each, ast.Constant) or each.value == value for each in options)


@lru_cache(maxsize=4096)
def mentions_in(code: CodeType) -> tuple[Mention, ...]:
    """Return what a function mentions.  Names that its source does not show count as read."""
    mentions: list[Mention] = []
    for function in _functions_in(source_of(code.co_filename)):
        decorators = getattr(function, "decorator_list", ())
        first_line = decorators[0].lineno if decorators else function.lineno
        name = getattr(function, "name", "<lambda>")
        if first_line == code.co_firstlineno and name == code.co_name:
            body = function.body if isinstance(function.body, list) else [function.body]
            for number, statement in enumerate(body):
                mentions += _mentions(statement, number)
    if not mentions and _changes_objects(code):  # There is no source, as after `python -c`.
        mentions += (Mention((name, COMPUTED), Use.COMMAND) for name in names_in(code)[0])
    shown = {name for mention in mentions for name in mention.path}
    mentions += (Mention((name,)) for name in names_in(code)[0] - shown)
    mentions += (Mention((COMPUTED, word)) for word in words_in(code) - shown)
    return tuple(mentions)


@lru_cache(maxsize=1024)
def assignments_in(source: str | bytes) -> list[Assignment]:
    """Return the assignments in a file's functions, and those to attributes outside them."""
    found: list[Assignment] = []
    waiting: list[ast.AST] = [_parsed(source)]
    for node in waiting:  # The list grows meanwhile.
        if isinstance(node, _Function):
            found += _assignments_of(node)
        else:
            attributes = (pair for pair in _assigned(node) if len(pair[0]) > 1)
            found += (Assignment(path, value, is_setting=True) for path, value in attributes)
            waiting += ast.iter_child_nodes(node)
    return found


def _assignments_of(function: _Function) -> Iterator[Assignment]:
    read = {mention.path for mention in _mentions(function, 0) if mention.use is Use.READ}
    parameters = {each.arg for each in ast.walk(function) if isinstance(each, ast.arg)} - {"cls"}
    for node in ast.walk(function):
        for path, value in _assigned(node):
            is_argument = any(each.path[0] in parameters for each in _mentions(value, 0))
            yield Assignment(path, value, is_setting=is_argument or path not in read)


def _assigned(node: ast.AST) -> list[tuple[tuple[str, ...], ast.expr]]:
    """Return each path that a statement assigns, with the expression that its value comes from."""
    if isinstance(node, ast.AugAssign):
        return [(_split(node.target)[0], node.target)]
    if isinstance(node, ast.Assign):
        return [(each.path, node.value) for each in _mentions(node, 0) if each.use is Use.ASSIGN]
    return []


def source_of(file: str) -> str:
    """Return the text of a file or of a notebook's cell, or "" if there is none."""
    linecache.checkcache(file)
    return "".join(linecache.getlines(file))


def _changes_objects(code: CodeType) -> bool:
    if not _CHANGERS.isdisjoint(code.co_names) or "setattr" in code.co_names:
        return True
    return any(each.opname in ("STORE_ATTR", "STORE_SUBSCR") for each in dis.get_instructions(code))


def _parsed(source: str | bytes) -> ast.Module:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return ast.parse("")


@lru_cache(maxsize=64)
def _functions_in(source: str | bytes) -> list[_Function]:
    return [node for node in ast.walk(_parsed(source)) if isinstance(node, _Function)]


def _mentions(tree: ast.AST, statement: int) -> Iterator[Mention]:
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
    waiting: list[tuple[ast.AST, tuple[str, ...]]] = [(tree, ())]
    for node, outer_target in waiting:  # The list grows meanwhile.
        parent = parents.get(node)
        path, inner = _split(node)
        use = _use_of(node, parent, path)
        adds_to = outer_target or _target_of_addition(node)
        if isinstance(node, ast.Call) and not _is_part_of_addition(path, adds_to):
            adds_to = ()  # `X["loss"] = train(X["rate"])` does more than add.
        waiting += ((child, adds_to) for child in inner)
        if path == (COMPUTED,):
            continue
        mention = Mention(path, use, statement, adds_to)
        yield mention if isinstance(node, ast.Call) else _with_receiver(mention, node, parents)
        if isinstance(parent, ast.AugAssign):
            yield replace(mention, use=Use.READ)
            if node is parent.target and isinstance(parent.op, ast.BitOr):
                yield replace(mention, path=(*path, "update"), use=Use.CHANGE)


def _is_part_of_addition(called: tuple[str, ...], target: tuple[str, ...]) -> bool:
    return called[:1] == target[:1] and called[-1] in (*_ADDERS, "get")


def _with_receiver(mention: Mention, node: ast.AST, parents: dict[ast.AST, ast.AST]) -> Mention:
    """Note in a mention which other name gets its object."""
    match parents.get(node):
        case ast.BoolOp() | ast.IfExp() as choice:
            return _with_receiver(mention, choice, parents)
        case ast.Tuple(values, ast.Load()) as pack if isinstance(node, ast.expr):
            match parents.get(pack):
                case ast.Assign([ast.Tuple(targets)]) if len(targets) == len(values):
                    return replace(mention, alias=_split(targets[values.index(node)])[0])
        case ast.Assign([target], value) | ast.AnnAssign(target, _, value) if value is node:
            return replace(mention, alias=_split(target)[0])
        case ast.Call(function, arguments) if isinstance(node, ast.expr) and node in arguments:
            return replace(mention, argument_of=(_split(function)[0][-1], arguments.index(node)))
        case ast.keyword(str(name)) as keyword:
            return replace(mention, argument_of=(_split(parents[keyword])[0][-1], name))
    return mention


def _split(node: ast.AST) -> tuple[tuple[str, ...], list[ast.AST]]:
    """Return an expression's path, and the other expressions in it, such as arguments."""
    steps: list[str] = []
    inner: list[ast.AST] = []
    while True:
        match node:
            case ast.Name(name):
                return (name, *reversed(steps)), inner
            case ast.Attribute(owner, step) | ast.Subscript(owner, ast.Constant(str(step))):
                steps.append(step)
            case ast.Subscript(owner, key):
                steps.append(COMPUTED)
                inner.append(key)
            case ast.Call(ast.Name("setattr" | "vars"), [owner, *others]):
                steps.append(COMPUTED)
                inner += others
            case ast.Call(ast.Attribute(library, "update"), [owner, key, value]) if (
                _split(library)[0][-1] == "OmegaConf"
            ):
                steps.append("update")
                inner += key, value
            case ast.Call(owner, arguments, keywords):
                inner += (*arguments, *keywords)
            case _:
                return (COMPUTED, *reversed(steps)), [*inner, *ast.iter_child_nodes(node)]
        node = owner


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
