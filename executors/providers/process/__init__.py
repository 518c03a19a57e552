"""Runs nodes as processes on this machine.  This is the default provider.  Read `provider.py`
first.

The names are imported when they are first used, because a program that only checks a shape file
does not need them.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:
    from cluster_reconciler.executors.providers.process.provider import (
        ProcessProvider as ProcessProvider,
    )
    from cluster_reconciler.executors.providers.process.spawning import Containment as Containment
else:  # Hidden from type checkers: with a `__getattr__`, they would accept any name.
    __getattr__, __dir__, __all__ = lazy_names(
        __name__,
        {f"{__name__}.provider": ("ProcessProvider",), f"{__name__}.spawning": ("Containment",)},
    )
