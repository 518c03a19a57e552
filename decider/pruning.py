"""Decides which running trials of a sweep are pruned: successive halving that only stops.

The rungs are at the steps `after`, twice that, four times, and so on.  A trial is compared only at
its latest rung, with every trial that has reached that rung so far.  So no trial waits for another.

A rung may be the last step, where stopping a trial would save nothing and lose its model.  So a
trial is pruned only once it, or another, has shown that the training goes on beyond the rung.
With `last_step`, the user says how far the training goes.
"""

from bisect import bisect_left
from collections.abc import Container, Iterable, Mapping, Sequence
from math import inf, isfinite

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.messages.lifecycle import (
    STEP_TOLERANCE,
    TRIALS_MIN,
    Prune,
    Pruned,
    normalize_training_step,
)
from cluster_reconciler.messages.records import JobRecord, Obstacle, Rungs, RungValues


class MetricCurve(Struct, frozen=True, gc=False):
    """The points at which a trial has reported its metric."""

    steps: Sequence[float]
    values: Sequence[float]
    latest_step: float
    """The step that the try has reached.  A printed step may be ahead of the points."""
    since: float = -inf
    """The step from which the points are the latest try's own, if that may continue another."""
    has_fallen: bool = False
    """Whether the step has gone back.  The points are then those from before the fall."""
    step_of_others: float = -inf
    """The step of the summary's latest row, which may lack the metric, as a final test does."""
    steps_per_epoch: float | None = None


class TrialProgress(Struct, frozen=True, gc=False):
    """What pruning knows about one try of a trial, such as its metric at each comparison step."""

    rungs: Rungs
    inherited: RungValues = {}
    """The values that an earlier reconciler has read."""
    goes_on: bool = False
    first_seen_at: float = inf
    """The step of the try's latest report, at the time when it first had a value at a rung."""


def recorded_progress(job: JobRecord, basis: str) -> TrialProgress:
    """Restore from a trial's stored record the metric values that pruning compares.

    `basis` is a digest of the settings by which metrics are read.  Values that were read with other
    settings are dropped.
    """
    rungs = job.rungs if job.rungs and job.rungs.basis == basis else Rungs(basis)
    return TrialProgress(rungs, rungs.values, first_seen_at=-inf if rungs.values else inf)


def is_progress_final(job: JobRecord, progress: TrialProgress) -> bool:
    """Return whether pruning should ignore any further metrics from this try.

    Metrics that a pruned trial reports while it stops must not affect which others are pruned.
    """
    return progress.rungs.is_final or bool(job.pruned and progress.rungs.values)


def update_trial_progress(
    prune: Prune, job: JobRecord, progress: TrialProgress, curve: MetricCurve | Obstacle
) -> TrialProgress:
    """Return what pruning knows about a trial, updated from the metrics that it has reported.

    `curve` holds those metrics, or the reason why they could not be read.
    """
    has_succeeded = job.outcome == "succeeded"
    # Mark the metrics as final once the trial has succeeded, or was pruned and has exited.
    # `job.pruned` alone is not enough, because it is set while the trial still runs.
    rungs = replace(progress.rungs, is_final=has_succeeded or bool(job.pruned and job.ended_at))
    if isinstance(curve, Obstacle):
        # The metrics could not be read.  Keep the earlier `rungs.values`, because the file with the
        # metrics might be missing for only a moment.
        obstacle = curve if has_succeeded and not rungs.values else None
        return replace(progress, rungs=replace(rungs, obstacle=obstacle))
    values: RungValues = {}
    # Ignore a running trial whose training step has decreased, since its progress is unknown.
    if has_succeeded or not curve.has_fallen:
        values = rung_values(prune, curve.steps, curve.values, progress.inherited, curve.since)
    first_seen_at = min(progress.first_seen_at, curve.steps[-1] if values else inf)
    obstacle = _pruning_obstacle(prune, curve, values, first_seen_at) if has_succeeded else None
    rungs = replace(rungs, values=values, obstacle=obstacle, steps_per_epoch=curve.steps_per_epoch)
    reached = curve.latest_step
    if prune.last_step is not None:
        reached = max(reached, curve.step_of_others)
    is_going_on = trains_beyond_rung(prune, values, curve.steps, reached)
    return TrialProgress(rungs, progress.inherited, is_going_on, first_seen_at)


def _pruning_obstacle(
    prune: Prune, curve: MetricCurve, values: RungValues, first_seen_at: float
) -> Obstacle | None:
    """Return why a successful trial's metrics were of no use for pruning it, or else None.

    For example, the trial was too short, or its metrics appeared only at its end.
    """
    if curve.has_fallen:
        return Obstacle.STEP_FELL
    if not values:
        return Obstacle.RETRIED if curve.since > prune.after else Obstacle.TOO_SHORT
    if _first_index_at_rung(curve.steps, prune.after) == len(curve.steps) - 1:
        return Obstacle.TOO_SHORT
    return Obstacle.LATE_METRICS if first_seen_at == curve.steps[-1] else None


def rung_values(
    prune: Prune,
    steps: Sequence[float],
    values: Sequence[float],
    known: RungValues,
    since: float = -inf,
) -> RungValues:
    """Return a try's best metric up to each rung, a training step at which trials are compared.

    The try's first report at or after the rung is the last that counts.
    `steps` must increase.  A rung has no value if the try reported nothing before the next one.
    `known` has values of the same try that were read earlier, perhaps from lines that are now gone.
    `since` is the first step of a try that may continue another.  The points before it are not its
    own, and it has not passed the rungs before it.
    """
    own = bisect_left(steps, since)
    best_of = min if prune.minimize else max
    found: RungValues = {}
    rung = prune.after
    while (first := _first_index_at_rung(steps, rung)) < len(steps):
        if rung in known:
            found[rung] = known[rung]
        elif since <= rung and first < _first_index_at_rung(steps, 2 * rung):
            found[rung] = None
            if isfinite(values[first]):
                earlier = (value for value in found.values() if value is not None)
                found[rung] = best_of([*earlier, *filter(isfinite, values[own : first + 1])])
        rung = normalize_training_step(2 * rung)
    return found


def _first_index_at_rung(steps: Sequence[float], rung: float) -> int:
    """Return the index of the first step at or after the comparison step `rung`, or the length."""
    return bisect_left(steps, rung - STEP_TOLERANCE)


def trains_beyond_rung(
    prune: Prune, values: RungValues, steps: Sequence[float], latest_step: float
) -> bool:
    """Return whether a trial is known to train beyond its latest comparison step (rung).

    Without `last_step`, it must have got beyond the report that gave its value at that rung.
    `steps` are those of the metric's reports.  `latest_step` may have come without the metric.
    """
    if not values:
        return False
    if prune.last_step is not None:
        return latest_step < prune.last_step - STEP_TOLERANCE
    first = _first_index_at_rung(steps, max(values))
    return first < len(steps) and steps[first] < latest_step


def trials_to_prune(
    prune: Prune, trials: Mapping[str, RungValues], running: Iterable[str], going_on: Container[str]
) -> dict[str, Pruned]:
    """Return the `running` trials to stop early, because at least half of the trials do better.

    Each trial is judged at its latest rung, a training step at which trials are compared.

    A trial whose value is not finite loses to any finite value.

    `trials` has the values of all trials that may be compared, including the running ones.  With
    `last_step`, or at the highest rung that any has reached, only the trials in `going_on` can
    lose.  See `trains_beyond_rung`.
    """
    scores: dict[float, list[float]] = {}
    for of_trial in trials.values():
        for rung, value in of_trial.items():
            scores.setdefault(rung, []).append(_ranking_score(prune, value))
    for at_rung in scores.values():
        at_rung.sort()
    pruned = {}
    for name in running:
        if not trials[name]:
            continue
        rung = max(trials[name])
        if name not in going_on and (prune.last_step is not None or rung == max(scores)):
            continue
        value = trials[name][rung]
        among = len(scores[rung])
        better = bisect_left(scores[rung], _ranking_score(prune, value))
        if among >= TRIALS_MIN and (2 * better >= among or (value is None and better)):
            pruned[name] = Pruned(prune.number, rung, value, rank=better + 1, among=among)
    return pruned


def _ranking_score(prune: Prune, value: float | None) -> float:
    """Return a number that is lower for a better value."""
    if value is None:
        return inf
    return value if prune.minimize else -value
