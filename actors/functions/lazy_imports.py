"""Carries out the pending `lazy import`s that a call uses.

A pending import cannot be pickled, and hides the module whose state the call may read.
"""

import sys
from collections.abc import Collection
from types import FunctionType, LazyImportType, ModuleType
from typing import Any

from cluster_reconciler.actors.functions.keys import globals_and_imports, looked_up_names


def resolve_lazy_import(scope: dict[str, Any], name: str) -> None:
    """Import the global `name` if it is pending.  Raises whatever the import raises."""
    if issubclass(type(scope.get(name)), LazyImportType):
        scope[name] = scope[name].resolve()


def resolve_lazy_imports_of(function: FunctionType) -> None:
    """Import the pending modules and submodules that the function names."""
    scope, (names, _) = function.__globals__, globals_and_imports(function.__code__)
    for name in sorted(names):
        resolve_lazy_import(scope, name)
        if type(scope.get(name)) is ModuleType:
            _import_pending_submodules(scope[name], looked_up_names(function.__code__))


def _import_pending_submodules(package: ModuleType, names: Collection[str]) -> None:
    """Finish each `lazy import a.b`, which imports `a.b` only when that attribute is read."""
    inside = f"{package.__name__}."
    pending = (path for path in [*sys.lazy_modules] if path.startswith(inside))
    for name in sorted({path.removeprefix(inside).partition(".")[0] for path in pending}):
        module = getattr(package, name, None) if name in names else None
        if type(module) is ModuleType and module.__name__ == inside + name:
            _import_pending_submodules(module, names)
