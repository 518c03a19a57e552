"""Runs nodes as containers of a Docker or Podman engine.  Read `provider.py` first.

The provider is imported when it is first used, because checking a shape file does not need it.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:
    from cluster_reconciler.executors.providers.docker.provider import (
        DockerProvider as DockerProvider,
    )
else:  # Hide `__getattr__` from type checkers, or they would accept any name from this module.
    __getattr__, __dir__, __all__ = lazy_names(
        __name__, {f"{__name__}.provider": ("DockerProvider",)}
    )
