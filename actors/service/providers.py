"""Tells where the machines of a run's providers are, so that a later process finds them."""

import os
from collections.abc import Iterable

from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.kinds import built_in


def places_of(loaded: LoadedShape) -> tuple[str, ...]:
    """See `Record.places`."""
    return tuple(sorted(entry.place(name) for name, entry in loaded.providers.items()))


def engine_variables() -> dict[str, str]:
    """See `Record.environment`."""
    return {name: os.environ[name] for name in _variables() if name in os.environ}


def use_engine(variables: dict[str, str], names: Iterable[str] | None = None) -> None:
    """Another terminal may name another engine, where none of the run's machines is.

    `names`: the variables to set or remove.  Default: those of all kinds.
    """
    for name in _variables() if names is None else names:
        if name in variables:
            os.environ[name] = variables[name]
        else:
            os.environ.pop(name, None)


def _variables() -> list[str]:
    return [name for kind in built_in().values() for name in kind.variables]
