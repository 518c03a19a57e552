"""The tasks that have places on a provider's machines.  See `LendsMachines`.

A source knows only machines.  A task's calls reach it under the identity of the machine, whose node
meanwhile works in the task's directory.  `node/places.py` is the other end.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.messages import AttemptIdentity, LeaseFacts, ProviderKind
from cluster_reconciler.messages.pools import Place


class Places:
    """For any thread, but one at a time for each task."""

    def __init__(self, kind: ProviderKind) -> None:
        self._kind = kind
        self._places: dict[AttemptIdentity, Place] = {}
        self.tasks: dict[AttemptIdentity, AttemptIdentity] = {}
        """By machine."""

    def __contains__(self, identity: AttemptIdentity) -> bool:
        return identity in self._places

    def add(self, task: AttemptIdentity, place: Place) -> None:
        """Until `remove`."""
        self._places[task] = place
        self.tasks[self.machine(task)] = task

    def remove(self, task: AttemptIdentity) -> None:
        """Its turn is over."""
        self.tasks.pop(self.machine(task), None)
        del self._places[task]

    def machine(self, identity: AttemptIdentity) -> AttemptIdentity:
        """That of a task.  Any other attempt has a machine of its own."""
        place = self._places.get(identity)
        return (
            identity if place is None else replace(identity, node=place.node, attempt=place.attempt)
        )

    def of(self, identity: AttemptIdentity, lease_id: str) -> tuple[AttemptIdentity, str]:
        """The same, with the id of the machine's lease."""
        place = self._places.get(identity)
        return self.machine(identity), lease_id if place is None else place.lease_id

    def was_used(self, machine: AttemptIdentity) -> bool:
        """Whether its task has come after others."""
        place = self._places.get(self.tasks.get(machine, machine))
        return place is not None and place.is_later

    def lease_of(self, task: AttemptIdentity) -> LeaseFacts:
        """Raises KeyError."""
        return self._places[task].lease_of(self._kind, task.attempt)

    def on(self, machines: Iterable[ListedLease]) -> Iterator[ListedLease]:
        """The leases of the tasks on these machines."""
        places, tasks = self._places.copy(), self.tasks.copy()
        for one in machines:
            task = tasks.get(one.identity, one.identity)
            if (place := places.get(task)) and place.lease_id == one.lease.lease_id:
                lease = place.lease_of(self._kind, task.attempt)
                yield ListedLease(task, lease, one.state, one.detail)
