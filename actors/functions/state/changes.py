"""Decides which variables of the user's modules travel with a call, and which count in its key.

A variable travels if it differs from a fresh import on this machine.  So one that the module
computes for each machine, such as `DEVICE`, stays the node's own.  So does one that also differs
between two fresh imports, such as a timestamp, which would give the call a new key at each start.
"""

import os
import time
from collections.abc import Callable, Collection, Iterable, Mapping

from msgspec import Struct

from cluster_reconciler.actors.functions.errors import NotPicklable
from cluster_reconciler.actors.functions.module_settings import CREDENTIAL
from cluster_reconciler.actors.functions.modules import Module, has_other_content
from cluster_reconciler.actors.functions.pickling import Pickler, pickled_digest
from cluster_reconciler.actors.functions.state.fingerprints import (
    GENERATOR,
    UNPICKLABLE,
    Field,
    Fingerprints,
    differing,
    fingerprints_of,
)
from cluster_reconciler.actors.functions.state.fresh_import import (
    NoFreshImport,
    fresh_fingerprints,
)
from cluster_reconciler.actors.functions.state.reach import Place
from cluster_reconciler.executors.text import some

_ADVICE = "if a call needs the value that it has here, pass it as an argument"


class State(Struct):
    """What a call gets of the state of the script's modules."""

    values: dict[Place, object] = {}
    """The variables to set on the node."""
    changes: list[tuple[Place, Field, str]] = []
    """The fingerprints of the fields that the script has changed, for the call's key."""
    random: set[Place] = set()
    """The variables with a generator that each import seeds anew."""
    warnings: list[str] = []


class Changes:
    """Compares the variables of one script with fresh imports, which it remembers."""

    def __init__(self) -> None:
        self._here: dict[Place, tuple[bytes, Fingerprints]] = {}
        self._fresh: dict[object, dict[Place, Fingerprints]] = {}
        self._faults: dict[object, str] = {}

    def state_of(
        self, variables: Mapping[Place, object], first: Iterable[str], modules: Mapping[str, Module]
    ) -> State:
        """Return the state that a call needs.  Raises NotPicklable.

        The call reaches `variables` and `modules`, and unpickling it imports the modules `first`.
        """
        here = {place: self._fingerprints(place, value) for place, value in variables.items()}
        first = sorted(modules.keys() & first)
        try:
            fresh = self._imported(first, here, modules, is_second=False)
            changed = {place: differing(here[place], fresh[place]) for place in here}
            changed = {place: fields for place, fields in changed.items() if fields}
            second = self._imported(first, changed, modules, is_second=True)
        except NoFreshImport as why:
            cause = f"calls do not get this script's changes to {_names(here)}, if any, as {why}"
            return State(warnings=[f"{cause}; {_ADVICE}"])
        state = State()
        for place, fields in changed.items():
            varying = differing(fresh[place], second[place])
            _add(state, place, variables[place], here[place], fields - varying, varying)
        _add_shared_objects(state, variables)
        return state

    def _fingerprints(self, place: Place, value: object) -> Fingerprints:
        """Return a variable's fingerprints, which are slow to compute, anew only if it differs."""
        try:
            digest = pickled_digest(value)
        except Exception:  # noqa: BLE001 - its other fields can still be compared
            return fingerprints_of(value)
        if place not in self._here or self._here[place][0] != digest:
            self._here[place] = digest, fingerprints_of(value)
        return self._here[place][1]

    def _imported(
        self,
        first: list[str],
        places: Collection[Place],
        modules: Mapping[str, Module],
        *,
        is_second: bool,
    ) -> dict[Place, Fingerprints]:
        """Return the fingerprints of these variables after a fresh import."""
        if places and (edited := [m.path for m in modules.values() if m.is_newer_than_import]):
            raise NoFreshImport(f"{some(edited)} was edited after its import; reload it")
        version = is_second, *first, *sorted(module.digest for module in modules.values())
        known = self._fresh.setdefault(version, {})
        if not (missing := [place for place in places if place not in known]):
            return known
        if version in self._faults:
            raise NoFreshImport(self._faults[version])
        if edited := [module.path for module in modules.values() if has_other_content(module)]:
            raise NoFreshImport(f"{some(edited)} was edited after its import")
        if is_second and any(module.imports & {"time", "datetime"} for module in modules.values()):
            time.sleep(1 - time.time() % 1)  # A timestamp may count whole seconds.
        folders = {os.getcwd(), *(m.origin.removesuffix(m.path) for m in modules.values())}
        try:
            known |= fresh_fingerprints(first, missing, [*folders], on_other_day=is_second)
        except NoFreshImport as why:
            self._faults[version] = str(why)
            raise
        return known


def _add(
    state: State,
    place: Place,
    value: object,
    here: Fingerprints,
    changed: set[Field],
    varying: set[Field],
) -> None:
    """Add a variable that differs from a fresh import to the state, or a warning about it."""

    def are(word: str) -> Callable[[Field], bool]:
        return lambda field: here.get(field, "").startswith(word)

    def names(fields: Iterable[Field]) -> str:
        return _names((*place, *field) for field in fields)

    random = {*filter(are(GENERATOR), varying)}
    if not changed:
        state.random.update([place] if random else [])
        if unknown := varying - random:
            cause = f"each import gives {names(unknown)} another value, so each call has its own"
            state.warnings.append(f"{cause}; {_ADVICE}")
        return
    if lost := {*filter(are(UNPICKLABLE), changed)}:  # Mostly a connection, which the call reopens.
        cause = f"{names(lost)} cannot be pickled, so a call gets {_names([place])} as imported"
        state.warnings.append(f"{cause}; if it needs more, set that in the function")
        return
    try:
        Pickler().dump(value)
    except Exception as error:
        cause = f"this script has changed {names(changed)}, but {_names([place])} cannot be pickled"
        raise NotPicklable(f"{cause}: {error}; make the change inside the function") from error
    state.values[place] = value
    # A renewed credential changes no result.
    counted = (field for field in changed if not CREDENTIAL.search((*place, *field)[-1]))
    state.changes += ((place, field, here.get(field, "")) for field in sorted(counted))


def _add_shared_objects(state: State, variables: Mapping[Place, object]) -> None:
    """Also send the variables whose objects are in the state, so that `mode is FAST` holds."""
    if not state.values:
        return
    pickler = Pickler()
    pickler.dump(state.values)
    sent = pickler.memo.copy()
    for place, value in variables.items():
        if id(value) in sent and not isinstance(value, str | bytes | tuple | type):
            state.values[place] = value


def _names(places: Iterable[Place]) -> str:
    return some(sorted(map(".".join, places)))
