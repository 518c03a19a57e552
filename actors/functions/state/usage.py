"""Tells how the functions that a call reaches use the variables of the user's modules.

The answers come from the source, so a change through a local name or by a library may be missed.
"""

import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.functions.keys import names_in
from cluster_reconciler.actors.functions.state.mentions import COMPUTED, Mention, Use, mentions_in
from cluster_reconciler.actors.functions.state.reach import Place, Reach, value_at

_CONTAINERS = list, dict, set, deque, defaultdict, OrderedDict, Counter


class Access(Struct, frozen=True):
    """A mention, with the variable that it leads through."""

    function: FunctionType
    mention: Mention
    place: Place
    """The variable, or () if the mention begins with a local name."""
    value: object
    steps: tuple[str, ...]
    """The rest of the mention's path, after the variable or the local name."""

    @property
    def writes(self) -> bool:
        """Return whether the code rebinds the variable, or changes something in it."""
        return self.mention.use in (Use.ASSIGN, Use.CHANGE)

    @property
    def only_adds(self) -> bool:
        """Return whether the statement adds to the variable, and takes nothing from it."""
        length = len(self.mention.path) - len(self.steps)
        return self.mention.adds_to[:length] == self.mention.path[:length]


class Usage:
    """Answers questions about the accesses of one call's functions."""

    def __init__(self, reach: Reach) -> None:
        self._reach = reach
        self._by_function = {function: [*_accesses(function)] for function in reach.functions}
        self.accesses = [access for each in self._by_function.values() for access in each]

    def collectors(self) -> dict[int, Any]:
        """Return by their ids the filled containers to which the call only adds, as to timings."""
        added = {id(a.value): a.value for a in self.accesses if a.place and a.only_adds}
        return {
            key: value
            for key, value in added.items()
            if type(value) in _CONTAINERS and value and not self._may_read(value)
        }

    def _may_read(self, container: object) -> bool:
        own = [access for access in self.accesses if access.value is container]
        if not all(access.only_adds for access in own) or self._reach.is_held(container):
            return True
        places = {place for place, value in self._reach.values.items() if value is container}
        places.update(access.place for access in own)
        names = {place[-1] for place in places}
        if names & self._reach.unfollowed or any(names & {*a.steps} for a in self.accesses):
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
                first = min(mention.statement for mention in own)
                is_one_statement = all(mention.statement == first for mention in own)
                guarded += (
                    a for a in accesses if a.mention.statement == first or not is_one_statement
                )
        uncalled: dict[str, list[Access]] = defaultdict(list)
        for function, accesses in self._by_function.items():
            uncalled[function.__name__] += accesses
        for access in guarded:  # The list grows meanwhile.
            guarded += uncalled.pop(access.mention.path[-1], ())
        return guarded

    def through_local_names(self) -> Iterator[Access]:
        """Yield the accesses that write into an object which the function may have been handed."""
        for access in self.accesses:
            is_own_field = access.mention.path[0] == "self" and len(access.steps) == 1
            is_construction = is_own_field and access.function.__name__.endswith("_init__")
            if access.writes and access.steps and not (access.place or is_construction):
                yield access


def _accesses(function: FunctionType) -> Iterator[Access]:
    home = str(function.__globals__.get("__name__"))
    names, imports = names_in(function.__code__)
    roots: dict[str, Place] = {}
    for module, imported in imports:
        top = module.partition(".")[0]
        roots |= {name: (module, name) for name in imported}
        if not imported:
            roots[top] = (top,)
    if owner := function.__code__.co_qualname.split(".")[:-1]:
        roots["cls"] = home, *owner
    for mention in mentions_in(function.__code__):
        root, *steps = mention.path
        if root in names:
            place: Place = home, root
            value = function.__globals__.get(root, NotImplemented)
        else:
            place = roots.get(root, ())
            value = value_at(place) if place else NotImplemented
        while steps and (scope := _scope_of(value)):
            place = *scope, steps.pop(0)
            value = value_at(place)
        yield Access(function, mention, place, value, tuple(steps))


def _scope_of(value: Any) -> Place:  # noqa: ANN401
    """Return the place of a module, class or function, whose attributes are variables."""
    if type(value) is ModuleType and value.__name__ in sys.modules:
        return (value.__name__,)
    if issubclass(type(value), type | FunctionType):
        return str(value.__module__), *value.__qualname__.split(".")
    return ()
