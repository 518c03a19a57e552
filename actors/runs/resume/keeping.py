"""Decides which earlier results a start keeps, and builds its first stored state.  It does no I/O.

A new run, a takeover, an edit that adds rows and the repair of a store all go through
`decide_which_jobs_to_reuse`.  They differ only in the `EarlierWork` that they gather.  Files are
put in place afterwards.
"""

from collections.abc import Collection, Mapping
from datetime import datetime, timedelta
from enum import Enum, auto

from msgspec import UNSET, Struct
from msgspec.structs import replace

from cluster_reconciler.actors.store.file import (
    RESERVED_IDS,
    Stored,
    StoredAttempt,
    without_node_identity,
)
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
from cluster_reconciler.messages.pools import is_job, is_pooled_task
from cluster_reconciler.messages.records import JobRecord, command_digest
from cluster_reconciler.messages.start_mode import Mode


class StateFileCompleteness(Enum):
    """Says how complete the state file's knowledge of the run's earlier jobs is."""

    NEW = auto()
    """The run has not begun, so it has no machines and no results."""
    INTACT = auto()
    """The store knows every attempt so far, so a success that it lacks was dropped on purpose."""
    DOUBTED = auto()
    """The store may be damaged or older than the records, so it may have lost successes."""


class ReuseCandidate(Struct, frozen=True):
    """An earlier job whose result or checkpoints a resumed run could reuse."""

    job: JobRecord
    """The record with the node's name in this start, and with only the folders that are usable."""
    home: str
    """The folder that the record's paths start from, once its files are in place."""
    source: JobRecord | None = None
    """The record as another start has left it, or None if the job is this start's own."""


class EarlierWork(Struct, frozen=True):
    """The saved state, earlier jobs and options that decide which results a run reuses."""

    stored: Stored
    store: StateFileCompleteness
    shape: ClusterShape
    """The shape to start with, in which the rows of all offers have their numbers."""
    offers: tuple[ReuseCandidate, ...]
    """Of several offers for one node, the last that counts is kept."""
    digests: Mapping[tuple[str, str], str] = {}
    """The digest in the store for each group and digest of its command in a record."""
    mode: Mode = Mode.PLAIN
    afresh: frozenset[str] = frozenset()
    """The nodes that run from scratch, whatever they have left."""
    presumed: Mapping[str, Presumed] = {}
    """The repeats that must give the same files again for a group's results to count, by group."""


class KeptWork(Struct, frozen=True):
    """The result of deciding which earlier jobs a run reuses.

    `stored` is the content for the run's state file, and `kept` has the reused jobs by node name.
    """

    stored: Stored
    kept: dict[str, ReuseCandidate]


def decide_which_jobs_to_reuse(facts: EarlierWork, at: datetime) -> KeptWork:
    """Decide which earlier jobs to reuse, and return the saved state with their results."""
    stored = facts.stored
    entries = {str(entry.node): entry for entry in (*stored.resting, *stored.attempts)}
    kept = {
        offer.job.node: offer
        for offer in facts.offers
        if _should_reuse_job(offer, entries.get(offer.job.node), facts)
    }
    desired = expand_shape(replace(facts.shape, pinned=()))
    specs = desired.nodes | _removed_task_specs(desired)
    stored = _with_reused_jobs(stored, _reused_jobs_for_state_file(kept, specs, desired, facts, at))
    cancelled = [offer.job for offer in kept.values() if offer.job.outcome == "cancelled"]
    stored = with_jobs_cancelled(stored, cancelled)
    if facts.mode in {Mode.RESUME, Mode.STALE}:
        # A job might have succeeded while no reconciler was running.  Keep that result, even if the
        # user has edited the job since.
        stored = _with_unattended_results_kept(stored, specs | desired.stopped, desired)
        stored = replace(stored, shape=without_pruning(stored.shape, facts.afresh))
        stored = _with_reruns(stored, facts)
    return KeptWork(stored, kept)


def empty_stored_state(shape: ClusterShape) -> Stored:
    """Return the stored state of a run of `shape` that has done nothing yet."""
    return Stored(expand_shape(replace(shape, pinned=())).shape)


def with_jobs_cancelled(stored: Stored, jobs: Collection[JobRecord]) -> Stored:
    """Return the saved state with these jobs cancelled too."""
    cancelled = (*stored.shape.cancelled, *(job.node for job in jobs))
    pruned = {LogicalNodeId(job.node): job.pruned for job in jobs if job.pruned}
    shape = replace(stored.shape, cancelled=cancelled, pruned=stored.shape.pruned | pruned)
    return replace(stored, shape=shape.canonical()) if jobs else stored


def _should_reuse_job(
    offer: ReuseCandidate, entry: StoredAttempt | None, facts: EarlierWork
) -> bool:
    """Return whether to reuse an earlier job.  `entry` is its node's latest stored attempt."""
    job = offer.job
    if job.node in facts.afresh:
        return False
    if facts.store is StateFileCompleteness.NEW:
        return True
    if job.outcome != "succeeded":
        # For a job that has not succeeded, prefer the state file's `entry`, which might name newer
        # checkpoints.  Use the job's record only if a damaged state file has lost that entry.
        return entry is None and facts.store is StateFileCompleteness.DOUBTED
    if entry is None:
        return facts.store is StateFileCompleteness.DOUBTED or offer.source is not None
    life = entry.life or Life()
    if facts.store is StateFileCompleteness.INTACT:
        # Return True even for a success that the state file already has.  A reused job is saved
        # with its group's current settings, so an edit of those settings does not restart it.
        return entry.attempt == job.attempt and life.is_done and not life.is_overtaken
    if entry.attempt == job.attempt:
        # Prefer the job's record if it shows a download of outputs that the state file missed.  The
        # machine may be gone, so a second download would fail the job.
        has_missed_fetch = life.is_done and life.fetch is None and bool(job.outputs)
        is_behind = life.result is None or (has_missed_fetch and not life.is_overtaken)
        return is_behind and entry in facts.stored.attempts
    return entry.attempt < job.attempt


class _ReusedJob(Struct, frozen=True):
    """An earlier job that the run reuses, in the form that the state file needs."""

    spec: LogicalNodeSpec
    attempt: NodeAttemptId
    life: Life
    cost: float | None
    may_run: bool
    """Whether only its provider can tell if the job has really ended."""

    @property
    def spec_key(self) -> tuple[str, str]:
        """Return (group, provider).  The state file saves one node spec for each such pair."""
        return self.spec.group_id, self.spec.provider


def _reused_jobs_for_state_file(
    kept: Mapping[str, ReuseCandidate],
    specs: Mapping[LogicalNodeId, LogicalNodeSpec],
    desired: ExpandedShape,
    facts: EarlierWork,
    at: datetime,
) -> dict[LogicalNodeId, _ReusedJob]:
    """Convert the reused jobs that have a result or files to the form for the state file.

    A job is left out if its node's name now belongs to another task.
    """
    ended = {}
    for node, wanted in specs.items():
        offer = kept.get(node)
        if offer is None or not is_job(wanted) or offer.job.values != wanted.values:
            continue
        job = offer.job
        spec = desired.spec_on_provider(wanted, job.attempt_provider)
        if job.outcome == "succeeded":
            size = desired.lives[spec.group_id].count
            life = _succeeded_life(offer, size, _stored_command_digest(job, spec, facts), at)
        else:
            life = _life_for_resumed_job(offer, at)
        if facts.store is not StateFileCompleteness.NEW and job.life:
            # Restore the count of the command's starts.  Restart requests refer to this count, so
            # resetting it would make an old request restart the job again.
            life = replace(life, number=job.life)
        if life.result or life.saved_to or life.fetched_to or life.duration:
            cost = job.cost if job.is_succeeded_or_cancelled else None
            may_run = facts.store is StateFileCompleteness.DOUBTED and not life.result
            ended[node] = _ReusedJob(spec, NodeAttemptId(job.attempt), life, cost, may_run)
    return ended


def _stored_command_digest(job: JobRecord, spec: LogicalNodeSpec, facts: EarlierWork) -> str:
    """Return the command hash to save in the state file for a reused job."""
    made = job.made_from
    is_former = spec.provider in facts.shape.former_entries(spec.group_id)
    is_unedited = any((job.group, other) in facts.digests for other in made.other_commands.values())
    # The job ran on a provider that the group no longer lists (`is_former`), so its command cannot
    # be compared directly.  Assume that it is unchanged if the group's command for another provider
    # is unchanged (`is_unedited`).
    if is_former and is_unedited:
        return command_digest(spec.boot, spec.shape.image)
    command = made.command or ""
    return facts.digests.get((job.group, command), command)


def _succeeded_life(offer: ReuseCandidate, size: int, command: str, at: datetime) -> Life:
    """Rebuild the node's command state (`Life`) from the record of an earlier success."""
    job = offer.job
    return replace(
        _life_with_fetched_outputs(offer),
        end=Ending(EndCause.EXIT, at, "", 0, _duration_of(job), JobResult.SUCCEEDED),
        fetch=Fetched(missing=job.missing_outputs, unwritten=job.unwritten_outputs or UNSET),
        size=size,
        result=JobResult.SUCCEEDED,
        version=Version(job.made_from.code or "", command),
    )


def _life_for_resumed_job(offer: ReuseCandidate, at: datetime) -> Life:
    """Build the command state (`Life`) from which a failed, stopped or cancelled job resumes."""
    job = offer.job
    copies = tuple(replace(copy, folder=f"{offer.home}/{copy.folder}") for copy in job.copies)
    is_suspect = job.is_suspect or job.outcome == "started"
    life = replace(
        _life_with_fetched_outputs(offer), copies=copies, suspect="copy" if is_suspect else ""
    )
    if job.checkpoint:
        life = replace(life, saved_to=f"{offer.home}/{job.checkpoint}", saved_at=job.checkpoint_at)
    if job.outcome == "cancelled":
        end = Ending(EndCause.STOPPED, at, ran=_duration_of(job))
        life = replace(life, end=end, is_torn=job.is_torn)
    return life


def _life_with_fetched_outputs(offer: ReuseCandidate) -> Life:
    """Return a command state (`Life`) that points to the earlier job's downloaded outputs."""
    folder = offer.job.outputs and f"{offer.home}/{offer.job.outputs}"
    return Life(1, fetch=Fetched(), fetched_to=folder, origin=offer.job.fetch)


def _duration_of(job: JobRecord) -> timedelta | None:
    return None if job.duration is None else timedelta(seconds=job.duration)


def _with_reused_jobs(stored: Stored, jobs: Mapping[LogicalNodeId, _ReusedJob]) -> Stored:
    """Return the saved state with these jobs added as ended, on their groups' latest settings."""
    groups = {job.spec_key: job.spec for job in jobs.values()}
    keys = {name: key for key, name in enumerate(groups, max(stored.specs, default=0) + 1)}
    specs = stored.specs | {
        keys[name]: without_node_identity(spec) for name, spec in groups.items()
    }

    without_machine = dict(jobs)
    attempts = []
    for entry in stored.attempts:
        job = jobs.get(entry.node)
        if job is None or job.attempt != entry.attempt:
            attempts.append(entry)
            continue
        without_machine.pop(entry.node, None)
        attempts.append(
            _as_succeeded_attempt(entry, stored.spec_of(entry), job, keys[job.spec_key])
        )

    resting = [entry for entry in stored.resting if entry.node not in jobs]
    for node, job in without_machine.items():
        entry = StoredAttempt(node, job.attempt, keys[job.spec_key], ending=not job.may_run)
        resting.append(replace(entry, life=job.life, cost=job.cost, values=job.spec.values))

    # `apply --no-restart` pins nodes to their old settings.  Remove the pins of these jobs, which
    # now have their group's latest settings.  A leftover pin would make a job look outdated.
    pins = [
        replace(pin, nodes=nodes)
        for pin in stored.shape.pinned
        if (nodes := tuple(node for node in pin.nodes if node not in jobs))
    ]
    next_attempt = stored.next_attempt
    newest = max((job.attempt for job in jobs.values()), default=0)
    # If a job's attempt is newer than the state file's counter, move the counter far past it.  The
    # state file may have missed other attempts too, and their ids must not be reused.
    if newest >= next_attempt:
        next_attempt = NodeAttemptId(newest + 1 + RESERVED_IDS)
    return replace(
        stored,
        shape=replace(stored.shape, pinned=tuple(pins)),
        attempts=tuple(attempts),
        resting=tuple(resting),
        specs=specs,
        next_attempt=next_attempt,
    )


def _as_succeeded_attempt(
    entry: StoredAttempt, old: LogicalNodeSpec, job: _ReusedJob, key: int
) -> StoredAttempt:
    """Mark a job that may still have a machine as succeeded, keeping its machine and cost."""
    life = replace(job.life, place=entry.life and entry.life.place)
    if old.provider == job.spec.provider and is_pooled_task(old) == is_pooled_task(job.spec):
        return replace(entry, life=life, ending=True, spec=key)
    # The job's provider or pool has changed.  Keep its old settings until its machine is gone,
    # because they say where to find that machine.
    return replace(entry, life=replace(life, stands_for=job.spec), ending=True)


def _with_unattended_results_kept(
    stored: Stored, specs: Mapping[LogicalNodeId, LogicalNodeSpec], desired: ExpandedShape
) -> Stored:
    """Return the saved state, set to accept jobs that succeeded while no reconciler was running.

    Such a success counts even if `specs` has edited settings for the job.  A job that failed in
    that time runs again.
    """

    def keep_success_retry_failure(entry: StoredAttempt) -> StoredAttempt:
        """Mark a job so that its success counts despite edited settings, and a failure is rerun."""
        life = entry.life
        old = stored.spec_of(entry)
        new = specs.get(entry.node)
        if life is None or new is None or not is_job(new) or new.values != old.values:
            return entry
        new = desired.spec_on_provider(new, old.provider)
        life = replace(life, stands_for=None if new == old else new)
        return replace(entry, life=replace(life, reruns_until=END_OF_TIME if life.runs else None))

    return replace(stored, attempts=tuple(map(keep_success_retry_failure, stored.attempts)))


def _with_reruns(stored: Stored, facts: EarlierWork) -> Stored:
    """Return the saved state with marks on the jobs that must, or may have to, run from scratch.

    Every job that starts afterwards gets the latest code, even if it is not marked.
    """
    jobs = {group.group_id for group in stored.shape.job_groups()}
    code = {name: snapshot for name, snapshot in stored.shape.code.items() if name not in jobs}

    cancelled = set(stored.shape.cancelled)
    # `presumes` names the earlier pipeline steps that `up --stale` is rerunning.  A job's result
    # stays valid only if those steps produce the same files again.
    entries = *facts.stored.resting, *facts.stored.attempts
    # Read `presumes` from the state file, because job records do not store it.
    pending = {entry.node: entry.life.presumes for entry in entries if entry.life}

    def mark_for_rerun(entry: StoredAttempt) -> StoredAttempt:
        """Mark a saved job to run from scratch, or to rerun if earlier steps give other outputs.

        An unfinished job is also marked to get the latest code.
        """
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
        attempts=tuple(map(mark_for_rerun, stored.attempts)),
        resting=tuple(map(mark_for_rerun, stored.resting)),
    )


def _removed_task_specs(desired: ExpandedShape) -> dict[LogicalNodeId, LogicalNodeSpec]:
    """Return a node spec for each task whose row the user has removed from its group's `matrix`."""
    shape = desired.shape
    whole = (replace(desired.lives[name], matrix=rows) for name, rows in shape.rows.items())
    specs = (spec for group in whole for spec in shape.specs_of(group))
    return {spec.logical_node_id: spec for spec in specs if spec.logical_node_id in desired.removed}
