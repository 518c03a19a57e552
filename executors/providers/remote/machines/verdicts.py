"""Weighs what a job has recorded on the shared disk against what its scheduler has recorded.

The disk says more, but may lag or lose files.  So it supplies the details, and where the two
disagree about success, the scheduler is right.
"""

from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.node.keeper.command import KILLED, LOST_A_PROCESS
from cluster_reconciler.executors.node.machine import describe_exit_code
from cluster_reconciler.executors.node.protocol import CommandEndReport
from cluster_reconciler.executors.outages import JobStates
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.first_process import parse_termination_message
from cluster_reconciler.executors.providers.common.reporter import parse_life_end
from cluster_reconciler.executors.providers.remote.clock import wait_for_future
from cluster_reconciler.executors.providers.remote.machines.listing import MachineLister
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord, LeaseRecords
from cluster_reconciler.executors.providers.remote.machines.shared_disk import SharedDisk
from cluster_reconciler.executors.providers.remote.pacing import run_in_background
from cluster_reconciler.messages import AttemptIdentity, EndCause, LeaseFacts, LifeEnd
from cluster_reconciler.messages.lives import ANY_LIFE

STATUS_TIMEOUT_S = 15.0
"""The seconds for which `status` waits for the scheduler, and then again for the shared disk."""


def fail_if_out_of_memory(recorded: CommandEndReport, listed: Machine | None) -> LifeEnd:
    """Return a command's saved result, made a failure if its machine ran out of memory.

    `listed` is the scheduler's description of the machine.  A success stands if the memory ran out
    before the command began.
    """
    end = parse_life_end(recorded)
    if end.is_success and listed and listed.lacked_memory and not recorded.get("follows_kill"):
        return replace(end, reason=LOST_A_PROCESS, exit_code=KILLED)
    return end


def success_from_exit_code(listed: Machine | None, life: int) -> LifeEnd | None:
    """Return a successful result if the Slurm job or pod exited with code 0, or else None.

    Use this only for a machine that starts its command without a reconciler.  Only such a machine
    exits with its command's exit code.
    """
    if listed is None or listed.exit_code != 0:
        return None
    return LifeEnd(life, EndCause.EXIT, describe_exit_code(0), 0, is_last=True)


class SchedulerResultReader:
    """Asks Slurm or Kubernetes how jobs ended while no reconciler was watching.  Thread-safe."""

    def __init__(
        self, records: LeaseRecords[Any], listing: MachineLister, disk: SharedDisk | None
    ) -> None:
        self._records, self._listing, self._disk = records, listing, disk
        self.accounted: Callable[[Collection[str]], Mapping[str, Machine]] = lambda _ids: {}
        """A callback that finds ended machines in the scheduler's accounts, by their ids."""
        self._recalled: dict[str, Machine | None] = {}

    def update_from_accounting(self, record: LeaseRecord, machine: str) -> None:
        """If the scheduler no longer lists the machine, look up how it ended, as with `sacct`."""
        run_id, last = record.identity.run_id, record.listed
        listed = self._listing.cached_listing(run_id)
        if listed is None or record.is_connected or (last and last.is_over):
            return
        if not record.should_be_listed(listed.began) or listed.find(record.identity, machine):
            return
        if machine not in self._recalled:
            # Look up all unlisted machines in one query, since many may have ended overnight.
            unlisted = {machine} | {
                other.machine
                for other in self._records.of_run(run_id)
                if other.machine and other.machine not in self._recalled
                if other.should_be_listed(listed.began)
                and not listed.find(other.identity, other.machine)
            }
            # Ignore a failed query.  Nothing is cached then, so the next call tries again.
            with suppress(ProviderError):
                self._recalled.update({**dict.fromkeys(unlisted), **self.accounted(unlisted)})
        if entry := self._recalled.get(machine):
            record.listed = replace(entry, tags=last.tags) if last else entry

    def read_job_states(self, leases: Mapping[AttemptIdentity, LeaseFacts]) -> JobStates:
        """Return the present state of these jobs of one run.  No machine is contacted."""
        ids = {identity: lease.lease_id for identity, lease in leases.items()}
        entries: Mapping[AttemptIdentity, Machine | None] = {}
        recorded: Mapping[AttemptIdentity, CommandEndReport] = {}
        faults = []
        # Query the scheduler first, and read the results on the shared disk afterwards.  A job that
        # is listed as ended has then certainly written its result.
        try:
            entries = _result_or_timeout(
                run_in_background("listing", partial(self._look_up_machines, ids))
            )
        except ProviderError as error:
            faults.append(f"the scheduler cannot be asked, so states may be out of date: {error}")
        try:
            if (disk := self._disk) is not None:
                links = self._records.runner.links
                recorded = _result_or_timeout(
                    run_in_background("ends", lambda: links.run(disk.read_command_ends(ids)))
                )
        except ProviderError as error:
            faults.append(f"the results on the shared disk cannot be read: {error}")
            entries = {identity: entry for identity, entry in entries.items() if entry}
        ends = {
            identity: fail_if_out_of_memory(end, entries.get(identity))
            for identity, end in recorded.items()
        }
        for identity in entries.keys() - ends.keys():
            if end := self._command_end_from_scheduler(leases[identity], entries[identity]):
                ends[identity] = end
        alive = {identity: entry for identity, entry in entries.items() if entry and entry.alive}
        waits = {identity: entry.waiting for identity, entry in alive.items()}
        return JobStates(ends, waits, tuple(faults))

    def _look_up_machines(
        self, ids: Mapping[AttemptIdentity, str]
    ) -> dict[AttemptIdentity, Machine | None]:
        """Return the scheduler's description of each machine, or None for one that it lacks."""
        listed = self._listing.list_directly(next(iter(ids)).run_id)
        known = {**listed.ended, **{entry.id: entry for entry in listed.unended_machines()}}
        with suppress(ProviderError):
            known.update(self.accounted({*ids.values()} - known.keys()))
        return {identity: known.get(machine) for identity, machine in ids.items()}

    def _command_end_from_scheduler(
        self, lease: LeaseFacts, entry: Machine | None
    ) -> LifeEnd | None:
        """Infer from the state of its machine how a command ended, or return None if unknown."""
        if entry is None:
            name = self._records.name_of(lease.lease_id)
            return LifeEnd(ANY_LIFE, EndCause.LOST, f"{name} is gone, and has left no result")
        # With a shared disk, wait until the machine has completely ended, because its command may
        # still write its result there.
        if entry.alive or entry.is_offline or (self._disk and not entry.is_over):
            return None
        if last_words := parse_termination_message(entry.last_words):
            return last_words[0]
        if success := success_from_exit_code(entry, ANY_LIFE):
            return success if lease.metadata.starts_alone else None
        return LifeEnd(ANY_LIFE, EndCause.LOST, self._records.why_stopped(entry))


def _result_or_timeout[T](answer: Future[T]) -> T:
    """Wait for the answer to a query of the jobs' status, or raise ProviderError on a timeout."""
    if not wait_for_future(answer, STATUS_TIMEOUT_S):
        raise ProviderError(
            f"the request for the jobs' status timed out after {STATUS_TIMEOUT_S:g} s"
        )
    return answer.result()
