"""Gets the members of a gang one job, and ends that job for all when it cannot serve them all.

To the reconciler they stay nodes with a machine each.  Their creates are deferred until all have
asked.  The last one submits the job, and the others then find their machines in it.

Nothing here has to outlast the process.  The submitter's create is recorded before `sbatch`, the
job's tags name all members, and the job is cancelled when no node holds a machine of it any more.
Until then the state file has a member that holds it.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from time import monotonic
from typing import Any, NamedTuple

from cluster_reconciler.executors.fleet import Demand
from cluster_reconciler.executors.machines import Starter
from cluster_reconciler.executors.node.batch.first_process import TERMINATED
from cluster_reconciler.executors.provider import HearsLosses, Wait
from cluster_reconciler.executors.providers.common.ownership import STARTER
from cluster_reconciler.executors.providers.remote.batch.queue_poller import QueueRecord
from cluster_reconciler.executors.providers.remote.machines.leases import Leases
from cluster_reconciler.executors.providers.slurm.allocations import (
    TooLarge,
    machine_id,
    shared_job,
    size_of,
)
from cluster_reconciler.executors.providers.slurm.request import shares_job
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages import (
    AttemptIdentity,
    CreateDeferred,
    EndCause,
    LifeEnd,
    LifeSpec,
    LogicalNodeId,
    LogicalNodeSpec,
    RunId,
    WaitKind,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.lifecycle import ALL_MADE
from cluster_reconciler.messages.shape import node_name

ASK_S, ASK_EACH_S = 0.1, 0.01
"""A member that waits for its gang asks again after ASK_S, plus ASK_EACH_S for each member."""
ASKED_S = 30.0
"""The seconds after which a member's request for a machine expires, as the node may be deleted."""

Submit = Callable[[Sequence[AttemptIdentity], Sequence[Starter]], str]
"""A function that submits one job for these members and returns its id.

It gets a starter for every member, or none at all.  It raises TooLarge or ProviderError.
"""


class _Request(NamedTuple):
    identity: AttemptIdentity
    spec: LogicalNodeSpec
    at: float


class Gangs:
    """Collects a gang's members into one Slurm job, and ends that job for all of them together.

    Thread-safe.  Only `create` and `leave` may block.
    """

    def __init__(self, leases: Leases[Any]) -> None:
        self.demands: dict[RunId, Demand] = {}
        self._records, self._listing = leases.records, leases.listing
        self._runner, self._expiry = leases.records.runner, leases.expiry
        self._starter = leases.orders.starter
        self._lock = threading.Lock()
        self._requests: dict[tuple[RunId, LogicalNodeId], _Request] = {}
        self._turns: dict[AttemptIdentity, Sequence[_Request]] = {}
        """The members that are about to submit a job, each with the requests of its whole gang.

        A submitter's own request is withdrawn meanwhile, so that no other member submits a second
        job.
        """
        self._unclaimed: dict[AttemptIdentity, tuple[str, str]] = {}
        """The machine id and starter tag of each member that has not yet claimed its part of a job.
        """
        self._staying: set[str] = set()
        """The jobs in which a member has left, but that member's first process is still running."""

    # -- the start --------------------------------------------------------------------------------

    def prepare(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> CreateDeferred | None:
        """Defer a gang member's create until the whole gang has asked.  Return None to go ahead."""
        if not (spec.boot.lifecycle and spec.boot.lifecycle.together):
            return None
        if not (awaited := self._awaited(identity, spec)):
            return None
        self._runner.links.notices.waits(identity, Wait(awaited, kind=WaitKind.GANG))
        return CreateDeferred(timedelta(seconds=ASK_S + ASK_EACH_S * self._count(identity)))

    def _awaited(self, identity: AttemptIdentity, spec: LogicalNodeSpec) -> str | None:
        """Register a member's request, and return what it has to wait for, or None."""
        with self._lock:
            self._turns.pop(identity, None)
            self._requests.pop((identity.run_id, identity.node), None)
            if self._has_machine(identity):
                return None
            others = self._others(identity)
            if job := next(filter(None, (shared_job(member.machine) for member in others)), ""):
                self._end_for_all(job, f"{identity.node} needs a machine")
                return f"the end of its gang's Slurm job {job}, which has no host for it"
            # Members with a job of their own keep it.
            has_own = any(not (member.is_ending or member.has_died) for member in others)
            if has_own:
                return None
            count = self._count(identity)
            if not count or not shares_job(spec.shape, spec.boot):
                return None
            return self._gather(_Request(identity, spec, monotonic()), count)

    def _has_machine(self, identity: AttemptIdentity) -> bool:
        """Return whether a submitted job has a machine for this member.

        The listing is checked too, because the answer of `sbatch` may have been lost.
        """
        listed = self._listing.newest(identity.run_id)
        entry = listed.find(identity) if listed else None
        if entry and entry.alive and shared_job(entry.id):
            self._unclaimed.setdefault(identity, (entry.id, entry.tags.get(STARTER, "")))
        return identity in self._unclaimed

    def _others(self, identity: AttemptIdentity) -> list[QueueRecord]:
        group = group_of(identity.node)
        records = self._records.of_run(identity.run_id)
        others = (record for record in records if record.machine and record.identity != identity)
        return [record for record in others if group_of(record.identity.node) == group]

    def _gather(self, request: _Request, count: int) -> str | None:
        run_id, node = request.identity.run_id, request.identity.node
        self._requests[run_id, node] = request
        members = []
        for name in (node_name(group_of(node), index) for index in range(count)):
            member = self._requests.get((run_id, name))
            if (
                member is None
                or member.spec.shape != request.spec.shape
                or member.at < request.at - ASKED_S
            ):
                return f"{name}, because its gang asks for one Slurm job"
            members.append(member)
        del self._requests[run_id, node]
        if request not in members:
            return "its removal, because `count` was lowered"
        self._turns[request.identity] = members
        return None

    def create(self, tags: Mapping[str, str], submit: Submit) -> str | None:
        """Return the node's machine in its gang's job, submitting that job if it is this node's
        turn.

        Return None if the node needs a job of its own.
        """
        if (identity := self._runner.ownership.identity(tags)) is None:
            return None
        record = self._records.of(identity)
        if requests := self._turns.pop(identity, None):
            members = [request.identity for request in requests]
            starters = self._starters(requests)
            tag = starters[0].tag if starters else ""
            try:
                job = submit(members, starters)
            except TooLarge as why:
                text = (
                    f"each member of {group_of(identity.node)} gets a Slurm job of its own: {why}"
                )
                self._runner.links.notices.progress(printable(text))
                return None
            with self._lock:
                for index, member in enumerate(members):
                    self._unclaimed[member] = machine_id(job, index), tag
                    self._requests.pop((member.run_id, member.node), None)
        if (claimed := self._unclaimed.pop(identity, None)) is None:
            return None
        machine, record.starter_tag = claimed
        return machine

    def _starters(self, members: Sequence[_Request]) -> Sequence[Starter]:
        """Return a starter for each member, or nothing if the gang needs a reconciler to start.

        All members must have the same variables, because the job carries them only once.
        """
        candidates = [
            self._starter and self._starter(member.identity, member.spec) for member in members
        ]
        starters = [starter for starter in candidates if starter]
        is_fit = len(starters) == len(members) and len({starter.tag for starter in starters}) == 1
        return starters if is_fit else ()

    def _count(self, identity: AttemptIdentity) -> int:
        """Return the `count` of the attempt's group in the current shape, or 0 if it is unknown."""
        demand = self.demands.get(identity.run_id)
        groups = demand.groups() if demand else ()
        return next(
            (group.count for group in groups if group.group_id == group_of(identity.node)), 0
        )

    # -- another `count` --------------------------------------------------------------------------

    def refusal(self, identity: AttemptIdentity, life: LifeSpec) -> LifeEnd | None:
        """Return an end that refuses this life if the gang's `count` no longer matches its job.

        A smaller gang would leave hosts of the job idle.  This end uses up no try.
        """
        size = self._size_of_job(identity)
        if not size or life.variables.get("CLUSTER_RECONCILER_COUNT") in {None, str(size)}:
            return None
        reason = "its gang needs a new Slurm job, because `count` has changed"
        return LifeEnd(life.number, EndCause.STOPPED, reason, is_last=True)

    def paths(self, identity: AttemptIdentity, paths: Sequence[str]) -> Sequence[str]:
        """Return the paths to fetch.  A member that moves only because `count` has changed takes
        all its files along, as after `gather_timeout`.
        """
        if ALL_MADE in paths or self._size_of_job(identity) in {0, self._count(identity)}:
            return paths
        lifecycle = self._records.of(identity).lifecycle
        if lifecycle.restart_on != "same-machine" or not self._goes_on(identity):
            return paths
        return *paths, ALL_MADE, *(f"{ALL_MADE}/{name}" for name in sorted(lifecycle.inputs))

    def _size_of_job(self, identity: AttemptIdentity) -> int:
        listed = self._records.of(identity).listed
        return size_of(listed.tags) if listed else 0

    def _goes_on(self, identity: AttemptIdentity) -> bool:
        demand = self.demands.get(identity.run_id)
        return demand is not None and demand.needs_slot(identity.node, self._runner.kind)

    # -- the end ----------------------------------------------------------------------------------

    def holders(self, job: str) -> list[QueueRecord]:
        """Return the members that may still need this job, if only to fetch their outputs."""
        return [record for record in self._records.held() if shared_job(record.machine) == job]

    def leave(self, identity: AttemptIdentity, machine: str) -> QueueRecord:
        """Prepare a member's destroy: set its exit code, make the others leave, and return its
        record.

        Call this before each try.  Slurm should record the gang's result instead of a cancellation,
        so after one member's failure the stopped members exit too.
        """
        record: QueueRecord = self._records.of(identity)
        codes = {member.exit_code for member in self._others(identity)} - {None}
        if record.exit_code is None and codes and not record.is_ending:
            if any(codes):
                record.exit_code = TERMINATED
            elif self._expiry.has_succeeded(record, machine):  # An earlier process has seen that.
                record.exit_code = 0
        self._end_for_all(shared_job(machine), f"{identity.node} has left it")
        return record

    def needs_cancel(self, left: QueueRecord, job: str) -> bool:
        """Return whether the job must be cancelled now that this member has left it.

        Call this after the first try to destroy.  The last member may simply exit, which does not
        end a job in which another member's process remains.  With a slow listing, nobody would try
        again.
        """
        is_alive = left.listed is None or left.listed.alive
        with self._lock:
            if left.is_ending and is_alive and not left.exits:
                self._staying.add(job)
            is_due = job in self._staying and not self.holders(job)
            if is_due:
                self._staying.remove(job)
            return is_due

    def _end_for_all(self, job: str, why: str) -> None:
        """Report the job's idle members as lost, so that they leave it.  Repeat until all have
        left.

        The reconciler stops the commands of an incomplete gang, and losing an idle machine uses no
        try.
        """
        notices = self._runner.links.notices
        for member in self.holders(job):
            identity = member.identity
            is_idle = self._goes_on(identity) and self.demands[identity.run_id].is_idle(
                identity.node
            )
            # A stored start reports its end instead of the loss, possibly after its stop.
            is_reported = member.has_died and not member.has_stored_start
            if is_idle and not is_reported and isinstance(notices, HearsLosses):
                notices.lost(
                    identity, member.cause or f"its gang needs a new Slurm job, because {why}"
                )
