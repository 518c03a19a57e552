"""Tells how the functions that a call reaches use the variables of the user's modules.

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

from cluster_reconciler.actors.functions.keys import names_in
from cluster_reconciler.actors.functions.state.fingerprints import is_mutable
from cluster_reconciler.actors.functions.state.mentions import COMPUTED, Mention, Use, mentions_in
from cluster_reconciler.actors.functions.state.reach import Place, Reach, attributes_of, value_at

_CONTAINERS = list, dict, set, deque, defaultdict, OrderedDict, Counter
_IMPLICIT_METHODS = "__call__", "__enter__", "__exit__"
_Receiver = tuple[FunctionType, tuple[str, ...]]
"""A function, and the local path under which it has an object."""


class Access(Struct, frozen=True):
    """A mention, with the variable that it leads through."""

    function: Any
    """The function that has the mention."""
    mention: Mention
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
        return self.mention.use in (Use.ASSIGN, Use.CHANGE)

    @property
    def only_adds(self) -> bool:
        """Return whether the statement adds to the variable, and takes nothing from it."""
        length = len(self.mention.path) - len(self.steps)
        return self.mention.adds_to[:length] == self.mention.path[:length]


class VariableUsage:
    """Answers questions about the accesses of one call's functions."""

    def __init__(self, reach: Reach, call: Sequence[Any], whole: Container[int]) -> None:
        """Read the functions of a call, of which those with the ids `whole` are sent with code."""
        self._reach = reach
        self._by_function = {f: [*_accesses(f, id(f) in whole)] for f in reach.functions}
        self._by_name: dict[str, list[FunctionType]] = {}
        """The functions by the names that call them.  A class's name stands for its `__init__`."""
        for function in reach.functions:
            name = function.__code__.co_qualname.removesuffix(".__init__").rpartition(".")[2]
            self._by_name.setdefault(name, []).append(function)
        self.accesses = [access for each in self._by_function.values() for access in each]
        self.accesses += _arguments(*call)
        self.accesses = self._with_indirect(self.accesses)

    def _with_indirect(self, direct: list[Access]) -> list[Access]:
        """Add the accesses to the same objects under other names, such as parameters."""
        accesses = [*direct]
        followed = set()
        for access in accesses:  # The list grows meanwhile.
            for (function, local), steps in self._receivers(access):
                way = function, local, id(access.value), steps[:1], access.is_to_copy
                if way in followed:
                    continue
                followed.add(way)
                for mention in mentions_in(function.__code__):
                    rest = mention.path[len(local) :]
                    if mention.path[: len(local)] == local and (rest or mention.use is Use.READ):
                        there = replace(access, function=function, mention=mention)
                        accesses.append(replace(there, steps=steps + rest))
        return accesses

    def _receivers(self, access: Access) -> Iterator[tuple[_Receiver, tuple[str, ...]]]:
        """Yield where an access hands its object or a part of it, with the steps to that part."""
        mention = access.mention
        if not is_mutable(access.value):
            return
        if mention.alias[:1] == ("self",):
            methods = (f for f in self._by_function if _owner(f) == _owner(access.function))
            yield from (((method, mention.alias), access.steps) for method in methods)
        elif mention.alias:
            yield (access.function, mention.alias), access.steps
        elif mention.argument_of:
            name, position = mention.argument_of
            for function in self._by_name.get(name, ()):
                yield (function, (_parameter(function, position),)), access.steps
        if access.steps:
            called = self._by_name.get(access.steps[-1], [])
        else:
            called = [m for name in _IMPLICIT_METHODS for m in self._by_name.get(name, ())]
            called = [m for m in called if _owner(m)[-1:] == [type(access.value).__name__]]
        for method in called:
            if _owner(method) and method.__code__.co_argcount:
                yield (method, method.__code__.co_varnames[:1]), access.steps[:-1]

    def collectors(self) -> dict[int, Any]:
        """Return by their ids the containers to which the call only adds, as to timings."""
        added = {id(a.value): a.value for a in self.accesses if a.place and a.only_adds}
        return {
            key: value
            for key, value in added.items()
            if type(value) in _CONTAINERS and not self._may_read(value)
        }

    def _may_read(self, container: object) -> bool:
        own = [access for access in self.accesses if access.value is container]
        if not all(access.only_adds for access in own) or self._reach.is_held(container):
            return True
        places = {place for place, value in self._reach.values.items() if value is container}
        places.update(access.place for access in own)
        names = {place[-1] for place in places}
        looked_up = self._reach.unfollowed.union(*(access.steps for access in self.accesses))
        if not names.isdisjoint(looked_up):
            return True
        return any(self._may_search(place[:-1]) for place in places)

    def _may_search(self, scope: Place) -> bool:
        """Return whether the call may look up a computed name in a module, as `getattr` does."""
        lookups = {(*scope, name) for name in ("globals", "eval", "__dict__", COMPUTED)}
        module = sys.modules.get(scope[0], object())
        return self._reach.is_held(module) or any(
            access.place in lookups or access.value is module for access in self.accesses
        )

    def guarded_by(self, flag: Place) -> list[Access]:
        """Return the accesses that depend on a variable which one function reads and rebinds.

        These are the function's, or those of the one statement that mentions the variable, and
        those of the functions called from there.  The list is empty if there is no such function.
        """
        guarded: list[Access] = []
        for accesses in self._by_function.values():
            own = [access.mention for access in accesses if access.place == flag]
            if {Use.READ, Use.ASSIGN} <= {mention.use for mention in own}:
                statements = {mention.statement for mention in own}
                if len(statements) == 1:
                    guarded += (each for each in accesses if each.mention.statement in statements)
                else:
                    guarded += accesses
        uncalled = dict(self._by_name)
        for access in guarded:  # The list grows meanwhile.
            for function in uncalled.pop(access.mention.path[-1], ()):
                guarded += self._by_function[function]
        return self._with_indirect(guarded)

    def may_write(self, access: Access) -> bool:
        """Return whether an access writes, or has a library act on the object for an effect."""
        mention = access.mention
        if mention.use is Use.COMMAND:  # As in `cfg.merge_from_list(options)`.
            return len(access.steps) == 1 and access.steps[0] not in self._by_name
        return access.writes


def _owner(function: FunctionType) -> list[str]:
    return function.__code__.co_qualname.split(".")[:-1]


def _parameter(function: FunctionType, position: int | str) -> str:
    """Return the name of the parameter that takes an argument, or "" if it has none of its own."""
    if isinstance(position, str):
        return position
    code = function.__code__
    names = [name for name in code.co_varnames[: code.co_argcount] if name not in ("self", "cls")]
    return names[position] if position < len(names) else ""


def _arguments(
    function: object, args: Sequence[object], kwargs: Mapping[str, object]
) -> Iterator[Access]:
    """Yield an access for each argument that `submit` hands to a function."""
    if isinstance(function, partial):
        yield from _arguments(
            function.func, (*function.args, *args), {**function.keywords, **kwargs}
        )
    elif isinstance(function, FunctionType):
        given: list[tuple[int | str, object]] = [*enumerate(args), *kwargs.items()]
        for position, value in given:
            mention = Mention((COMPUTED,), argument_of=(function.__name__, position))
            yield Access(function, mention, (), value, (), is_to_copy=True)
    elif isinstance(function, MethodType) and isinstance(function.__func__, FunctionType):
        yield from _arguments(function.__func__, args, kwargs)
        for name, value in attributes_of(function.__self__).items():
            mention = Mention((COMPUTED,), alias=("self", name))
            yield Access(function.__func__, mention, (), value, (), is_to_copy=True)
    elif isinstance(method := type(function).__call__, FunctionType):
        yield from _arguments(MethodType(method, function), args, kwargs)


def _bound_values(function: FunctionType) -> dict[str, object]:
    """Return a function's defaults and closure by their local names."""
    code = function.__code__
    parameters = reversed(code.co_varnames[: code.co_argcount])
    values = dict(zip(parameters, reversed(function.__defaults__ or ()), strict=False))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        values |= zip([name], gc.get_referents(cell), strict=False)  # A cell may be empty.
    return values | (function.__kwdefaults__ or {})


def _accesses(function: FunctionType, is_whole: bool) -> Iterator[Access]:
    """Yield what a function mentions, each resolved as far as modules and classes lead."""
    home = str(function.__globals__.get("__name__"))
    names, imports = names_in(function.__code__)
    bound = _bound_values(function)
    roots: dict[str, Place] = {}
    for module, imported in imports:
        top = module.partition(".")[0]
        roots |= {name: (module, name) for name in imported}
        if not imported:
            roots[top] = (top,)
    if owner := _owner(function):
        roots["cls"] = home, *owner
    for mention in mentions_in(function.__code__):
        root, *steps = mention.path
        if root in names:
            place: Place = home, root
            value = function.__globals__.get(root, NotImplemented)
        else:
            place = roots.get(root, ())
            value = value_at(place) if place else bound.get(root, NotImplemented)
        is_to_copy = is_whole and (root in names or root in bound)
        while steps and (scope := _scope_of(value)):
            place = *scope, steps.pop(0)
            value = value_at(place)
            is_to_copy = scope[0] == "__main__"
        yield Access(function, mention, place, value, tuple(steps), is_to_copy)


def _scope_of(value: Any) -> Place:  # noqa: ANN401
    """Return the place of a module, class or function, whose attributes are variables."""
    if type(value) is ModuleType and value.__name__ in sys.modules:
        return (value.__name__,)
    if issubclass(type(value), type | FunctionType):
        return str(value.__module__), *value.__qualname__.split(".")
    return ()
