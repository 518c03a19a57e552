"""Tracks which task is using which machine of a pool.  See `LendsMachines`.

A source knows only machines.  A task's calls reach it under the identity of the machine, whose node
meanwhile works in the task's directory.  `node/task_directories.py` is the other end.

Each assignment is also recorded in a file beside the run's lock, for a takeover without the state
file.  The machine itself may be stopped or unreachable at that time.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster_reconciler.executors.node.keeper.logs import try_write_atomically
from cluster_reconciler.executors.provider import ListedLease
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.messages import AttemptIdentity, LeaseFacts, ProviderKind
from cluster_reconciler.messages.ids import POOL
from cluster_reconciler.messages.pools import Place, Turn


class TaskMachineAssignments:
    """Tracks which task is on which machine, in groups whose tasks take turns on reusable machines.

    Methods may be called from any thread, but calls for the same task must not overlap.
    """

    def __init__(self, kind: ProviderKind, ownership: Ownership) -> None:
        self._kind, self._ownership = kind, ownership
        self._assignments: dict[AttemptIdentity, Place] = {}
        self.tasks: dict[AttemptIdentity, AttemptIdentity] = {}
        """Maps each busy machine of a pool (`reuse`) to the task that is using it."""

    def __contains__(self, identity: AttemptIdentity) -> bool:
        return identity in self._assignments

    def assign_task(self, task: AttemptIdentity, assignment: Place) -> None:
        """Record that the task now occupies the reusable machine that `assignment` names."""
        self._assignments[task] = assignment
        self.tasks[self.machine_identity_of(task)] = task

    def unassign_task(self, task: AttemptIdentity) -> None:
        """Forget which machine the task was using, and delete the file that records that
        assignment.
        """
        machine = self.machine_identity_of(task)
        self.delete_saved_assignment(machine)
        self.tasks.pop(machine, None)
        del self._assignments[task]

    def save_assignment(self, turn: Turn) -> None:
        """Write a local file that says which task has been assigned to a reusable machine.  The
        caller must do this before it creates the task's directory.

        A full disk is not an error here, because the run's state file has the same information.
        """
        machine = replace(turn.task, node=turn.place.node, attempt=turn.place.attempt)
        try_write_atomically(str(self._assignment_file(machine)), msgspec.json.encode(turn))

    def delete_saved_assignment(self, machine: AttemptIdentity) -> None:
        """Delete the file that records which task is assigned to this machine.

        The deletion is synced to disk, because a file that came back after a power cut would
        contradict the run's state file.
        """
        with suppress(OSError):
            file = self._assignment_file(machine)
            file.unlink()
            folder = os.open(file.parent, os.O_RDONLY)
            try:
                os.fsync(folder)
            finally:
                os.close(folder)

    def load_assignment(self, machine: AttemptIdentity, lease_id: str) -> Turn | None:
        """Read which task is assigned to this machine.  Return None if there is no such record."""
        if POOL in machine.node:
            with suppress(OSError, msgspec.DecodeError):
                turn = msgspec.json.decode(self._assignment_file(machine).read_bytes(), type=Turn)
                return turn if turn.place.lease_id == lease_id else None
        return None

    def _assignment_file(self, machine: AttemptIdentity) -> Path:
        """Return the path of the local file that says which task this pool machine is running."""
        return self._ownership.file_of_run(machine.run_id, f"turn-{self._ownership.name(machine)}")

    def machine_identity_of(self, identity: AttemptIdentity) -> AttemptIdentity:
        """Return the identity under which a node's machine was created.

        Tasks can take turns on a reusable machine, which has an identity of its own.  For a node
        that has no such machine, return `identity` unchanged.
        """
        assignment = self._assignments.get(identity)
        return (
            identity
            if assignment is None
            else replace(identity, node=assignment.node, attempt=assignment.attempt)
        )

    def resolve_pool_machine(
        self, identity: AttemptIdentity, lease_id: str
    ) -> tuple[AttemptIdentity, str]:
        """Find the reusable machine on which a task runs, and return the machine's `(identity,
        lease_id)`.

        For a node with a machine of its own, return the arguments unchanged.
        """
        assignment = self._assignments.get(identity)
        return self.machine_identity_of(
            identity
        ), lease_id if assignment is None else assignment.lease_id

    def had_earlier_tasks(self, machine: AttemptIdentity) -> bool:
        """Return whether other tasks have run on this machine before its current task."""
        assignment = self._assignments.get(self.tasks.get(machine, machine))
        return assignment is not None and assignment.is_later

    def lease_of(self, task: AttemptIdentity) -> LeaseFacts:
        """Return the details of the task's machine, with the task's attempt number appended to the
        machine id.  Raises KeyError if the task has no machine.
        """
        return self._assignments[task].as_task_lease(self._kind, task.attempt)

    def with_task_leases(self, machines: Iterable[ListedLease]) -> Iterator[ListedLease]:
        """Yield each of `machines`.  Yield a pool machine again under its current task's name.

        Task assignments are read from disk and added to the machines' descriptions, so that a
        restarted reconciler can find the tasks.
        """
        assignments = self._assignments.copy()
        tasks = self.tasks.copy()
        for machine in machines:
            turn = self.load_assignment(machine.identity, machine.lease.lease_id)
            yield replace(machine, turn=turn) if turn else machine
            task = tasks.get(machine.identity, machine.identity)
            assignment = assignments.get(task)
            if assignment and assignment.lease_id == machine.lease.lease_id:
                lease = assignment.as_task_lease(self._kind, task.attempt)
                yield ListedLease(task, lease, machine.state, machine.detail)
