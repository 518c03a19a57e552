"""The executor's actor, which runs the provider calls of one attempt.

`executors/operations/executor.py` decides when to start one, and supplies its message handler.  The
class is here because the package `executors` does not depend on the actor system.
"""

from cluster_reconciler.actors.system.actor import ActorSystem, ContainedActor
from cluster_reconciler.actors.system.mailbox import MessageIds, ProviderCallInfo
from cluster_reconciler.executors.provider import Behaviour


class ExecutorActor(ContainedActor):
    """Receives the `PlannedEffect` messages of one attempt, and passes each to `behaviour`."""

    def __init__(self, system: ActorSystem, name: str, behaviour: Behaviour) -> None:
        self._behaviour = behaviour
        super().__init__(system, name)

    def on_receive(self, message: object) -> None:
        """Run the provider call.  The behaviour sends its result to the driver."""
        self._behaviour.handle(message)

    def context_of(self, _about: MessageIds, /) -> ProviderCallInfo:
        """Return the name of the provider that this actor calls, if any, for the mailbox log."""
        return ProviderCallInfo(getattr(self._behaviour, "provider_name", None))
