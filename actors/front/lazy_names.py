"""Lets a package offer names that are imported at their first use (PEP 562)."""

import sys
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module


def lazy_names(
    package: str, homes: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], object], Callable[[], list[str]], list[str]]:
    """Make `package` import its public names on first use.  Return the `__getattr__`, `__dir__` and
    `__all__` that it must define for that.

    `homes` is {module: names to import from it}.

    Hide this call from type checkers, which accept any name from a module with `__getattr__`.  Put
    it in the `else` branch of `if TYPE_CHECKING`, and write `from module import Name as Name` in
    the `if` branch.
    """
    where = {name: home for home, names in homes.items() for name in names}

    def import_attribute(name: str) -> object:
        module = sys.modules[package]
        if name not in where:
            message = f"module {package!r} has no attribute {name!r}"
            raise AttributeError(message, name=name, obj=module)
        value: object = getattr(import_module(where[name]), name)
        setattr(module, name, value)
        return value

    def list_attributes() -> list[str]:
        """List the package's names, including those not imported yet.  This is its `__dir__`."""
        return sorted({*vars(sys.modules[package]), *where})

    return import_attribute, list_attributes, sorted(where)
