"""Holds what the providers have seen of each task."""

from datetime import datetime

from msgspec import Struct

from cluster_reconciler import messages as msg
from cluster_reconciler.executors.providers.memory_world import MemoryLife
from tests.proofs.simulation.lists.provider import FreeProvider
from tests.proofs.simulation.lists.schedule import Role


class Stay(Struct, eq=False):
    """One attempt at one provider, from the first request until it is destroyed or replaced."""

    identity: msg.AttemptIdentity
    provider: FreeProvider
    group: msg.RunNodeGroupSpec
    """The group as it was when the attempt began."""
    asked_at: datetime
    machine_at: datetime | None = None
    """When the provider answered with a machine, or accepted the order for a rented one."""
    ended_at: datetime | None = None
    was_refused: bool = False
    """Whether the provider has said that it is full, or one of its calls has failed."""
    was_cut_off: bool = False
    """Whether a stop or a fetch has failed, because the provider was off."""
    command: MemoryLife | None = None
    """The command or setup that runs now."""
    has_begun: bool = False
    has_succeeded: bool = False
    failures: int = 0
    omits_outputs: bool = False
    """Whether its command has exited with 0 without making the required outputs."""
    failed_at: datetime | None = None
    has_mishap: bool = False
    is_visit: bool = False
    """Whether its task has left a scheduler's queue for it."""
    is_cancelled: bool = False
    """Whether the provider was asked to destroy it, even if that call has failed."""
    checkpoint: int = 0
    """How many saves have gone into the checkpoint on its machine."""

    @property
    def has_lease(self):
        return bool(self.provider.world.leases_of(self.identity))

    @property
    def has_failed(self):
        return self.failed_at is not None

    @property
    def is_queued(self):
        """Return whether it has a place in a scheduler's queue, and no machine so far."""
        return self.provider.site.role is Role.QUEUE and self.has_lease and not self.machine_at

    @property
    def is_paid(self):
        return self.provider.site.role is Role.PAID

    def __str__(self):
        return f"{self.identity.node} (attempt {self.identity.attempt} on {self.provider.kind})"


class Task(Struct):
    stays: list[Stay] = []
    has_succeeded: bool = False
    mishaps: int = 0
    """How often it was preempted, or could not be started on its machine."""
    result: str | None = None
    """What the reconciler has concluded.  This outlasts the end of the run."""
    code: str = ""
    checkpoint: int = 0
    """The newest checkpoint that the reconciler has surely received."""
    outputs: str = ""
    """The folder that has the outputs of its success."""

    @property
    def failures(self):
        """Count how often its command or setup has exited with an error."""
        return sum(stay.failures for stay in self.stays)

    @property
    def omissions(self):
        return sum(stay.omits_outputs for stay in self.stays)

    @property
    def may_fail_over(self):
        """Return whether it may have used up its tries, which not every mishap does."""
        if not self.stays:
            return False
        tries = self.stays[0].group.boot.lifecycle.tries
        return self.failures + self.mishaps >= tries or self.omissions > 0


def tasks_of(group):
    return [f"{group.group_id}-{index}" for index in range(group.count)]
