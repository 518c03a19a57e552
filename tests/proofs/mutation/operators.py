"""Every small change of a module's syntax tree: the mutants.

What has no behaviour is left alone: imports, docstrings, annotations, aliases of types, `__all__`,
words of a table that are there for people, and in the product (not in the checks) assertions. The
tree is parsed once. Each replacement is put in, compiled, and taken out again.
"""

import ast
import copy
from dataclasses import dataclass, field
from types import CodeType

from tests.proofs.mutation.expressions import expressions

SHOWN_MAX = 130
"""Characters of a change that are shown."""
_LEFT_ALONE = ("annotation", "returns", "decorator_list", "bases", "msg", "exc", "cause")


@dataclass(frozen=True)
class Mutant:
    """One change. `function` is None where it runs while the module is imported."""

    module: str
    line: int
    end_line: int
    function: str | None
    span: tuple[int, int]
    """The first and last line of the function, or of the statement at the top."""
    before: str
    after: str
    code: CodeType = field(repr=False, compare=False)

    @property
    def key(self):
        """What names it in the list of survivors, on whatever line it stands."""
        place = self.function or "(at import)"
        return f"{self.module} | {place} | `{self.before}` | `{self.after}`"


@dataclass(frozen=True)
class _Place:
    """Where a replacement goes: a field of the parent, at an index of a list."""

    parent: ast.AST
    name: str
    index: int | None
    way: tuple[ast.AST, ...]
    """From the module down to the parent."""
    function: str | None
    span: tuple[int, int]


def mutants_of(module, source, filename, members, *, assertions):
    """Every mutant of the source, in the order of its text.

    `members`: of each enumeration, in order; one is exchanged for the next one. `assertions`: whether
    conditions of assertions are changed as well."""
    tree = ast.parse(source)
    seen, again = set(), {}
    for place, old, new in _walk(tree, (), None, (1, 1), members, assertions):
        line = getattr(old, "lineno", place.span[0])
        if new is not None:
            _locate(new, old, line)
        before = _text(place, old)
        undo = _put(place, old, new)
        try:
            after = _text(place, new) if new is not None else "(left out)"
            code = compile(tree, filename, "exec")
        except SyntaxError:
            continue
        finally:
            undo()
        if before == after or (line, before, after) in seen:
            continue
        seen.add((line, before, after))
        before, after = _shown(before, after)
        named = (place.function, before, after)
        again[named] = again.get(named, 0) + 1
        if again[named] > 1:
            after = f"{after} (the {again[named]}. of these)"
        end = getattr(old, "end_lineno", line)
        yield Mutant(module, line, end, place.function, place.span, before, after, code)


def _locate(new, old, line):
    """Let what is new stand where the old stood."""
    for node in ast.walk(new):
        for name in node._attributes:
            if getattr(node, name, None) is None:
                setattr(node, name, getattr(old, name, line if "lineno" in name else 0))


def _put(place, old, new):
    """Put the new node in the old one's place; None takes it away. Answers with the way back."""
    if place.index is None:
        setattr(place.parent, place.name, new)
        return lambda: setattr(place.parent, place.name, old)
    siblings = getattr(place.parent, place.name)
    before = list(siblings)
    siblings[place.index : place.index + 1] = [new] if new is not None else []
    return lambda: siblings.__setitem__(slice(None), before)


def _text(place, node):
    """The change's surroundings, as much as fits on a line."""
    best = _unparsed(node) if node is not None and not isinstance(node, ast.operator) else ""
    for around in reversed(place.way):
        if isinstance(around, ast.Module | ast.ClassDef | ast.FunctionDef):
            break
        text = _unparsed(around)
        if len(text) > 90 and best:
            break
        best = text
    return " ".join(line.strip() for line in best.splitlines()) or "nothing"


def _shown(before, after):
    """As much of both as fits on a line: where they differ, and a little around it."""
    if max(len(before), len(after)) <= SHOWN_MAX:
        return before, after
    pairs = enumerate(zip(before, after, strict=False))
    at = next((at for at, (one, other) in pairs if one != other), min(len(before), len(after)))
    begin = max(0, at - SHOWN_MAX // 3) if at < len(before) else 0
    end = begin + SHOWN_MAX
    return tuple(
        ("..." if begin else "") + text[begin:end] + ("..." if end < len(text) else "")
        for text in (before, after)
    )


def _unparsed(node):
    try:
        return ast.unparse(node)
    except AttributeError, ValueError:
        return ""


def _walk(parent, way, function, span, members, assertions):
    """Each place with the old node and a new one."""
    here = (*way, parent)
    for name, index, child in _children(parent):
        inside, lines = function, span
        defines = isinstance(child, ast.FunctionDef | ast.Lambda) and function is None
        if function is None and isinstance(child, ast.stmt):
            lines = (child.lineno, child.end_lineno or child.lineno)
        if defines and isinstance(child, ast.Lambda):
            inside = "<lambda>"
        if _is_left_alone(parent, name, child, assertions):
            continue
        if function is None and _is_for_people(parent, index, child):
            continue
        place = _Place(parent, name, index, here, inside, lines)
        for new in _replacements(parent, name, child, members):
            yield place, child, new
        if defines:
            # Its defaults run at import.
            yield from _walk(child.args, (*here, child), None, span, members, assertions)
            classes = [around.name for around in here if isinstance(around, ast.ClassDef)]
            inside = inside or ".".join([*classes, child.name])
            lines = (child.lineno, child.end_lineno or child.lineno)
        yield from _walk(child, here, inside, lines, members, assertions)


def _children(parent):
    for name, value in ast.iter_fields(parent):
        if isinstance(value, ast.AST):
            yield name, None, value
        elif isinstance(value, list):
            for index, item in enumerate(list(value)):
                if isinstance(item, ast.AST):
                    yield name, index, item


def _is_left_alone(parent, name, child, assertions):
    match child:
        case ast.Import() | ast.ImportFrom() | ast.expr_context() | ast.alias() | ast.arg():
            return True
        case _ if name in _LEFT_ALONE:
            return True
        case ast.arguments() if isinstance(parent, ast.FunctionDef):
            return True  # Defaults: `_walk` goes there by itself.
        case ast.Assert():
            return not assertions
        case ast.Expr(ast.Constant()):
            return True  # A docstring.
        case ast.Assign([ast.Name(target), *_], value):
            is_type = isinstance(value, ast.Subscript | ast.BinOp)
            alias = is_type and target.lstrip("_")[:1].isupper() and not target.isupper()
            return target == "__all__" or alias or _unparsed(value).startswith("TypeVar(")
        case ast.keyword() if isinstance(parent, ast.ClassDef):
            return child.arg != "frozen"  # `gc` is a hint, `tag` the wire's.
        case ast.match_case():
            return "assert_never" in _unparsed(child)
        case ast.Call():
            return _unparsed(child.func) == "auto"
    return False


def _is_for_people(parent, index, child):
    """Words of a table beside what it decides: drawn into the documents, and compared there."""
    if not isinstance(child, ast.Constant) or not isinstance(child.value, str):
        return False
    return " " in child.value or (isinstance(parent, ast.Call) and bool(index))


def _replacements(parent, name, child, members):
    match child:
        case ast.stmt():
            yield from _statements(child)
        case ast.expr():
            if name != "func" and not isinstance(parent, ast.JoinedStr | ast.FormattedValue):
                yield from expressions(parent, name, child, members)
        case ast.keyword():
            if isinstance(parent, ast.Call):
                yield None
        case ast.match_case(pattern, guard, body):
            yield None
            if guard is not None:
                yield ast.match_case(pattern, None, body)
                yield ast.match_case(pattern, ast.UnaryOp(ast.Not(), guard), body)
            if isinstance(pattern, ast.MatchClass) and pattern.kwd_patterns:
                plain = ast.MatchClass(pattern.cls, pattern.patterns, [], [])
                yield ast.match_case(plain, guard, body)
        case ast.MatchOr(patterns):
            for at in range(len(patterns)):
                left = patterns[:at] + patterns[at + 1 :]
                yield left[0] if len(left) == 1 else ast.MatchOr(left)
        case ast.comprehension(target, values, [_, *others], is_async):
            yield ast.comprehension(target, values, others, is_async)


def _statements(statement):
    """A statement that is left out, or a branch that goes the other way."""

    def changed(**fields):
        other = copy.copy(statement)
        for name, value in fields.items():
            setattr(other, name, value)
        return other

    match statement:
        case ast.Expr() | ast.AugAssign() | ast.Delete() | ast.Raise() | ast.Assert():
            yield ast.Pass()
        case ast.Assign([ast.Name(target), *_], value):
            # The name has a value already if it stands in its own new one.
            if target in {name.id for name in ast.walk(value) if isinstance(name, ast.Name)}:
                yield ast.Pass()
        case ast.Continue():
            yield ast.Break()
        case ast.Break():
            yield ast.Continue()
        case ast.If():
            yield changed(test=ast.Constant(False))
            yield changed(test=ast.Constant(True))
        case ast.For():
            yield changed(iter=ast.Tuple([], ast.Load()))
