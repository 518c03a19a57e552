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

from cluster_reconciler.actors.functions.keys import globals_and_imports, looked_up_names

COMPUTED = "*"
"""Stands in a path for a name or key that the source does not show."""
_ADDERS = frozenset({"append", "appendleft", "extend", "add", "update", "setdefault", "insert"})
_CHANGERS = _ADDERS | {"pop", "popleft", "popitem", "remove", "discard", "clear", "sort"}
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class UseKind(Enum):
    """How code uses the variable, attribute or item that an expression refers to."""

    READ = auto()
    ASSIGN = auto()
    CHANGE = auto()
    """It calls a method that changes a container."""
    COMMAND = auto()
    """It calls something else and drops the value, so the call is made for some effect."""


class VariableMention(Struct, frozen=True):
    """One expression such as `cfg.optim["lr"]`, whose path is `("cfg", "optim", "lr")`."""

    path: tuple[str, ...]
    use: UseKind = UseKind.READ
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
    """Whether it assigns an argument, or is made without reading the old value."""

    def could_have_assigned(self, value: object) -> bool:
        """Return whether this assignment could have produced `value`: `x = 1` cannot produce 2."""
        options = self.value.elts if isinstance(self.value, ast.Tuple) else [self.value]
        return any(not isinstance(each, ast.Constant) or each.value == value for each in options)


@lru_cache(maxsize=4096)
def variable_uses_in(code: CodeType) -> tuple[VariableMention, ...]:
    """Return each use of a variable in a function.

    A name that is in the bytecode but not found in the source counts as read.
    """
    mentions: list[VariableMention] = []
    for function in _functions_in(source_of(code.co_filename)):
        decorators = getattr(function, "decorator_list", ())
        first_line = decorators[0].lineno if decorators else function.lineno
        name = getattr(function, "name", "<lambda>")
        if first_line == code.co_firstlineno and name == code.co_name:
            body = function.body if isinstance(function.body, list) else [function.body]
            for number, statement in enumerate(body):
                mentions += _find_variable_mentions(statement, number)
    # Without source, as after `python -c`, assume that any global may be changed.
    if not mentions and _may_mutate_objects(code):
        mentions += (
            VariableMention((name, COMPUTED), UseKind.COMMAND)
            for name in globals_and_imports(code)[0]
        )
    shown = {name for mention in mentions for name in mention.path}
    mentions += (VariableMention((name,)) for name in globals_and_imports(code)[0] - shown)
    mentions += (VariableMention((COMPUTED, word)) for word in looked_up_names(code) - shown)
    return tuple(mentions)


@lru_cache(maxsize=1024)
def assignments_in(source: str | bytes) -> list[Assignment]:
    """Return the assignments in a source file.  Outside functions, skip plain ones like `x = 1`."""
    found: list[Assignment] = []
    waiting: list[ast.AST] = [_parse_or_empty(source)]
    # The loop appends child nodes to `waiting`, and so visits them too.
    for node in waiting:
        if isinstance(node, _Function):
            found += _assignments_in_function(node)
        else:
            attributes = (pair for pair in _assignment_targets(node) if len(pair[0]) > 1)
            found += (Assignment(path, value, is_setting=True) for path, value in attributes)
            waiting += ast.iter_child_nodes(node)
    return found


def _assignments_in_function(function: _Function) -> Iterator[Assignment]:
    """Yield each assignment in a function's syntax tree, and mark those that look like settings.

    Such an assignment stores an argument, or sets a variable that the function never reads.
    """
    read = {
        mention.path
        for mention in _find_variable_mentions(function, 0)
        if mention.use is UseKind.READ
    }
    parameters = {each.arg for each in ast.walk(function) if isinstance(each, ast.arg)} - {"cls"}
    for node in ast.walk(function):
        for path, value in _assignment_targets(node):
            is_argument = any(
                each.path[0] in parameters for each in _find_variable_mentions(value, 0)
            )
            yield Assignment(path, value, is_setting=is_argument or path not in read)


def _assignment_targets(node: ast.AST) -> list[tuple[tuple[str, ...], ast.expr]]:
    """Return (target, value expression) pairs.  For `cfg.lr = x`, the target is ("cfg", "lr")."""
    if isinstance(node, ast.AugAssign):
        return [(_split_expression(node.target)[0], node.target)]
    if isinstance(node, ast.Assign):
        return [
            (each.path, node.value)
            for each in _find_variable_mentions(node, 0)
            if each.use is UseKind.ASSIGN
        ]
    return []


def source_of(file: str) -> str:
    """Return the text of a file or of a notebook's cell, or "" if there is none."""
    linecache.checkcache(file)
    return "".join(linecache.getlines(file))


def _may_mutate_objects(code: CodeType) -> bool:
    if not _CHANGERS.isdisjoint(code.co_names) or "setattr" in code.co_names:
        return True
    return any(each.opname in ("STORE_ATTR", "STORE_SUBSCR") for each in dis.get_instructions(code))


def _parse_or_empty(source: str | bytes) -> ast.Module:
    try:
        return ast.parse(source)
    except SyntaxError, ValueError, RecursionError:
        return ast.parse("")


@lru_cache(maxsize=64)
def _functions_in(source: str | bytes) -> list[_Function]:
    return [node for node in ast.walk(_parse_or_empty(source)) if isinstance(node, _Function)]


def _find_variable_mentions(tree: ast.AST, statement: int) -> Iterator[VariableMention]:
    """Yield a `VariableMention` for each expression in `tree` that uses a variable or a part of
    one."""
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
    waiting: list[tuple[ast.AST, tuple[str, ...]]] = [(tree, ())]
    # The loop appends child nodes to `waiting`, and so visits them too.
    for node, outer_target in waiting:
        parent = parents.get(node)
        path, inner = _split_expression(node)
        use = _classify_use(node, parent, path)
        adds_to = outer_target or _container_added_to(node)
        if isinstance(node, ast.Call) and not _is_container_insert_call(path, adds_to):
            # This call does not insert into the container, so its arguments are ordinary reads.
            # For example, `X["loss"] = train(X["rate"])` adds to `X`, but also reads `X`.
            adds_to = ()
        waiting += ((child, adds_to) for child in inner)
        if path == (COMPUTED,):
            continue
        mention = VariableMention(path, use, statement, adds_to)
        yield (
            mention
            if isinstance(node, ast.Call)
            else _with_value_destination(mention, node, parents)
        )
        if isinstance(parent, ast.AugAssign):
            yield replace(mention, use=UseKind.READ)
            if node is parent.target and isinstance(parent.op, ast.BitOr):
                yield replace(mention, path=(*path, "update"), use=UseKind.CHANGE)


def _is_container_insert_call(called: tuple[str, ...], target: tuple[str, ...]) -> bool:
    """Return whether a method call is part of adding to the container `target`.

    Methods like `append` count, and so does `get`, as in `X[k] = X.get(k, 0) + 1`.  Both arguments
    are chains of names, such as ("X", "get").
    """
    return called[:1] == target[:1] and called[-1] in (*_ADDERS, "get")


def _with_value_destination(
    mention: VariableMention, node: ast.AST, parents: dict[ast.AST, ast.AST]
) -> VariableMention:
    """Return `mention`, one use of a variable, with a note of where its value goes.

    For `x`, that is the variable `y` in `y = x`, or the first parameter of `f` in `f(x)`.
    """
    match parents.get(node):
        case ast.BoolOp() | ast.IfExp() as choice:
            return _with_value_destination(mention, choice, parents)
        case ast.Tuple(values, ast.Load()) as pack if isinstance(node, ast.expr):
            match parents.get(pack):
                case ast.Assign([ast.Tuple(targets)]) if len(targets) == len(values):
                    return replace(mention, alias=_split_expression(targets[values.index(node)])[0])
        case ast.Assign([target], value) | ast.AnnAssign(target, _, value) if value is node:
            return replace(mention, alias=_split_expression(target)[0])
        case ast.Call(function, arguments) if isinstance(node, ast.expr) and node in arguments:
            return replace(
                mention, argument_of=(_split_expression(function)[0][-1], arguments.index(node))
            )
        case ast.keyword(str(name)) as keyword:
            return replace(mention, argument_of=(_split_expression(parents[keyword])[0][-1], name))
    return mention


def _split_expression(node: ast.AST) -> tuple[tuple[str, ...], list[ast.AST]]:
    """Split an expression into its chain of names and its subexpressions.

    For example, `cfg.optim.get(key)` gives ("cfg", "optim", "get") and the AST node of `key`.
    """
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
                _split_expression(library)[0][-1] == "OmegaConf"
            ):
                steps.append("update")
                inner += key, value
            case ast.Call(owner, arguments, keywords):
                inner += (*arguments, *keywords)
            case _:
                return (COMPUTED, *reversed(steps)), [*inner, *ast.iter_child_nodes(node)]
        node = owner


def _classify_use(node: ast.AST, parent: ast.AST | None, path: tuple[str, ...]) -> UseKind:
    """Return whether an expression assigns, modifies or reads a variable, as a `UseKind`.

    Any other call whose result is ignored is a `COMMAND`, which may modify its object.
    """
    if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del):
        return UseKind.ASSIGN
    match node:
        case ast.Call(ast.Name("setattr")):
            return UseKind.ASSIGN
        case ast.Call(ast.Attribute()) if path[-1] in _CHANGERS:
            return UseKind.CHANGE
        case ast.Call() if isinstance(parent, ast.Expr):
            return UseKind.COMMAND
    return UseKind.READ


def _container_added_to(node: ast.AST) -> tuple[str, ...]:
    """Return the container that a statement adds to, such as ("X",) for `X.append(v)`, or ()."""
    match node:
        case ast.Expr(ast.Call(ast.Attribute(container, method))) if method in _ADDERS:
            return _split_expression(container)[0]
        case ast.Assign([ast.Subscript(container)]) | ast.AugAssign(ast.Subscript(container)):
            return _split_expression(container)[0]
        case ast.If(ast.Compare(_, [ast.NotIn() | ast.In()], [tested]), body, otherwise):
            path = _split_expression(tested)[0]
            if all(_container_added_to(each)[: len(path)] == path for each in (*body, *otherwise)):
                return path
    return ()
