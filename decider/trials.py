"""Decides which trials of a sweep count, which are compared, and when a loser is stopped.

The pruning monitor gathers the facts in rounds, and sends the requests that `decide` returns.
`decider/pruning.py` has the comparison itself.

A *cohort* is a set of trials that are compared with each other.  They agree on the variables in
`prune.within`, and are all up to date.  An edit of the code makes the running trials stale, but no
less alike, so stale trials of this start form cohorts with those that have the same origin.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.decider.life import RUNNING
from cluster_reconciler.decider.orders.verdicts import may_be_pruned
from cluster_reconciler.decider.plan import ExpandedShape
from cluster_reconciler.decider.pruning import TrialProgress, trials_to_prune
from cluster_reconciler.decider.state import ManagedNode, life_of
from cluster_reconciler.messages import OrderNodes
from cluster_reconciler.messages.lifecycle import Prune
from cluster_reconciler.messages.records import OWN_FILES, JobRecord, MadeFrom

TryKey = tuple[str, int, int]


class SweepTrial(Struct, frozen=True, gc=False):
    """One trial as pruning sees it: the record, node and metrics of its latest try."""

    job: JobRecord
    node: ManagedNode | None
    """The node with the job's name, which may have gone on to another try."""
    is_of_this_start: bool
    progress: TrialProgress


class TrialVersions(Struct, frozen=True, gc=False):
    """Which code, data and settings each trial ran with, and which of those are up to date."""

    by_job: Mapping[str, bytes]
    """The `trial_version_key` of each job, by the job's id."""
    current: frozenset[bytes]
    stale_jobs: frozenset[str] = frozenset()


class PruningDecision(Struct, frozen=True, gc=False):
    """The result of comparing a sweep's trials once: the poor trials, and requests to stop them."""

    losers: frozenset[TryKey] = frozenset()
    requests: tuple[OrderNodes, ...] = ()


def latest_try_key(job: JobRecord) -> TryKey:
    """Return (record id, attempt, start number), which identifies the job's latest try."""
    return job.id, job.attempt, job.life


def trial_version_key(made: MadeFrom) -> bytes:
    """Return a key that is equal for trials with the same code, shared inputs and settings."""
    inputs = {name: data for name, data in (made.inputs or {}).items() if name != OWN_FILES}
    settings = made.settings and replace(made.settings, outputs=None)
    return msgspec.msgpack.encode(replace(made, inputs=inputs, settings=settings))


def has_comparable_metrics(trial: SweepTrial) -> bool:
    """Return whether pruning compares this trial: it is running, has succeeded or was pruned."""
    if node := _node_running_trial(trial):
        return life_of(node).phase is RUNNING or life_of(node).has_succeeded
    return trial.job.outcome == "succeeded" or trial.job.pruned is not None


def may_prune_trial(trial: SweepTrial, desired: ExpandedShape) -> bool:
    """Return whether pruning may stop this trial if its metrics are poor."""
    node = _node_running_trial(trial)
    # Prune only ready nodes.  After a takeover, a trial that is not reconnected yet may have
    # trained far beyond the metrics that are known here.
    return node is not None and node.record.ready and may_be_pruned(node, desired)


def decide_pruning(
    prune: Prune,
    trials: Sequence[SweepTrial],
    origins: TrialVersions,
    desired: ExpandedShape,
    previous: PruningDecision,
) -> PruningDecision:
    """Compare the trials, and cancel those that are poor now and were poor in `previous` too.

    Waiting for a second comparison gives a trial's final metrics or exit report time to arrive.
    """
    losers = set()
    requests = []
    for cohort in _split_into_comparable_sets(
        prune, filter(has_comparable_metrics, trials), origins
    ):
        values = {name: trial.progress.rungs.values for name, trial in cohort.items()}
        running = [name for name, trial in cohort.items() if may_prune_trial(trial, desired)]
        going_on = {name for name in running if cohort[name].progress.goes_on}
        for name, cause in trials_to_prune(prune, values, running, going_on).items():
            job = cohort[name].job
            losers.add(latest_try_key(job))
            if latest_try_key(job) in previous.losers:
                requests.append(
                    OrderNodes("cancel", (name,), attempt=job.attempt, pruned=cause, life=job.life)
                )
    return PruningDecision(frozenset(losers), tuple(requests))


def _split_into_comparable_sets(
    prune: Prune, trials: Iterable[SweepTrial], origins: TrialVersions
) -> Iterable[dict[str, SweepTrial]]:
    """Split the trials into sets within which pruning compares them, each keyed by node name.

    The trials of a set share their version of code, data and settings, and their values of the
    matrix keys in `prune.within`.
    """
    cohorts: dict[object, dict[str, SweepTrial]] = {}
    for trial in trials:
        job = trial.job
        origin = origins.by_job[job.id]
        is_current = origin in origins.current
        # A trial with the current code and settings is compared unless it is stale, for example
        # because its own input files changed.  Any other trial is compared only if this `up`
        # started it.
        is_compared = job.id not in origins.stale_jobs if is_current else trial.is_of_this_start
        if is_compared:
            key = None if is_current else origin, prune.comparison_group_values(job.values)
            cohorts.setdefault(key, {})[job.node] = trial
    return cohorts.values()


def _node_running_trial(trial: SweepTrial) -> ManagedNode | None:
    """Return the node of an unfinished trial, unless that node has gone on to another try."""
    job, node = trial.job, trial.node
    if node is None or job.outcome != "started" or not trial.is_of_this_start:
        return None
    is_same_try = node.life and (node.attempt, node.life.number) == (job.attempt, job.life)
    return node if is_same_try else None
