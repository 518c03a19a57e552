"""The running cluster, with its store.  It knows nothing of run folders, starts or the service.

Read `cluster.py` first, and then `assembly.py`, which connects the driver to the other parts.
`Cluster` is offered here only because version 0.1.0 had it at this path.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:
    from cluster_reconciler.actors.embedding.cluster import Cluster as Cluster
else:  # Hidden from type checkers: with a `__getattr__`, they would accept any name.
    __getattr__, __dir__, __all__ = lazy_names(
        __name__, {"cluster_reconciler.actors.embedding.cluster": ("Cluster",)}
    )
