"""Carries out the decider's plans: creates and destroys machines, and starts and stops nodes.

`Executors` takes the driver's effects.  `Provider` is the contract for making machines, and
`MemoryProvider` is a scripted provider for tests.  Read `provider.py` first.

A name is imported when it is first used, so that a program that only checks a shape file does not
wait for the import of actors and threads.
"""

from typing import TYPE_CHECKING

from cluster_reconciler.lazy_names import lazy_names

if TYPE_CHECKING:
    from cluster_reconciler.executors.operations.executor import Executors as Executors
    from cluster_reconciler.executors.operations.ledger import RunningOperation as RunningOperation
    from cluster_reconciler.executors.operations.ledger import (
        SubmissionRefused as SubmissionRefused,
    )
    from cluster_reconciler.executors.provider import ActorHandle as ActorHandle
    from cluster_reconciler.executors.provider import Behaviour as Behaviour
    from cluster_reconciler.executors.provider import BootstrapContext as BootstrapContext
    from cluster_reconciler.executors.provider import LeaseState as LeaseState
    from cluster_reconciler.executors.provider import ListedLease as ListedLease
    from cluster_reconciler.executors.provider import Provider as Provider
    from cluster_reconciler.executors.provider import ProviderError as ProviderError
    from cluster_reconciler.executors.provider import Spawner as Spawner
    from cluster_reconciler.executors.provider import Stream as Stream
    from cluster_reconciler.executors.provider import SwarmTicket as SwarmTicket
    from cluster_reconciler.executors.providers.memory import MemoryProvider as MemoryProvider
    from cluster_reconciler.executors.redaction.secret_references import (
        is_reference as is_reference,
    )
    from cluster_reconciler.executors.redaction.secret_references import (
        looks_like_secret as looks_like_secret,
    )
else:
    # Hide `__getattr__` from type checkers, or they would accept any name imported from here.
    __getattr__, __dir__, __all__ = lazy_names(
        __name__,
        {
            f"{__name__}.operations.executor": ("Executors",),
            f"{__name__}.operations.ledger": ("RunningOperation", "SubmissionRefused"),
            f"{__name__}.provider": (
                "ActorHandle",
                "Behaviour",
                "BootstrapContext",
                "LeaseState",
                "ListedLease",
                "Provider",
                "ProviderError",
                "Spawner",
                "Stream",
                "SwarmTicket",
            ),
            f"{__name__}.providers.memory": ("MemoryProvider",),
            f"{__name__}.redaction.secret_references": ("is_reference", "looks_like_secret"),
        },
    )
