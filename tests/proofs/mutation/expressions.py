"""What an expression may be mistaken for: comparisons, numbers, members, arguments."""

import ast
from itertools import pairwise

_COMPARED = {
    ast.Lt: (ast.LtE, ast.GtE),
    ast.LtE: (ast.Lt, ast.Gt),
    ast.Gt: (ast.GtE, ast.LtE),
    ast.GtE: (ast.Gt, ast.Lt),
    ast.Eq: (ast.NotEq,),
    ast.NotEq: (ast.Eq,),
    ast.Is: (ast.IsNot,),
    ast.IsNot: (ast.Is,),
    ast.In: (ast.NotIn,),
    ast.NotIn: (ast.In,),
}
_CALCULATED = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.FloorDiv,
    ast.FloorDiv: ast.Mult,
    ast.Div: ast.Mult,
    ast.LShift: ast.RShift,
    ast.RShift: ast.LShift,
    ast.BitAnd: ast.BitOr,
    ast.Pow: ast.Mult,
}
_CALLED = {"min": "max", "max": "min", "any": "all", "all": "any"}
OF_ANY_NUMBER = ("min", "max", "_earliest")
"""Functions that still answer without one of their arguments."""
_OF_A_VALUE = ("len", "replace", "cast", "frozenset", "sorted", "enumerate", "zip")
"""Functions that fail at once for None."""


def _without(items):
    return [items[:at] + items[at + 1 :] for at in range(len(items))]


def expressions(parent, name, node, members):
    match node:
        case ast.Compare(left, ops, comparators):
            for at, operator in enumerate(ops):
                for other in _COMPARED[type(operator)]:
                    yield ast.Compare(left, [*ops[:at], other(), *ops[at + 1 :]], comparators)
            if len(ops) > 1:
                yield ast.Compare(comparators[0], ops[1:], comparators[1:])
                yield ast.Compare(left, ops[:-1], comparators[:-1])
        case ast.BoolOp(op, values):
            yield ast.BoolOp(ast.Or() if isinstance(op, ast.And) else ast.And(), values)
            for fewer in _without(values):
                yield fewer[0] if len(fewer) == 1 else ast.BoolOp(op, fewer)
        case ast.UnaryOp(ast.Not(), operand):
            yield operand
        case ast.BinOp(left, ast.BitOr(), right):  # A union of types, unless it is checked.
            if isinstance(parent, ast.BinOp) or (isinstance(parent, ast.Call) and name == "args"):
                yield left
                yield right
        case ast.BinOp(left, op, right) if type(op) in _CALCULATED:
            yield ast.BinOp(left, _CALCULATED[type(op)](), right)
        case ast.Constant(bool(value)):
            yield ast.Constant(not value)
        case ast.Constant(int(value) | float(value)):
            yield ast.Constant(value + 1)
            if value >= 1:
                yield ast.Constant(value - 1)
        case ast.Constant(str(value)) if value:
            yield ast.Constant("")
        case ast.JoinedStr():
            yield ast.Constant("")
        case ast.Attribute(ast.Name(owner), member) if member in members.get(owner, ()):
            known = members[owner]
            following = known[(known.index(member) + 1) % len(known)]
            yield ast.Attribute(ast.Name(owner, ast.Load()), following, node.ctx)
        case ast.Call(ast.Name(called)):
            yield from _call(node, called)
        case ast.IfExp(test, body, other):
            yield ast.IfExp(test, other, body)
        case ast.Lambda(arguments, body) if not isinstance(body, ast.Constant):
            yield ast.Lambda(arguments, ast.Constant(True))
            yield ast.Lambda(arguments, ast.Constant(False))
        case ast.Subscript(value, ast.Slice(lower, upper, step)):
            yield ast.Subscript(value, ast.Slice(None, None, step), node.ctx)
            if lower is not None and upper is not None:
                yield value
        case ast.Dict(keys, values):
            for fewer_keys, fewer in zip(_without(keys), _without(values), strict=True):
                yield ast.Dict(fewer_keys, fewer)
        case ast.Tuple() | ast.List() | ast.Set():
            yield from _collection(parent, node)
    yield from _in_its_place(parent, name, node)


def _call(node, called):
    if called in _CALLED:
        yield ast.Call(ast.Name(_CALLED[called], ast.Load()), node.args, node.keywords)
    if called == "sorted":
        yield ast.Call(ast.Name("list", ast.Load()), node.args[:1], [])
    if called in OF_ANY_NUMBER and len(node.args) > 1:
        for fewer in _without(node.args):
            # `min` and `max` want several: of two numbers the other one itself is left.
            alone = len(fewer) == 1 and called in _CALLED
            yield fewer[0] if alone else ast.Call(node.func, fewer, node.keywords)
    if called in ("replace", "fail_attempt", "_clear_ambiguity", "_mark_ambiguous") and node.args:
        yield node.args[0]  # As if nothing were done.


def _collection(parent, node):
    """Each element left out; in a table whose order counts, each one exchanged with the next."""
    if isinstance(node, ast.Tuple) and not isinstance(node.ctx, ast.Load):
        return
    if isinstance(parent, ast.Compare | ast.Subscript | ast.MatchValue):
        return
    items = node.elts
    if isinstance(node, ast.Set):
        for left in _without(items):
            yield ast.Set(left) if left else ast.Tuple([], ast.Load())
    elif len(items) > 1:
        yield from (type(node)(left, ast.Load()) for left in _without(items))
    if isinstance(parent, ast.Assign | ast.AnnAssign) and isinstance(node, ast.Tuple):
        for at, (one, other) in enumerate(pairwise(items)):
            yield ast.Tuple([*items[:at], other, one, *items[at + 2 :]], ast.Load())
            if isinstance(one, ast.Call) and isinstance(other, ast.Call):
                for row in _exchanged(one, other):
                    yield ast.Tuple([*items[:at], row, *items[at + 1 :]], ast.Load())


def _exchanged(one, other):
    """A row of a table that takes the next row's answer."""
    for place, (mine, its) in enumerate(zip(one.args, other.args, strict=False)):
        if isinstance(mine, ast.Attribute) and ast.dump(mine) != ast.dump(its):
            arguments = [*one.args[:place], its, *one.args[place + 1 :]]
            yield ast.Call(one.func, arguments, one.keywords)


def _in_its_place(parent, name, node):
    """What the place alone suggests: a value that is not returned, an argument that is none."""
    plain = isinstance(node, ast.Name | ast.Attribute | ast.Call)
    match parent:
        case ast.Return():
            if not (isinstance(node, ast.Constant) and node.value is None):
                yield ast.Constant(None)
            if isinstance(node, ast.Compare | ast.BoolOp | ast.UnaryOp):
                yield ast.Constant(True)
            if isinstance(node, ast.Call) and node.args and _unparsed_name(node.args[0]) == "node":
                yield node.args[0]
        case ast.If() | ast.IfExp() | ast.While() if plain and name == "test":
            yield ast.UnaryOp(ast.Not(), node)
        case ast.comprehension() if plain and name == "ifs":
            yield ast.UnaryOp(ast.Not(), node)
        case ast.Assign() if plain and name == "value":
            yield ast.Constant(None)
        case ast.keyword() if plain:
            yield ast.Constant(None)
        case ast.Call(func, [first, *_]) if plain and name == "args":
            # Not where that fails whatever is asked.
            called = ast.unparse(func).rpartition(".")[2]
            is_type = called == "isinstance" and node is not first
            if not is_type and called not in _OF_A_VALUE:
                yield ast.Constant(None)


def _unparsed_name(node):
    return node.id if isinstance(node, ast.Name) else ""
