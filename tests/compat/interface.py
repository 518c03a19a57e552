"""Prints, as JSON, the options of the build on the path, and its Python names at these paths.

    python interface.py MODULE[:NAME]...

It also runs on the last release, so it imports nothing from the tests.
"""

import ast
import enum
import inspect
import json
import re
import sys
from contextlib import suppress
from pkgutil import resolve_name

from cluster_reconciler.actors.interfaces.cli.arguments import make_parser


def options():
    """Return the options of each subcommand."""
    return {name: [*verb._option_string_actions] for name, verb in make_parser().verbs.items()}


def exports(module):
    """Return `__all__`, or else the names that the module itself defines."""
    if hasattr(module, "__all__"):
        return module.__all__
    names = []
    for statement in ast.parse(inspect.getsource(module)).body:
        match statement:
            case ast.ClassDef(name) | ast.FunctionDef(name):
                names.append(name)
            case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name)):
                names.append(name)
    return names


def arguments(function):
    """Yield a label for each argument and for its position, with the words that would show it."""
    with suppress(TypeError, ValueError):  # It has no signature.
        for number, one in enumerate(inspect.signature(function).parameters.values()):
            if one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY):
                yield f"({one.name})", [one.name]
            if one.kind is one.POSITIONAL_OR_KEYWORD:
                yield f"({one.name}) at position {number}", [one.name, f"{function.__name__}("]


def members(cls):
    """Return the methods, fields and attributes that a class has from the package."""
    names = set()
    for base in cls.__mro__:
        if base.__module__.startswith("cluster_reconciler"):
            names.update(vars(base), inspect.get_annotations(base))
            with suppress(KeyError, TypeError, OSError):  # It has no `__init__` of its own.
                source = inspect.getsource(vars(base)["__init__"])
                names.update(re.findall(r"self\.(\w+)(?=(?:, self\.\w+)*(?::.*)? = )", source))
    return {name for name in names if not name.startswith("_")}


def parts(thing):
    """Return a label for the thing and for each of its parts, with the words that would show it."""
    found = {"": []}
    if isinstance(thing, enum.EnumType):
        for name, member in thing.__members__.items():
            found[f".{name}"] = [name]
            if isinstance(member.value, str):  # JSON has the value as a code.
                found[f".{name} = {member.value}"] = [name]
        return found
    found.update(arguments(thing))
    if isinstance(thing, type):
        found |= {f" is a {base.__name__}": [base.__name__] for base in thing.__mro__[1:-1]}
        for name in members(thing):
            found[f".{name}"] = [name]
            for label, words in arguments(getattr(thing, name, None)):
                found[f".{name}{label}"] = [name, *words]
    return found


def parts_by_path(paths):
    """Return the parts of everything that a path names, or that its module exports."""
    found = {}
    for path in paths:
        thing = resolve_name(path)
        if inspect.ismodule(thing):
            found |= {f"{path}:{name}": parts(getattr(thing, name)) for name in exports(thing)}
        else:
            found[path if ":" in path else ":".join(path.rsplit(".", 1))] = parts(thing)
    return found


if __name__ == "__main__":
    print(json.dumps({"options": options(), "python": parts_by_path(sys.argv[1:])}))
