"""Finds the variables of the user's modules and classes that a call can read."""

# ruff: noqa: ANN401

import dis
import functools
import gc
import logging
import re
import sys
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress
from enum import Enum
from types import CodeType, FrameType, FunctionType, MemberDescriptorType, ModuleType
from typing import Any

from msgspec import Struct

from cluster_reconciler.actors.functions.keys import names_in
from cluster_reconciler.actors.functions.modules import Module, imported_by
from cluster_reconciler.actors.functions.pickling import QuickDigests
from cluster_reconciler.executors.node.call import setting_text

Place = tuple[str, ...]
"""A module's name, and the attributes that lead from it to a variable."""

_BY_COMPUTED_NAME = frozenset({"getattr", "vars", "dir", "globals", "__dict__"})
_WRAPPERS = {property: "fget", functools.cached_property: "func"}
_WITHOUT_STATE = FrameType | logging.Logger | MemberDescriptorType
_CODE = FunctionType | ModuleType | type
_LONG = 100
"""The length from which pickling a container is quicker than walking through it again."""


class Contents(Struct, frozen=True):
    """What a walk through a long container has found."""

    container: object
    """Keeping it keeps its id unique."""
    code: list[object]
    held: set[int]


Walks = dict[tuple[int, bytes], Contents]
"""The contents of containers, by the id and the quick digest of each."""


class Reach:
    """Follows a call through its objects and through the user's code.

    Code that reads `x.rate` reaches the variable `rate` of each module and class met on the way.
    """

    def __init__(
        self,
        module_of: Callable[[str], Module | None],
        whole: Container[int],
        quick: QuickDigests,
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
        """The words of code that the walk cannot follow."""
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

    def variables(
        self, call: object, modules: Iterable[str], texts: Iterable[str]
    ) -> dict[Place, object]:
        """Return the reached variables, except those that clearly are as their source says.

        `modules` are those that the call can import, and `texts` its strings that may name code.
        """
        self._words.update(word for text in texts for word in text.split("."))
        self._waiting.append(call)
        for name in modules:
            self._meet(name)
        read: set[Place] = set()
        while self._waiting:
            while self._waiting:
                self._visit(self._waiting.pop())
            for place in self._named() - read:
                read.add(place)
                self._read(place)
        return {place: self._variables[place] for place in _as_defined(self._variables)}

    def is_held(self, value: object) -> bool:
        """Return whether an object of the call refers to the value, as a closure or a list may."""
        return id(value) in self._held or any(id(value) in w.held for w in self.walks.values())

    def _named(self) -> set[Place]:
        """Return the variables that the code met so far can name."""
        open_scopes = self._as_objects if self._words & _BY_COMPUTED_NAME else set()
        return {
            (*owner, name)
            for owner, scope in self._scopes.items()
            for name in [*scope]
            if name in self._words or (owner in open_scopes and not name.startswith("_"))
        }

    def _meet(self, name: str) -> None:
        if not (module := self._module_of(name)):
            return
        if loaded := sys.modules.get(name):
            self._scopes[name,] = vars(loaded)
        else:  # Only the node will import it, so its code cannot be followed here.
            self.unfollowed.update(re.findall(r"\w+", module.content.decode(errors="replace")))
            self._words |= self.unfollowed

    def _visit(self, value: Any) -> None:
        kind = type(value)
        if id(value) in self._seen or issubclass(kind, _WITHOUT_STATE):
            return
        self._seen[id(value)] = value
        if kind is FunctionType:
            self._visit_function(value)
        elif issubclass(kind, ModuleType):
            name = str(object.__getattribute__(value, "__dict__").get("__name__"))
            self._meet(name)
            self._as_objects.add((name,))
        elif issubclass(kind, type):
            self._visit_class(value)
        elif issubclass(kind, list | tuple | dict | set) and len(gc.get_referents(value)) >= _LONG:
            self._waiting += self._contents_of(value).code
        else:
            self._waiting += _referents(value, self._held)

    def _contents_of(self, container: object) -> Contents:
        """Walk through a long container, unless it is as the last call has found it."""
        key = id(container), b""
        if not _is_globals(container):
            with suppress(Exception):
                key = id(container), self._quick.of(container)
        known = self._earlier.get(key) if key[1] else None
        self.walks[key] = known or _walk(container)
        return self.walks[key]

    def _visit_function(self, function: FunctionType) -> None:
        scope, code = function.__globals__, function.__code__
        self._waiting += function.__closure__, function.__defaults__, function.__kwdefaults__
        self._waiting.append(vars(function))
        home = str(scope.get("__name__"))
        module = self._module_of(home)
        is_whole = id(function) in self._whole
        if not (module or is_whole or home == "__main__"):
            return
        self.functions.append(function)
        self._words |= words_in(code)
        names, imports = names_in(code)
        for source, imported in imports:
            for name in imported_by(source, imported, scope.get("__package__")):
                self._meet(name)
                self._as_objects.add((name,))
        if is_whole or not module or home not in sys.modules:
            self._waiting += (scope[name] for name in names if name in scope)
            return
        self._meet(home)
        if value_at(place := (home, *function.__qualname__.split("."))) is function:
            self._read_attributes(place, function, module)
        if "globals" in names:
            self._as_objects.add((home,))
        for name in names & self._scopes[home,].keys():
            self._read((home, name))

    def _visit_class(self, kind: type) -> None:
        home = str(kind.__module__)
        owner = home, *kind.__qualname__.split(".")
        is_own = self._module_of(home) is not None
        if not (is_own or home == "__main__"):
            return
        self._waiting += type(kind), *kind.__bases__, *vars(kind).values()
        if is_own and value_at(owner) is kind:
            self._meet(home)
            self._scopes[owner] = vars(kind)
            for name, value in [*vars(kind).items()]:
                # A library may use any public attribute, and Python calls the special methods.
                if not name.startswith("_") or type(value) is FunctionType:
                    self._read((*owner, name))

    def _read(self, place: Place) -> None:
        value = self._scopes[place[:-1]].get(place[-1])
        is_special = place[-1].startswith("__") and place[-1].endswith("__")
        if is_special and type(value) is not FunctionType:
            return
        self._waiting.append(value)
        module = self._module_of(place[0])
        assert module
        if type(value) is value_at(place[:-1]) and issubclass(type(value), Enum):
            return
        if _is_defined_at(place, value):
            self._read_attributes(place, value, module)
        elif is_special and value.__globals__.get("__name__") != "__main__":  # type: ignore[union-attr]
            return  # A library has generated this method.
        elif not (issubclass(type(value), _WITHOUT_STATE) or self._is_as_written(place, value)):
            self._variables[place] = value
            self.values[place] = value
        elif ".".join(place[1:]) in module.constants:
            self.values[place] = value

    def _read_attributes(self, place: Place, definition: Any, module: Module) -> None:
        """Note the variables that belong to a function: its attributes and its defaults."""
        while type(definition) is FunctionType:
            names = [name for name in vars(definition) if not name.startswith("_")]
            if place[-1] in module.with_computed_defaults or place[-1] == "__wrapped__":
                names += (n for n in ("__defaults__", "__kwdefaults__") if getattr(definition, n))
            self._variables |= {(*place, name): getattr(definition, name) for name in names}
            place, definition = (*place, "__wrapped__"), vars(definition).get("__wrapped__")

    def _is_as_written(self, place: Place, value: object) -> bool:
        """Return whether a variable still has the literal or the import that its module gave it."""
        home, name = place[0], ".".join(place[1:])
        module = self._module_of(home)
        assert module
        if name in module.constants:
            text = setting_text(value)
            return text is not None and text == setting_text(module.constants[name])
        source = module.imported.get(name)
        if source is None or value_at(source) is not value:
            return False
        is_data_of_user = len(source) > 1 and self._module_of(source[0]) is not None
        return not is_data_of_user or type(value) is ModuleType or _is_defined_at(source, value)


def _is_globals(value: object) -> bool:
    return type(value) is dict and "__builtins__" in value


def _referents(value: object, held: set[int]) -> Iterable[object]:
    """Return the objects in a value that may lead to code, and add the ids of all to `held`."""
    referents = [] if _is_globals(value) else gc.get_referents(value)
    held.update(id(each) for each in referents if type(each) not in (str, int, float))
    return filter(gc.is_tracked, (type(value), *referents))


def _walk(container: object) -> Contents:
    contents = Contents(container, [], set())
    seen: set[int] = set()
    waiting = [container]
    for value in waiting:  # The list grows meanwhile.
        if id(value) in seen or issubclass(type(value), _WITHOUT_STATE):
            continue
        seen.add(id(value))
        if issubclass(type(value), _CODE):
            contents.code.append(value)
        else:
            waiting += _referents(value, contents.held)
    return contents


def _as_defined(places: Collection[Place]) -> list[Place]:
    """Sort variables by the ends of their modules' imports, and then by their first assignments."""
    modules = {place[0] for place in places}
    loaded = (name for name in [*sys.modules] if name in modules)
    variables = ((name, variable) for name in loaded for variable in [*vars(sys.modules[name])])
    ranks = {variable: rank for rank, variable in enumerate(variables)}
    return sorted(places, key=lambda place: (ranks.get((place[0], place[1]), 0), place))


def value_at(place: Place) -> object:
    """Return the value of a variable without running any code, or NotImplemented."""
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
    """Return whether the value comes from a `def` or `class` statement at this place."""
    if type(value) in _WRAPPERS:
        value = getattr(value, _WRAPPERS[type(value)])
    if type(value) is FunctionType and value.__globals__.get("__name__") == "__main__":
        return False  # The script's wrapper may have taken the name of the original.
    if issubclass(type(value), type | FunctionType | staticmethod | classmethod):
        home, name = value.__module__, getattr(value, "__qualname__", None)
    else:
        home, name = map(attributes_of(value).get, ("__module__", "__qualname__"))
    return (home, name) == (place[0], ".".join(place[1:]))


@functools.lru_cache(maxsize=4096)
def words_in(code: CodeType) -> frozenset[str]:
    """Return the names that the code may look up in another object."""
    words = set(_BY_COMPUTED_NAME.intersection(code.co_names))
    for step in dis.get_instructions(code):
        if step.opname in ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "IMPORT_FROM"):
            words.add(step.argval)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            words |= words_in(constant)
        elif isinstance(constant, str) and len(constant) < 200:
            words.update(constant.replace(":", ".").split("."))
    return frozenset(words)
