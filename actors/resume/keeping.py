"""Decides which earlier results a start keeps, and builds its first stored state.  It does no I/O.

A new run, a takeover, an edit that adds rows and the repair of a store all go through `keep`.  They
differ only in the `EarlierWork` that they gather.  Files are put in place afterwards.
"""

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from enum import Enum, auto

from msgspec import UNSET, Struct
from msgspec.structs import replace

from cluster_reconciler.actors.store.file import RESERVED_IDS, Stored, StoredAttempt, shared_part
from cluster_reconciler.decider import (
    END_OF_TIME,
    Ending,
    ExpandedShape,
    JobResult,
    Life,
    expand_shape,
)
from cluster_reconciler.decider.life import Version
from cluster_reconciler.decider.lives.overtaken import without_pruning
from cluster_reconciler.messages import (
    ClusterShape,
    EndCause,
    Fetched,
    LogicalNodeId,
    LogicalNodeSpec,
    NodeAttemptId,
)
from cluster_reconciler.messages.lives import Presumed
from cluster_reconciler.messages.pools import is_job, is_pooled
from cluster_reconciler.messages.records import JobRecord, command_digest
from cluster_reconciler.messages.start_mode import Mode


class StoreTrust(Enum):
    """Says how much a run's store knows of the jobs that are offered to it."""

    NEW = auto()
    """The run has not begun, so it has no machines and no results."""
    INTACT = auto()
    """The store knows every attempt so far, so a success that it lacks was dropped on purpose."""
    DOUBTED = auto()
    """The store may be damaged or older than the records, so it may have lost successes."""


class OfferedJob(Struct, frozen=True):
    """An earlier job whose result or unfinished work a start could keep."""

    job: JobRecord
    """The record with the node's name in this start, and with only the folders that are usable."""
    home: str
    """The folder that the record's paths start from, once its files are in place."""
    source: JobRecord | None = None
    """The record as another start has left it, or None if the job is this start's own."""


class EarlierWork(Struct, frozen=True):
    """All that decides what a start keeps."""

    stored: Stored
    store: StoreTrust
    shape: ClusterShape
    """The shape to start with, in which the rows of all offers have their numbers."""
    offers: tuple[OfferedJob, ...]
    """Of several offers for one node, the last that counts is kept."""
    digests: Mapping[tuple[str, str], str] = {}
    """The digest in the store for each group and digest of its command in a record."""
    mode: Mode = Mode.PLAIN
    afresh: frozenset[str] = frozenset()
    """The nodes that run from scratch, whatever they have left."""
    presumed: Mapping[str, Presumed] = {}
    """The repeats that must give the same files again for a group's results to count, by group."""


class Keeping(Struct, frozen=True):
    """The state to start from, and the offers that it includes, by node."""

    stored: Stored
    kept: dict[str, OfferedJob]


def keep(facts: EarlierWork, at: datetime) -> Keeping:
    """Decide which offers count, and return the stored state that has them."""
    stored = facts.stored
    entries = {str(entry.node): entry for entry in (*stored.resting, *stored.attempts)}
    kept = {
        offer.job.node: offer
        for offer in facts.offers
        if _counts(offer, entries.get(offer.job.node), facts)
    }
    desired = expand_shape(replace(facts.shape, pinned=()))
    specs = desired.nodes | _removed(desired)
    stored = _with_jobs(stored, _ended_jobs(kept, specs, desired, facts, at))
    cancelled = [offer.job for offer in kept.values() if offer.job.outcome == "cancelled"]
    stored = with_cancelled(stored, cancelled)
    if facts.mode in {Mode.RESUME, Mode.STALE}:  # In the other modes, an edit repeats successes.
        stored = _with_unseen_ends(stored, specs | desired.stopped, desired)
        stored = replace(stored, shape=without_pruning(stored.shape, facts.afresh))
        stored = _with_reruns(stored, facts)
    return Keeping(stored, kept)


def empty_store(shape: ClusterShape) -> Stored:
    """Return the stored state of a run of `shape` that has done nothing yet."""
    return Stored(expand_shape(replace(shape, pinned=())).shape)


def with_cancelled(stored: Stored, jobs: Collection[JobRecord]) -> Stored:
    """Return the saved state with these jobs cancelled too."""
    cancelled = (*stored.shape.cancelled, *(job.node for job in jobs))
    pruned = {LogicalNodeId(job.node): job.pruned for job in jobs if job.pruned}
    shape = replace(stored.shape, cancelled=cancelled, pruned=stored.shape.pruned | pruned)
    return replace(stored, shape=shape.canonical()) if jobs else stored


def _counts(offer: OfferedJob, entry: StoredAttempt | None, facts: EarlierWork) -> bool:
    """Return whether to keep an offer.  `entry` is the node's latest attempt in the store."""
    job = offer.job
    if job.node in facts.afresh:
        return False
    if facts.store is StoreTrust.NEW:
        return True
    if job.outcome != "succeeded":
        # An entry may lead to newer work than the record has.
        return entry is None and facts.store is StoreTrust.DOUBTED
    if entry is None:
        return facts.store is StoreTrust.DOUBTED or offer.source is not None
    life = entry.life or Life()
    if facts.store is StoreTrust.INTACT:
        # The success gets the present spec, so that no edit undoes it.
        return entry.attempt == job.attempt and life.is_done and not life.is_overtaken
    if entry.attempt == job.attempt:
        # The machine may be gone, so a second fetch would fail the job.
        has_missed_fetch = life.is_done and life.fetch is None and bool(job.outputs)
        is_behind = life.result is None or (has_missed_fetch and not life.is_overtaken)
        return is_behind and entry in facts.stored.attempts
    return entry.attempt < job.attempt


class _Ended(Struct, frozen=True):
    """A kept job in the form that the store needs."""

    spec: LogicalNodeSpec
    attempt: NodeAttemptId
    life: Life
    cost: float | None
    may_run: bool
    """Whether only its provider can tell if the job has really ended."""

    @property
    def settings(self) -> tuple[str, str]:
        """Return a key that is equal for the jobs that share a spec in the store."""
        return self.spec.group_id, self.spec.provider


def _ended_jobs(
    kept: Mapping[str, OfferedJob],
    specs: Mapping[LogicalNodeId, LogicalNodeSpec],
    desired: ExpandedShape,
    facts: EarlierWork,
    at: datetime,
) -> dict[LogicalNodeId, _Ended]:
    """Return the kept jobs that have left something, and whose node still stands for their task."""
    ended = {}
    for node, wanted in specs.items():
        offer = kept.get(node)
        if offer is None or not is_job(wanted) or offer.job.values != wanted.values:
            continue
        job = offer.job
        spec = desired.on(wanted, job.ran_on)
        if job.outcome == "succeeded":
            size = desired.lives[spec.group_id].count
            life = _success(offer, size, _stored_command(job, spec, facts), at)
        else:
            life = _unfinished(offer, at)
        if facts.store is not StoreTrust.NEW and job.life:
            # The shape still has the orders to restart its earlier tries, which must not fit again.
            life = replace(life, number=job.life)
        if life.result or life.saved_to or life.fetched_to or life.duration:
            cost = job.cost if job.is_settled else None
            may_run = facts.store is StoreTrust.DOUBTED and not life.result
            ended[node] = _Ended(spec, NodeAttemptId(job.attempt), life, cost, may_run)
    return ended


def _stored_command(job: JobRecord, spec: LogicalNodeSpec, facts: EarlierWork) -> str:
    """Return the store's digest for the command that has made a result, which now gets `spec`."""
    made = job.made_from
    is_former = spec.provider in facts.shape.former_entries(spec.group_id)
    is_unedited = any((job.group, other) in facts.digests for other in made.other_commands.values())
    if is_former and is_unedited:  # Its table may be gone, so only the other entries can tell.
        return command_digest(spec.boot, spec.shape.image)
    command = made.command or ""
    return facts.digests.get((job.group, command), command)


def _success(offer: OfferedJob, size: int, command: str, at: datetime) -> Life:
    job = offer.job
    return replace(
        _fetched(offer),
        end=Ending(EndCause.EXIT, at, "", 0, _duration_of(job), JobResult.SUCCEEDED),
        fetch=Fetched(missing=job.missing_outputs, unwritten=job.unwritten_outputs or UNSET),
        size=size,
        result=JobResult.SUCCEEDED,
        version=Version(job.made_from.code or "", command),
    )


def _unfinished(offer: OfferedJob, at: datetime) -> Life:
    """Return the state from which a failed, stopped or cancelled job continues."""
    job = offer.job
    copies = tuple(replace(copy, folder=f"{offer.home}/{copy.folder}") for copy in job.copies)
    is_suspect = job.is_suspect or job.outcome == "started"
    life = replace(_fetched(offer), copies=copies, suspect="copy" if is_suspect else "")
    if job.checkpoint:
        life = replace(life, saved_to=f"{offer.home}/{job.checkpoint}", saved_at=job.checkpoint_at)
    if job.outcome == "cancelled":
        end = Ending(EndCause.STOPPED, at, ran=_duration_of(job))
        life = replace(life, end=end, is_torn=job.is_torn)
    return life


def _fetched(offer: OfferedJob) -> Life:
    folder = offer.job.outputs and f"{offer.home}/{offer.job.outputs}"
    return Life(1, fetch=Fetched(), fetched_to=folder, origin=offer.job.fetch)


def _duration_of(job: JobRecord) -> timedelta | None:
    return None if job.duration is None else timedelta(seconds=job.duration)


def _with_jobs(stored: Stored, jobs: Mapping[LogicalNodeId, _Ended]) -> Stored:
    """Return the stored state in which these jobs have ended with their group's present spec."""
    groups = {job.settings: job.spec for job in jobs.values()}
    keys = {name: key for key, name in enumerate(groups, max(stored.specs, default=0) + 1)}
    specs = stored.specs | {keys[name]: shared_part(spec) for name, spec in groups.items()}

    without_machine = dict(jobs)
    attempts = []
    for entry in stored.attempts:
        job = jobs.get(entry.node)
        if job is None or job.attempt != entry.attempt:
            attempts.append(entry)
            continue
        without_machine.pop(entry.node, None)
        attempts.append(_on_its_machine(entry, stored.spec_of(entry), job, keys[job.settings]))

    resting = [entry for entry in stored.resting if entry.node not in jobs]
    for node, job in without_machine.items():
        entry = StoredAttempt(node, job.attempt, keys[job.settings], ending=not job.may_run)
        resting.append(replace(entry, life=job.life, cost=job.cost, values=job.spec.values))

    # These jobs now have their group's latest spec, so a pin would make them look outdated.
    pins = [
        replace(pin, nodes=nodes)
        for pin in stored.shape.pinned
        if (nodes := tuple(node for node in pin.nodes if node not in jobs))
    ]
    next_attempt = stored.next_attempt
    newest = max((job.attempt for job in jobs.values()), default=0)
    if newest >= next_attempt:  # The store may not know all attempts that were begun.
        next_attempt = NodeAttemptId(newest + 1 + RESERVED_IDS)
    return replace(
        stored,
        shape=replace(stored.shape, pinned=tuple(pins)),
        attempts=tuple(attempts),
        resting=tuple(resting),
        specs=specs,
        next_attempt=next_attempt,
    )


def _on_its_machine(
    entry: StoredAttempt, old: LogicalNodeSpec, job: _Ended, key: int
) -> StoredAttempt:
    """Mark a job that may still have a machine as succeeded, keeping its machine and cost."""
    life = replace(job.life, place=entry.life and entry.life.place)
    if old.provider == job.spec.provider and is_pooled(old) == is_pooled(job.spec):
        return replace(entry, life=life, ending=True, spec=key)
    # Only the old spec leads to the machine, so that spec stays until the machine is gone.
    return replace(entry, life=replace(life, stands_for=job.spec), ending=True)


def _with_unseen_ends(
    stored: Stored, specs: Mapping[LogicalNodeId, LogicalNodeSpec], desired: ExpandedShape
) -> Stored:
    """Prepare the jobs that may have ended without a reconciler for being resumed with `specs`.

    A success then counts in spite of any edit, and a failure runs again.
    """

    def prepared(entry: StoredAttempt) -> StoredAttempt:
        life = entry.life
        old = stored.spec_of(entry)
        new = specs.get(entry.node)
        if life is None or new is None or not is_job(new) or new.values != old.values:
            return entry
        new = desired.on(new, old.provider)
        life = replace(life, stands_for=None if new == old else new)
        return replace(entry, life=replace(life, reruns_until=END_OF_TIME if life.runs else None))

    return replace(stored, attempts=tuple(map(prepared, stored.attempts)))


def _with_reruns(stored: Stored, facts: EarlierWork) -> Stored:
    """Return the stored state with the jobs marked that must, or may have to, run from scratch.

    Every job that starts afterwards gets the latest code, even if it is not marked.
    """
    jobs = {group.group_id for group in stored.shape.job_groups()}
    code = {name: snapshot for name, snapshot in stored.shape.code.items() if name not in jobs}

    cancelled = set(stored.shape.cancelled)
    # A kept success has got a new `Life`, but an interrupted `--stale` still presumes for it.
    entries = *facts.stored.resting, *facts.stored.attempts
    pending = {entry.node: entry.life.presumes for entry in entries if entry.life}

    def marked(entry: StoredAttempt) -> StoredAttempt:
        life = entry.life
        group = stored.specs[entry.spec].group_id
        if life is None or group not in jobs:
            return entry
        if entry.node in facts.afresh:
            return replace(entry, life=replace(life, is_overtaken=True, is_discarded=True))
        if entry.node not in cancelled:
            life = replace(life, presumes=facts.presumed.get(group, pending.get(entry.node, ())))
        return replace(entry, life=replace(life, renews_code=bool(life.code) and not life.is_done))

    return replace(
        stored,
        shape=replace(stored.shape, code=code),
        attempts=tuple(map(marked, stored.attempts)),
        resting=tuple(map(marked, stored.resting)),
    )


def _removed(desired: ExpandedShape) -> dict[LogicalNodeId, LogicalNodeSpec]:
    """Return a node spec for each task whose row the user has removed from its group's `matrix`."""
    shape = desired.shape
    whole = (replace(desired.lives[name], matrix=rows) for name, rows in shape.rows.items())
    specs = (spec for group in whole for spec in shape.specs_of(group))
    return {spec.logical_node_id: spec for spec in specs if spec.logical_node_id in desired.removed}
