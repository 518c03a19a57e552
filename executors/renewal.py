"""The optional part of a provider that brings a service's inputs up to date on its machine."""

from collections.abc import Sequence
from typing import Protocol, runtime_checkable

from cluster_reconciler.messages import AttemptIdentity, BootSpec, LifeSpec

CHECK_TIMEOUT_S = 30.0


@runtime_checkable
class RenewsInputs(Protocol):
    """Optional: a provider that implements `LifeSpec.renewed`.  Any thread may call it."""

    def input_conflicts(
        self, identity: AttemptIdentity, boot: BootSpec, life: LifeSpec, /
    ) -> Sequence[str]:
        """Return the files that the node has changed, and that a start with `life` would replace
        or remove.  The paths are relative to the working folder.

        Change nothing, since the node may be running.  Raise ProviderError if the machine cannot be
        asked.
        """
