"""Works out how the functions that a call reaches use the variables of the user's modules.

The answers come from the source, which is followed through assignments and arguments.  A change
that a library makes, or that goes through a returned value, may be missed.
"""

import gc
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.functions.keys import globals_and_imports
from cluster_reconciler.actors.functions.state.fingerprints import is_mutable
from cluster_reconciler.actors.functions.state.mentions import (
    COMPUTED,
    UseKind,
    VariableMention,
    variable_uses_in,
)
from cluster_reconciler.actors.functions.state.reach import (
    Place,
    ReachabilityWalker,
    attributes_of,
    module_variable_at,
)

_CONTAINERS = list, dict, set, deque, defaultdict, OrderedDict, Counter
_IMPLICIT_METHODS = "__call__", "__enter__", "__exit__"
_Receiver = tuple[FunctionType, tuple[str, ...]]
"""A function, and the local path under which it has an object."""


class VariableAccess(Struct, frozen=True):
    """One expression in a function that uses a variable, with that variable's value."""

    function: Any
    """The function that has the mention."""
    mention: VariableMention
    place: Place
    """The variable, or () if the mention begins with a local name."""
    value: object
    steps: tuple[str, ...]
    """The rest of the mention's path, after the variable or the local name."""
    is_to_copy: bool = False
    """Whether the object comes from the call's pickle, and not from the node's import."""

    @property
    def writes(self) -> bool:
        """Return whether the code rebinds the variable, or changes something in it."""
        return self.mention.use in (UseKind.ASSIGN, UseKind.CHANGE)

    @property
    def only_adds(self) -> bool:
        """Return whether the statement only adds items to the variable, as `append` does."""
        length = len(self.mention.path) - len(self.steps)
        return self.mention.adds_to[:length] == self.mention.path[:length]


class VariableUsage:
    """Finds which variables a call's functions read, modify or only add to."""

    def __init__(
        self, reach: ReachabilityWalker, call: Sequence[Any], whole: Container[int]
    ) -> None:
        """Read the functions of a call, of which those with the ids `whole` are sent with code."""
        self._reach = reach
        self._by_function = {
            f: [*_variable_accesses_in(f, id(f) in whole)] for f in reach.functions
        }
        self._by_name: dict[str, list[FunctionType]] = {}
        """The functions by the names that call them.  A class's name stands for its `__init__`."""
        for function in reach.functions:
            name = function.__code__.co_qualname.removesuffix(".__init__").rpartition(".")[2]
            self._by_name.setdefault(name, []).append(function)
        self.accesses = [access for each in self._by_function.values() for access in each]
        self.accesses += _argument_accesses(*call)
        self.accesses = self._with_indirect_accesses(self.accesses)

    def _with_indirect_accesses(self, direct: list[VariableAccess]) -> list[VariableAccess]:
        """Add the accesses to the same objects under other names, such as parameters."""
        accesses = [*direct]
        followed = set()
        # `accesses` grows during this loop, so an object that is passed on several times is traced
        # to its last use.
        for access in accesses:
            for (function, local), steps in self._aliases_created_by(access):
                way = function, local, id(access.value), steps[:1], access.is_to_copy
                if way in followed:
                    continue
                followed.add(way)
                for mention in variable_uses_in(function.__code__):
                    rest = mention.path[len(local) :]
                    if mention.path[: len(local)] == local and (
                        rest or mention.use is UseKind.READ
                    ):
                        there = replace(access, function=function, mention=mention)
                        accesses.append(replace(there, steps=steps + rest))
        return accesses

    def _aliases_created_by(
        self, access: VariableAccess
    ) -> Iterator[tuple[_Receiver, tuple[str, ...]]]:
        """Yield the other names that an access gives to its object, such as a parameter.

        Each item is ((function, local name), path).  If only a part of the object is passed on, the
        path has the attributes and keys that lead to that part.
        """
        mention = access.mention
        if not is_mutable(access.value):
            return
        if mention.alias[:1] == ("self",):
            methods = (
                f
                for f in self._by_function
                if _enclosing_names(f) == _enclosing_names(access.function)
            )
            yield from (((method, mention.alias), access.steps) for method in methods)
        elif mention.alias:
            yield (access.function, mention.alias), access.steps
        elif mention.argument_of:
            name, position = mention.argument_of
            for function in self._by_name.get(name, ()):
                yield (function, (_parameter_name(function, position),)), access.steps
        if access.steps:
            called = self._by_name.get(access.steps[-1], [])
        else:
            called = [m for name in _IMPLICIT_METHODS for m in self._by_name.get(name, ())]
            called = [
                m for m in called if _enclosing_names(m)[-1:] == [type(access.value).__name__]
            ]
        for method in called:
            if _enclosing_names(method) and method.__code__.co_argcount:
                yield (method, method.__code__.co_varnames[:1]), access.steps[:-1]

    def append_only_containers(self) -> dict[int, Any]:
        """Return the containers that the call adds to but never reads, keyed by `id()`."""
        added = {id(a.value): a.value for a in self.accesses if a.place and a.only_adds}
        return {
            key: value
            for key, value in added.items()
            if type(value) in _CONTAINERS and not self._may_read_container(value)
        }

    def _may_read_container(self, container: object) -> bool:
        """Return whether the call may read the container's items, rather than only add to them."""
        own = [access for access in self.accesses if access.value is container]
        if not all(access.only_adds for access in own) or self._reach.is_referenced(container):
            return True
        places = {place for place, value in self._reach.values.items() if value is container}
        places.update(access.place for access in own)
        names = {place[-1] for place in places}
        looked_up = self._reach.unfollowed.union(*(access.steps for access in self.accesses))
        if not names.isdisjoint(looked_up):
            return True
        return any(self._may_use_computed_name(place[:-1]) for place in places)

    def _may_use_computed_name(self, scope: Place) -> bool:
        """Return whether the call may look up a computed name in a module, as `getattr` does."""
        lookups = {(*scope, name) for name in ("globals", "eval", "__dict__", COMPUTED)}
        module = sys.modules.get(scope[0], object())
        return self._reach.is_referenced(module) or any(
            access.place in lookups or access.value is module for access in self.accesses
        )

    def accesses_guarded_by(self, flag: Place) -> list[VariableAccess]:
        """Return the variable accesses in the code that a flag guards, as in `if not _ready: ...`.

        Only functions that both read and assign the flag count.  If a single statement does both,
        the guarded code is that statement, and otherwise the whole function.  Functions that the
        guarded code calls are included.
        """
        guarded: list[VariableAccess] = []
        for accesses in self._by_function.values():
            own = [access.mention for access in accesses if access.place == flag]
            if {UseKind.READ, UseKind.ASSIGN} <= {mention.use for mention in own}:
                statements = {mention.statement for mention in own}
                if len(statements) == 1:
                    guarded += (each for each in accesses if each.mention.statement in statements)
                else:
                    guarded += accesses
        uncalled = dict(self._by_name)
        # Follow calls: if an access in `guarded` names a function, add that function's accesses.
        # The loop also visits the added accesses, so it covers nested calls.
        for access in guarded:
            for function in uncalled.pop(access.mention.path[-1], ()):
                guarded += self._by_function[function]
        return self._with_indirect_accesses(guarded)

    def may_write(self, access: VariableAccess) -> bool:
        """Return whether an access may modify the object, directly or by a library's method."""
        mention = access.mention
        # COMMAND is a call whose result is ignored, as in `cfg.merge_from_list(options)`.  If the
        # method comes from a library, assume that its purpose is to modify the object.
        if mention.use is UseKind.COMMAND:
            return len(access.steps) == 1 and access.steps[0] not in self._by_name
        return access.writes


def _enclosing_names(function: FunctionType) -> list[str]:
    """Return the names of the classes and functions around a function's definition."""
    return function.__code__.co_qualname.split(".")[:-1]


def _parameter_name(function: FunctionType, position: int | str) -> str:
    """Return the parameter's name for an argument's index or keyword, or "" for `*args`."""
    if isinstance(position, str):
        return position
    code = function.__code__
    names = [name for name in code.co_varnames[: code.co_argcount] if name not in ("self", "cls")]
    return names[position] if position < len(names) else ""


def _argument_accesses(
    function: object, args: Sequence[object], kwargs: Mapping[str, object]
) -> Iterator[VariableAccess]:
    """Yield a `VariableAccess` for each argument of a submitted call, naming its parameter.

    This lets the analysis follow what the function does with the argument.
    """
    if isinstance(function, partial):
        yield from _argument_accesses(
            function.func, (*function.args, *args), {**function.keywords, **kwargs}
        )
    elif isinstance(function, FunctionType):
        given: list[tuple[int | str, object]] = [*enumerate(args), *kwargs.items()]
        for position, value in given:
            mention = VariableMention((COMPUTED,), argument_of=(function.__name__, position))
            yield VariableAccess(function, mention, (), value, (), is_to_copy=True)
    elif isinstance(function, MethodType) and isinstance(function.__func__, FunctionType):
        yield from _argument_accesses(function.__func__, args, kwargs)
        for name, value in attributes_of(function.__self__).items():
            mention = VariableMention((COMPUTED,), alias=("self", name))
            yield VariableAccess(function.__func__, mention, (), value, (), is_to_copy=True)
    elif isinstance(method := type(function).__call__, FunctionType):
        yield from _argument_accesses(MethodType(method, function), args, kwargs)


def _defaults_and_closure_values(function: FunctionType) -> dict[str, object]:
    """Return a function's defaults and closure by their local names."""
    code = function.__code__
    parameters = reversed(code.co_varnames[: code.co_argcount])
    values = dict(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        # Read the cell through `gc`, because `cell_contents` raises if the cell is empty.
        values |= zip([name], gc.get_referents(cell), strict=False)
    return values | (function.__kwdefaults__ or {})


def _variable_accesses_in(function: FunctionType, is_whole: bool) -> Iterator[VariableAccess]:
    """Yield each use of a variable in a function, resolving names such as `config.RATE`."""
    home = str(function.__globals__.get("__name__"))
    names, imports = globals_and_imports(function.__code__)
    bound = _defaults_and_closure_values(function)
    roots: dict[str, Place] = {}
    for module, imported in imports:
        top = module.partition(".")[0]
        roots |= {name: (module, name) for name in imported}
        if not imported:
            roots[top] = (top,)
    if owner := _enclosing_names(function):
        roots["cls"] = home, *owner
    for mention in variable_uses_in(function.__code__):
        root, *steps = mention.path
        if root in names:
            place: Place = home, root
            value = function.__globals__.get(root, NotImplemented)
        else:
            place = roots.get(root, ())
            value = module_variable_at(place) if place else bound.get(root, NotImplemented)
        is_to_copy = is_whole and (root in names or root in bound)
        while steps and (scope := _namespace_path(value)):
            place = *scope, steps.pop(0)
            value = module_variable_at(place)
            is_to_copy = scope[0] == "__main__"
        yield VariableAccess(function, mention, place, value, tuple(steps), is_to_copy)


def _namespace_path(value: Any) -> Place:  # noqa: ANN401
    """Return the path of a module, class or function, such as ("models", "Net"), or else ()."""
    if type(value) is ModuleType and value.__name__ in sys.modules:
        return (value.__name__,)
    if issubclass(type(value), type | FunctionType):
        return str(value.__module__), *value.__qualname__.split(".")
    return ()
