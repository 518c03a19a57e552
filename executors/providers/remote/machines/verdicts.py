"""Weighs what a job has recorded on the shared disk against what its scheduler has recorded.

The disk says more, but may lag or lose files.  So it supplies the details, and where the two
disagree about success, the scheduler is right.
"""

from collections.abc import Callable, Collection, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.node.keeper.command import KILLED, LOST_A_PROCESS
from cluster_reconciler.executors.node.machine import how_it_ended
from cluster_reconciler.executors.node.protocol import End
from cluster_reconciler.executors.outages import JobNews
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.first_process import end_in
from cluster_reconciler.executors.providers.common.reporter import life_end
from cluster_reconciler.executors.providers.remote.clock import wait_for_future
from cluster_reconciler.executors.providers.remote.machines.listing import MachineLister
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord, LeaseRecords
from cluster_reconciler.executors.providers.remote.machines.shared_disk import SharedDisk
from cluster_reconciler.executors.providers.remote.pacing import in_background
from cluster_reconciler.messages import AttemptIdentity, EndCause, LeaseFacts, LifeEnd
from cluster_reconciler.messages.lives import ANY_LIFE

T = TypeVar("T")

ASK_S = 15.0
"""The seconds for which `status` waits for the scheduler, and then again for the shared disk."""


def judged(recorded: End, listed: Machine | None) -> LifeEnd:
    """Return how a command ended, given its own record and the scheduler's entry for its machine.

    A recorded success becomes a failure if the scheduler says that the machine ran out of memory,
    unless that happened before the command began.
    """
    end = life_end(recorded)
    if end.is_success and listed and listed.lacked_memory and not recorded.get("follows_kill"):
        return replace(end, reason=LOST_A_PROCESS, exit_code=KILLED)
    return end


def listed_success(listed: Machine | None, life: int) -> LifeEnd | None:
    """Return a success if the machine has exited with 0, and otherwise None.

    This holds only for a job that starts by itself, whose machine exits with its command's code.
    """
    if listed is None or listed.exit_code != 0:
        return None
    return LifeEnd(life, EndCause.EXIT, how_it_ended(0), 0, is_last=True)


class Verdicts:
    """Asks a scheduler what became of jobs that no reconciler has watched.  Thread-safe."""

    def __init__(
        self, records: LeaseRecords[Any], listing: MachineLister, disk: SharedDisk | None
    ) -> None:
        self._records, self._listing, self._disk = records, listing, disk
        self.accounted: Callable[[Collection[str]], Mapping[str, Machine]] = lambda _ids: {}
        """A callback that finds ended machines in the scheduler's accounts, by their ids."""
        self._recalled: dict[str, Machine | None] = {}

    def recall(self, record: LeaseRecord, machine: str) -> None:
        """Update the record from the scheduler's accounts if its machine is no longer listed."""
        run_id, last = record.identity.run_id, record.listed
        listed = self._listing.newest(run_id)
        if listed is None or record.answers or (last and last.is_over):
            return
        if not record.is_due(listed.began) or listed.find(record.identity, machine):
            return
        if machine not in self._recalled:
            unlisted = {machine} | {  # After a night there may be many, and one query serves all.
                other.machine
                for other in self._records.of_run(run_id)
                if other.machine and other.machine not in self._recalled
                if other.is_due(listed.began) and not listed.find(other.identity, other.machine)
            }
            with suppress(ProviderError):  # The next call asks again.
                self._recalled.update({**dict.fromkeys(unlisted), **self.accounted(unlisted)})
        if entry := self._recalled.get(machine):
            record.listed = replace(entry, tags=last.tags) if last else entry

    def news(self, leases: Mapping[AttemptIdentity, LeaseFacts]) -> JobNews:
        """Return the present state of these jobs of one run.  No machine is contacted."""
        ids = {identity: lease.lease_id for identity, lease in leases.items()}
        entries: Mapping[AttemptIdentity, Machine | None] = {}
        recorded: Mapping[AttemptIdentity, End] = {}
        faults = []
        # The scheduler comes first: a job that it lists as ended has written all its files.
        try:
            entries = _in_time(in_background("listing", partial(self._entries, ids)))
        except ProviderError as error:
            faults.append(f"the scheduler cannot be asked, so states may be out of date: {error}")
        try:
            if (disk := self._disk) is not None:
                links = self._records.runner.links
                recorded = _in_time(in_background("ends", lambda: links.run(disk.ends(ids))))
        except ProviderError as error:
            faults.append(f"the results on the shared disk cannot be read: {error}")
            entries = {identity: entry for identity, entry in entries.items() if entry}
        ends = {identity: judged(end, entries.get(identity)) for identity, end in recorded.items()}
        for identity in entries.keys() - ends.keys():
            if end := self._listed_end(leases[identity], entries[identity]):
                ends[identity] = end
        alive = {identity: entry for identity, entry in entries.items() if entry and entry.alive}
        waits = {identity: entry.waiting for identity, entry in alive.items()}
        return JobNews(ends, waits, tuple(faults))

    def _entries(self, ids: Mapping[AttemptIdentity, str]) -> dict[AttemptIdentity, Machine | None]:
        listed = self._listing.list_directly(next(iter(ids)).run_id)
        known = {**listed.ended, **{entry.id: entry for entry in listed.all()}}
        with suppress(ProviderError):
            known.update(self.accounted({*ids.values()} - known.keys()))
        return {identity: known.get(machine) for identity, machine in ids.items()}

    def _listed_end(self, lease: LeaseFacts, entry: Machine | None) -> LifeEnd | None:
        if entry is None:
            name = self._records.name_of(lease.lease_id)
            return LifeEnd(ANY_LIFE, EndCause.LOST, f"{name} is gone, and has left no result")
        # Until a machine with a shared disk is over, its command may still record an end there.
        if entry.alive or entry.is_offline or (self._disk and not entry.is_over):
            return None
        if last_words := end_in(entry.last_words):
            return last_words[0]
        if success := listed_success(entry, ANY_LIFE):
            return success if lease.metadata.starts_alone else None
        return LifeEnd(ANY_LIFE, EndCause.LOST, self._records.why_stopped(entry))


def _in_time(answer: Future[T]) -> T:
    if not wait_for_future(answer, ASK_S):
        raise ProviderError(f"no answer within {ASK_S:g} s")
    return answer.result()
