"""Finds the variables of the user's modules and classes that a call can read."""

# ruff: noqa: ANN401

import functools
import gc
import logging
import re
import sys
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress
from enum import Enum
from types import FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.functions.keys import (
    BY_COMPUTED_NAME,
    globals_and_imports,
    looked_up_names,
)
from cluster_reconciler.actors.functions.lazy_imports import resolve_lazy_import
from cluster_reconciler.actors.functions.modules import ModuleSource, modules_of_import
from cluster_reconciler.actors.functions.pickling import PickleDigestCache
from cluster_reconciler.executors.node.call import setting_text

Place = tuple[str, ...]
"""A module's name, and the attributes that lead from it to a variable."""

_WRAPPERS = {property: "fget", functools.cached_property: "func"}
_WITHOUT_STATE = FrameType | logging.Logger | MemberDescriptorType
_CODE = FunctionType | ModuleType | type
_LONG = 100
"""The length from which pickling a container is quicker than walking through it again."""


class ContainerContents(Struct, frozen=True):
    """The functions, classes, modules and object ids found inside a large container."""

    container: object
    """The container itself, held so that its id is not reused."""
    code: list[object]
    held: set[int]


Walks = dict[tuple[int, bytes], ContainerContents]
"""The contents of containers, by the id and the quick digest of each."""


class ReachabilityWalker:
    """Finds the module and class variables that a call can read, by walking its objects and code.

    Names are matched loosely: `x.rate` counts as a read of `rate` in every visited module or class.
    """

    def __init__(
        self,
        module_of: Callable[[str], ModuleSource | None],
        whole: Container[int],
        quick: PickleDigestCache,
        earlier: Walks,
    ) -> None:
        """Prepare one walk.

        `module_of` returns a module of the user's by its name.  `whole` has the ids of the
        definitions that are pickled together with their variables.  `earlier` are the `walks` of
        the last call.
        """
        self._quick = quick
        self._earlier = earlier
        self.walks: Walks = {}
        self._held: set[int] = set()
        self.unfollowed: set[str] = set()
        """The identifiers in code that the walk cannot follow."""
        self.values: dict[Place, object] = {}
        """The reached variables, including those that still have their literals."""
        self._module_of, self._whole = functools.cache(module_of), whole
        self._variables: dict[Place, object] = {}
        self._scopes: dict[Place, Mapping[str, Any]] = {}
        self._as_objects: set[Place] = set()
        """The scopes in which code could look up a name that it has computed."""
        self._words: set[str] = set()
        self._seen: dict[int, object] = {}
        self._waiting: list[object] = []
        self.functions: list[FunctionType] = []
        """The user's functions that the walk has met."""

    def find_reachable_variables(
        self, call: object, modules: Iterable[str], texts: Iterable[str]
    ) -> dict[Place, object]:
        """Return the variables that the call can read and that the script may have changed.

        `modules` are the modules that the call can import.  `texts` are strings in the call that
        may name code, such as "models.Net".
        """
        self._words.update(word for text in texts for word in text.split("."))
        self._waiting.append(call)
        for name in modules:
            self._add_module_to_search(name)
        read: set[Place] = set()
        while self._waiting:
            while self._waiting:
                self._visit(self._waiting.pop())
            for place in self._variables_code_may_read() - read:
                read.add(place)
                self._visit_variable(place)
        return {place: self._variables[place] for place in _in_definition_order(self._variables)}

    def is_referenced(self, value: object) -> bool:
        """Return whether `value` is held by a list, closure or other object that the call uses."""
        return id(value) in self._held or any(id(value) in w.held for w in self.walks.values())

    def _variables_code_may_read(self) -> set[Place]:
        """Return the module and class variables whose names the visited code may look up."""
        open_scopes = self._as_objects if self._words & BY_COMPUTED_NAME else set()
        return {
            (*owner, name)
            for owner, scope in self._scopes.items()
            for name in [*scope]
            if name in self._words or (owner in open_scopes and not name.startswith("_"))
        }

    def _add_module_to_search(self, name: str) -> None:
        """Make a user's module one of the places in which the walk looks up variables."""
        if not (module := self._module_of(name)):
            return
        if loaded := sys.modules.get(name):
            self._scopes[name,] = vars(loaded)
        else:
            # This process has not imported the module, so we cannot inspect its objects.  Assume
            # that every word in its source names a variable that the call reads.
            self.unfollowed.update(re.findall(r"\w+", module.content.decode(errors="replace")))
            self._words |= self.unfollowed

    def _visit(self, value: Any) -> None:
        """Examine one object that the call can reach, and queue the objects that it refers to."""
        kind = type(value)
        if id(value) in self._seen or issubclass(kind, _WITHOUT_STATE):
            return
        self._seen[id(value)] = value
        if kind is FunctionType:
            self._visit_function(value)
        elif issubclass(kind, ModuleType):
            name = str(object.__getattribute__(value, "__dict__").get("__name__"))
            self._add_module_to_search(name)
            self._as_objects.add((name,))
        elif issubclass(kind, type):
            self._visit_class(value)
        elif issubclass(kind, list | tuple | dict | set) and len(gc.get_referents(value)) >= _LONG:
            self._waiting += self._scan_container_cached(value).code
        else:
            self._waiting += _referents(value, self._held)

    def _scan_container_cached(self, container: object) -> ContainerContents:
        """Scan a large container, or reuse the previous call's scan if it has not changed."""
        key = id(container), b""
        if not _is_globals(container):
            with suppress(Exception):
                key = id(container), self._quick.digest_of(container)
        known = self._earlier.get(key) if key[1] else None
        self.walks[key] = known or _scan_container(container)
        return self.walks[key]

    def _visit_function(self, function: FunctionType) -> None:
        """Queue a function's closure and defaults, and for the user's code the globals it uses."""
        scope, code = function.__globals__, function.__code__
        self._waiting += function.__closure__, function.__defaults__, function.__kwdefaults__
        self._waiting.append(vars(function))
        home = str(scope.get("__name__"))
        module = self._module_of(home)
        is_whole = id(function) in self._whole
        if not (module or is_whole or home == "__main__"):
            return
        self.functions.append(function)
        self._words |= looked_up_names(code)
        names, imports = globals_and_imports(code)
        for source, imported in imports:
            for name in modules_of_import(source, imported, scope.get("__package__")):
                self._add_module_to_search(name)
                self._as_objects.add((name,))
        if is_whole or not module or home not in sys.modules:
            self._waiting += (scope[name] for name in names if name in scope)
            return
        self._add_module_to_search(home)
        if module_variable_at(place := (home, *function.__qualname__.split("."))) is function:
            self._record_function_variables(place, function, module)
        if "globals" in names:
            self._as_objects.add((home,))
        for name in names & self._scopes[home,].keys():
            self._visit_variable((home, name))

    def _visit_class(self, kind: type) -> None:
        """Queue the bases and attributes of a user's class, and record its class variables."""
        home = str(kind.__module__)
        owner = home, *kind.__qualname__.split(".")
        is_own = self._module_of(home) is not None
        if not (is_own or home == "__main__"):
            return
        self._waiting += type(kind), *kind.__bases__, *vars(kind).values()
        if is_own and module_variable_at(owner) is kind:
            self._add_module_to_search(home)
            self._scopes[owner] = vars(kind)
            for name, value in [*vars(kind).items()]:
                # Assume that the call uses every public attribute and every method, even if the
                # user's code never names them.  A library, or Python itself, might use them.
                if not name.startswith("_") or type(value) is FunctionType:
                    self._visit_variable((*owner, name))

    def _visit_variable(self, place: Place) -> None:
        # A module that cannot be imported here has no state that the script could have changed.
        if len(place) == 2:
            with suppress(Exception):
                resolve_lazy_import(vars(sys.modules[place[0]]), place[1])
        value = self._scopes[place[:-1]].get(place[-1])
        is_special = place[-1].startswith("__") and place[-1].endswith("__")
        if is_special and type(value) is not FunctionType:
            return
        self._waiting.append(value)
        module = self._module_of(place[0])
        assert module
        if type(value) is module_variable_at(place[:-1]) and issubclass(type(value), Enum):
            return
        if _is_defined_at(place, value):
            self._record_function_variables(place, value, module)
        elif is_special and value.__globals__.get("__name__") != "__main__":  # type: ignore[union-attr]
            # Skip a special method that a library has generated, such as a dataclass's `__eq__`.
            return
        elif not (
            issubclass(type(value), _WITHOUT_STATE) or self._has_original_value(place, value)
        ):
            self._variables[place] = value
            self.values[place] = value
        elif ".".join(place[1:]) in module.constants:
            self.values[place] = value

    def _record_function_variables(
        self, place: Place, definition: Any, module: ModuleSource
    ) -> None:
        """Record a function's attributes and computed defaults as variables that may change."""
        while type(definition) is FunctionType:
            names = [name for name in vars(definition) if not name.startswith("_")]
            if place[-1] in module.with_computed_defaults or place[-1] == "__wrapped__":
                names += (n for n in ("__defaults__", "__kwdefaults__") if getattr(definition, n))
            self._variables |= {(*place, name): getattr(definition, name) for name in names}
            place, definition = (*place, "__wrapped__"), vars(definition).get("__wrapped__")

    def _has_original_value(self, place: Place, value: object) -> bool:
        """Return whether a variable still holds the literal or imported value from its source."""
        home, name = place[0], ".".join(place[1:])
        module = self._module_of(home)
        assert module
        if name in module.constants:
            text = setting_text(value)
            return text is not None and text == setting_text(module.constants[name])
        source = module.imported.get(name)
        if source is None or module_variable_at(source) is not value:
            return False
        is_data_of_user = len(source) > 1 and self._module_of(source[0]) is not None
        return not is_data_of_user or type(value) is ModuleType or _is_defined_at(source, value)


def _is_globals(value: object) -> bool:
    """Return whether `value` looks like the dict of a module's global variables."""
    return type(value) is dict and "__builtins__" in value


def _referents(value: object, held: set[int]) -> Iterable[object]:
    """Return the objects that `value` refers to and that could contain functions or classes.

    Also add the ids of all referenced objects, except strings and numbers, to `held`.
    """
    referents = [] if _is_globals(value) else gc.get_referents(value)
    held.update(id(each) for each in referents if type(each) not in (str, int, float))
    return filter(gc.is_tracked, (type(value), *referents))


def _scan_container(container: object) -> ContainerContents:
    """Search a container at every depth for functions, classes and modules.

    The result also has the ids of the objects that the container holds.
    """
    contents = ContainerContents(container, [], set())
    seen: set[int] = set()
    waiting = [container]
    # The loop appends referenced objects to `waiting`, and so visits them too.
    for value in waiting:
        if id(value) in seen or issubclass(type(value), _WITHOUT_STATE):
            continue
        seen.add(id(value))
        if issubclass(type(value), _CODE):
            contents.code.append(value)
        else:
            waiting += _referents(value, contents.held)
    return contents


def _in_definition_order(places: Collection[Place]) -> list[Place]:
    """Sort variables by the position of their module in `sys.modules`, then as defined."""
    modules = {place[0] for place in places}
    loaded = (name for name in [*sys.modules] if name in modules)
    variables = ((name, variable) for name in loaded for variable in [*vars(sys.modules[name])])
    ranks = {variable: rank for rank, variable in enumerate(variables)}
    return sorted(places, key=lambda place: (ranks.get((place[0], place[1]), 0), place))


def module_variable_at(place: Place) -> object:
    """Return the module variable at a path such as ("config", "rate"), without running any code.

    Return NotImplemented if there is no such variable.
    """
    value: Any = sys.modules.get(place[0], NotImplemented)
    for name in place[1:]:
        if type(value) is FunctionType:
            value = getattr(value, name, NotImplemented)
        else:
            value = attributes_of(value).get(name, NotImplemented)
    return value


def attributes_of(value: object) -> Mapping[str, Any]:
    """Return an object's own attributes without running its code."""
    try:
        attributes: Mapping[str, Any] = object.__getattribute__(value, "__dict__")
    except Exception:  # noqa: BLE001 - a proxy may raise anything
        return {}
    return attributes


def _is_defined_at(place: Place, value: Any) -> bool:
    """Return whether `value` is the function or class originally defined under the name `place`."""
    if type(value) in _WRAPPERS:
        value = getattr(value, _WRAPPERS[type(value)])
    if type(value) is FunctionType and value.__globals__.get("__name__") == "__main__":
        # Reject a function of the main script.  It may be a wrapper that has copied the original's
        # name, as `functools.wraps` does.
        return False
    if issubclass(type(value), type | FunctionType | staticmethod | classmethod):
        home, name = value.__module__, getattr(value, "__qualname__", None)
    else:
        home, name = map(attributes_of(value).get, ("__module__", "__qualname__"))
    return (home, name) == (place[0], ".".join(place[1:]))
