"""Keeps an object whole that is both a part of a call and a variable of the user's modules.

After `from config import cfg`, a function of the script is pickled with a copy of `cfg`, while the
node's import makes another.  So the node binds the modules' variables to the copy.
"""

from collections.abc import Collection, Container, Mapping

from msgspec import Struct

from cluster_reconciler.actors.functions.generators import is_generator
from cluster_reconciler.actors.functions.pickling import Pickler
from cluster_reconciler.actors.functions.state.changes import ModuleState
from cluster_reconciler.actors.functions.state.fingerprints import Field, is_mutable, is_within
from cluster_reconciler.actors.functions.state.mentions import COMPUTED, Use
from cluster_reconciler.actors.functions.state.usage import Usage


class SharedObjects(Struct, frozen=True):
    """The objects that a call's pickle has in common with the user's modules."""

    values: dict[Field, object] = {}
    nodes_own: list[Field] = []
    """The fields in them that keep the value of the node's import, such as `cfg.device`."""
    may_change: bool = False
    """Whether the call may write one.  Releases that made two objects may then have been wrong."""


def shared_objects(
    parts: Mapping[Field, object],
    state: ModuleState,
    usage: Usage,
    pickler: Pickler,
    collectors: Container[int],
) -> SharedObjects:
    """Find the shared objects among these parts of variables.

    `pickler` has pickled the call and its state.  `collectors` are the ids of the containers that
    the call never reads.
    """
    imported = {
        field: value
        for field, value in parts.items()
        if is_mutable(value) and not (is_generator(value) or id(value) in collectors)
        if not is_within(state.aliases.get(field, field), state.values)
    }
    pickled = pickler.memo.copy() if imported else {}
    shared = {field: value for field, value in imported.items() if id(value) in pickled}
    if not shared:
        return SharedObjects()
    holders = {id(parts[f[:end]]) for f in shared for end in range(len(f) + 1) if f[:end] in parts}
    accesses = [access for access in usage.accesses if id(access.value) in holders]
    of_script = [
        a for a in accesses if id(a.function) in pickler.whole and a.place[1:] == a.mention.path[:1]
    ]

    # A field that only the modules' code names is treated like a variable of theirs.
    names = {step for access in accesses for step in access.steps}
    names -= {step for access in of_script for step in access.steps}
    inner = [field for field in parts if is_within(field[:-1], shared)]
    scripts_own = state.fields() | state.varying
    nodes_own = [
        field
        for field in inner
        if field[-1][1:] in names and field in state.imported and field not in shared
        if not is_within(field, scripts_own)
    ]

    is_written = any(access.mention.use is not Use.READ for access in accesses)
    is_written = is_written or _may_be_written_elsewhere(usage, inner)
    outermost = {f: value for f, value in shared.items() if not is_within(f[:-1], shared)}
    return SharedObjects(outermost, nodes_own, may_change=is_written)


def _may_be_written_elsewhere(usage: Usage, fields: Collection[Field]) -> bool:
    """Return whether a function writes a field with one of these names into an argument."""
    names = {COMPUTED, "update", *(field[-1][1:] for field in fields)}
    for access in usage.through_local_names():
        code = access.function.__code__
        root = access.mention.path[0]
        is_argument = root in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        if is_argument and root != "self" and access.steps[-1] in names:
            return True
    return False
