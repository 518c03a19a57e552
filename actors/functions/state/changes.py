"""Decides which parts of the user's modules a script has changed, and so must send with a call.

A part counts as changed if it differs from a fresh import on this machine.  So one that the module
computes for each machine, such as `DEVICE`, stays the node's own.  So does one that also differs
between two fresh imports, such as a timestamp, which would give the call a new key at each start.
"""

import time
from collections.abc import Container, Iterable, Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.functions.credentials import is_credential
from cluster_reconciler.actors.functions.generators import is_generator
from cluster_reconciler.actors.functions.modules import Module, has_other_content
from cluster_reconciler.actors.functions.pickling import Pickler, QuickDigests
from cluster_reconciler.actors.functions.state.fingerprints import (
    GENERATOR,
    Field,
    Fingerprint,
    VariableFingerprinter,
    is_within,
    label_of,
)
from cluster_reconciler.actors.functions.state.fresh_import import (
    NoFreshImport,
    fresh_fingerprints,
)
from cluster_reconciler.actors.functions.state.reach import Place
from cluster_reconciler.executors.node.call_state import ATTRIBUTE, ITEM
from cluster_reconciler.executors.text import some

_Fingerprints = Mapping[Field, Fingerprint]

_ADVICE = "if a call needs the value that it has here, pass it as an argument"


class ModuleState(Struct):
    """What a call gets of the state of the script's modules."""

    values: dict[Field, object] = {}
    """The fields to set on the node."""
    aliases: dict[Field, Field] = {}
    """The fields that the script has set to the object of another field."""
    identity: list[tuple[Field, Fingerprint]] = []
    """The fingerprints of those fields, for the call's key."""
    generators: dict[str, object] = {}
    """The random generators that each import seeds alike, by their names."""
    warnings: list[str] = []
    parts: dict[Field, object] = {}
    """All fields of the compared variables, with the values that they have in the script."""
    imported: _Fingerprints = {}
    """The fingerprints after a fresh import, if there was one."""
    varying: set[Field] = set()
    """The fields that differ between two fresh imports."""

    def fields(self) -> set[Field]:
        """Return the fields that are sent."""
        return {*self.values, *self.aliases}

    def without(self, fields: Container[Field]) -> "ModuleState":
        """Return the state that is left if these fields stay as imported."""
        return replace(
            self,
            values={f: value for f, value in self.values.items() if f not in fields},
            aliases={f: other for f, other in self.aliases.items() if f not in fields},
            identity=[pair for pair in self.identity if not is_within(pair[0], fields)],
        )

    def warnings_on_varying(self, shared: Container[Field]) -> Iterator[str]:
        """Name the varying fields.  Those within `shared` are a part of the call's own pickle."""
        named = [f for f in self.parts if f in self.varying and not is_generator(self.parts[f])]
        why = "as each import gives another value"
        if own := [label_of(field) for field in named if not is_within(field, shared)]:
            yield f"calls do not get this script's {some(own)}, {why}; {_ADVICE}"
        if copied := [label_of(field) for field in named if is_within(field, shared)]:
            cause = f"calls get a copy of {some(copied)}, and may run again at each start, {why}"
            yield f"{cause}; to avoid that, set a fixed value"

    def variables(self) -> list[str]:
        """Return the names of the variables that count in the call's key."""
        return sorted({label_of(field[:2]) for field, _ in self.identity})


class ChangeFinder:
    """Compares the variables of one script with fresh imports, which it remembers."""

    def __init__(self) -> None:
        self._fingerprinter = VariableFingerprinter()
        self._imports: dict[object, _Fingerprints | str] = {}
        """The result of each fresh import, or why it has failed."""

    def state_of(
        self,
        variables: Mapping[Place, object],
        needed: Iterable[str],
        modules: Mapping[str, Module],
        quick: QuickDigests,
    ) -> ModuleState:
        """Return the state for a call that reaches these variables and modules.

        `needed` are the modules that a node imports to unpickle the call.
        """
        if not variables:
            return ModuleState()
        parts = [*self._fingerprinter.parts_of(variables, quick)]
        here = {field: fingerprint for field, _, fingerprint in parts}
        values = {field: value for field, value, _ in parts}
        order = tuple(sorted(modules.keys() & needed)), tuple(variables)
        try:
            fresh = self._imported(order, modules, is_second=False)
            second = fresh if fresh == here else self._imported(order, modules, is_second=True)
        except NoFreshImport as why:
            names = some([*map(".".join, variables)])
            cause = f"calls do not get this script's changes to {names}, if any, because {why}"
            return ModuleState(warnings=[f"{cause}; {_ADVICE}"], parts=values)
        return _state(values, here, fresh, second)

    def _imported(
        self,
        order: tuple[tuple[str, ...], tuple[Place, ...]],
        modules: Mapping[str, Module],
        *,
        is_second: bool,
    ) -> _Fingerprints:
        """Return the fingerprints of the variables after a fresh import."""
        if edited := [module.path for module in modules.values() if module.is_newer_than_import]:
            why = "was edited after its import and not reloaded with importlib.reload"
            raise NoFreshImport(f"{some(edited)} {why}")
        question = is_second, order, *sorted(module.digest for module in modules.values())
        if question not in self._imports:
            if edited := [module.path for module in modules.values() if has_other_content(module)]:
                raise NoFreshImport(f"{some(edited)} was edited after its import")
            if is_second and any(m.imports & {"time", "datetime"} for m in modules.values()):
                time.sleep(1 - time.time() % 1)  # A timestamp may count whole seconds.
            try:
                self._imports[question] = fresh_fingerprints(*order, on_other_day=is_second)
            except NoFreshImport as why:
                self._imports[question] = str(why)
        if isinstance(found := self._imports[question], str):
            raise NoFreshImport(found)
        return found


def _state(
    values: dict[Field, object], here: _Fingerprints, fresh: _Fingerprints, second: _Fingerprints
) -> ModuleState:
    """Sort the script's fields by how they compare with two fresh imports."""
    state = ModuleState(parts=values, imported=fresh)
    unpicklable: list[Field] = []
    # Whether a field is sent, if that also decides about its own fields.
    settled: dict[Field, bool] = {}
    for field, fingerprint in here.items():
        kind, _, _, other = fingerprint
        if field[:-1] in settled:
            settled[field] = settled[field[:-1]]
        elif fresh.get(field) != second.get(field):
            settled[field] = False
            state.varying.add(field)
        elif _is_kept(fresh.get(field), fingerprint) and not (other and settled.get(other)):
            state.generators |= {label_of(field): values[field]} if kind == GENERATOR else {}
        elif other:
            settled[field], state.aliases[field] = True, other
        elif _can_be_pickled(values[field]):
            settled[field], state.values[field] = True, values[field]
        else:  # Mostly a connection, which the call opens again.
            settled[field] = False
            unpicklable.append(field)
        if settled.get(field) and not _is_secret(field, values[field]):
            state.identity.append((field, fingerprint))
    state.identity.sort()
    return _held_back(state, unpicklable) if unpicklable else state


def _held_back(state: ModuleState, unpicklable: list[Field]) -> ModuleState:
    """Return the state without what may belong to the unpicklable fields, and warn of it.

    Without its threads, a pool's count of idle ones would make a call wait for ever.  A private
    variable of the same module may be a flag such as `_is_connected`.
    """

    def is_tied(field: Field) -> bool:
        is_private = field[1].startswith(f"{ATTRIBUTE}_")
        length = 1 if is_private else 2
        return any(field[:length] == other[:length] for other in unpicklable)

    held = {field for field in state.fields() if is_tied(field)}
    names = some(sorted({label_of(field[:2]) for field in (*held, *unpicklable)}))
    cause = f"{label_of(unpicklable[0])} cannot be pickled, so calls get {names} as imported"
    state.warnings.append(f"{cause}; if a call needs more, set that inside the function")
    return state.without(held)


def _is_kept(fresh: Fingerprint | None, here: Fingerprint) -> bool:
    """Return whether a node can keep its own object, and at most set or add fields in it."""
    if fresh is None or fresh[:2] != here[:2] or fresh[3] != here[3]:
        return False
    # The order of items is state, and that of attributes is not.
    fresh_items, items = ([s for s in steps if s.startswith(ITEM)] for steps in (fresh[2], here[2]))
    return {*fresh[2]} <= {*here[2]} and fresh_items == items[: len(fresh_items)]


def _can_be_pickled(value: object) -> bool:
    try:
        Pickler().dump(value)
    except Exception:  # noqa: BLE001 - an object may raise anything
        return False
    return True


def _is_secret(field: Field, value: object) -> bool:
    """Return whether a field holds a credential, whose renewal changes no result."""
    return isinstance(value, str) and is_credential(field[-1], value)
