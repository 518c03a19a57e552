"""Carries out the decider's plans: creates and destroys machines, and starts and stops nodes.

`Executors` takes the driver's effects.  `Provider` is the contract for making machines, and
`MemoryProvider` is a scripted provider for tests.  Read `provider.py` first.

A name is imported when it is first used, so that a program that only checks a shape file does not
wait for the import of actors and threads.
"""

lazy from cluster_reconciler.executors.operations.executor import Executors
lazy from cluster_reconciler.executors.operations.ledger import RunningOperation, SubmissionRefused
lazy from cluster_reconciler.executors.provider import (
    ActorHandle,
    Behaviour,
    BootstrapContext,
    LeaseState,
    ListedLease,
    Provider,
    ProviderError,
    Spawner,
    Stream,
    SwarmTicket,
)
lazy from cluster_reconciler.executors.providers.memory import MemoryProvider
lazy from cluster_reconciler.executors.redaction.secret_references import (
    is_reference,
    looks_like_secret,
)
lazy from cluster_reconciler.executors.sources.code import inputs_tree

__all__ = [
    "ActorHandle",
    "Behaviour",
    "BootstrapContext",
    "Executors",
    "LeaseState",
    "ListedLease",
    "MemoryProvider",
    "Provider",
    "ProviderError",
    "RunningOperation",
    "Spawner",
    "Stream",
    "SubmissionRefused",
    "SwarmTicket",
    "inputs_tree",
    "is_reference",
    "looks_like_secret",
]
