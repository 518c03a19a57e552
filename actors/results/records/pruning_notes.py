"""Explains from the trials' records what `prune` has done, or why it could do nothing."""

from collections.abc import Iterable, Iterator, Sequence
from typing import assert_never

from cluster_reconciler.actors.results.records.format import GroupRecord
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages.addresses import natural_sort_key
from cluster_reconciler.messages.lifecycle import TRIALS_MIN, Prune
from cluster_reconciler.messages.records import JobRecord, Obstacle, Rungs

EPOCH_RATIO_MAX = 1.2
"""Epochs whose lengths differ by no more than this factor are taken as equally long."""


def describe_pruning(
    group: GroupRecord, prune: Prune, jobs: Sequence[JobRecord], *, with_count: bool
) -> Iterator[str]:
    """Yield lines that say how many of the group's trials were pruned, or why none was.

    `jobs` has the latest record of each trial.
    """
    pruned = sum(job.pruned is not None for job in jobs)
    is_printed = prune.number in group.scalars
    causes = describe_pruning_obstacles(
        prune, jobs, is_printed=is_printed, only_uncompared=bool(pruned)
    )
    if pruned:
        if with_count:
            yield f"pruned {pruned} of {len(group.tasks)} trials"
        yield from causes.values()
    elif causes:
        yield from (f"no trial was pruned: {cause}" for cause in causes.values())
    elif sum(job.outcome != "started" for job in jobs) >= len(group.tasks):
        yield f"no trial was pruned{_why_none_pruned(prune, jobs)}"
    if note := unequal_epochs_text(prune, jobs):
        yield note


def _why_none_pruned(prune: Prune, jobs: Sequence[JobRecord]) -> str:
    """Return the text to append to "no trial was pruned", or "" if the records are incomplete."""
    succeeded = [job for job in jobs if job.outcome == "succeeded"]
    if not all(job.rungs and job.rungs.is_final for job in succeeded):
        return ""
    if all(len(alike) < TRIALS_MIN for alike in _metrics_of_comparable_trials(prune, succeeded)):
        same = f" with the same {', '.join(prune.within)}" if prune.within else ""
        return f": a comparison needs {TRIALS_MIN} trials{same}, and fewer have succeeded"
    remedy = "; to stop trials sooner, set prune.last_step" if prune.last_step is None else ""
    return f": none was in the worse half while it could still be stopped{remedy}"


def describe_pruning_obstacles(
    prune: Prune, jobs: Iterable[JobRecord], *, is_printed: bool, only_uncompared: bool
) -> dict[Obstacle, str]:
    """Return a message for each problem that prevented pruning, such as a missing metric.

    Only successful trials count.  With `only_uncompared`, skip trials that have reported some
    values for comparison.
    """
    nodes: dict[Obstacle, list[str]] = {}
    for job in jobs:
        if job.outcome != "succeeded" or not (job.rungs and job.rungs.obstacle):
            continue
        if not (only_uncompared and job.rungs.values):
            nodes.setdefault(job.rungs.obstacle, []).append(job.node)
    texts = {}
    for obstacle, names in nodes.items():
        cause, remedy = _cause_and_remedy(obstacle, prune, is_printed=is_printed)
        texts[obstacle] = (
            f"{join_first_few(sorted(names, key=natural_sort_key), 2)} {cause}; {remedy}"
        )
    return texts


def _cause_and_remedy(obstacle: Obstacle, prune: Prune, *, is_printed: bool) -> tuple[str, str]:
    """Return two texts for the user: why a trial could not be pruned, and how to fix that."""
    metric, step = prune.number, prune.step_name
    match obstacle:
        case Obstacle.NO_METRIC | Obstacle.NO_STEP:
            missing = metric if obstacle is Obstacle.NO_METRIC else f"the {step} of {metric}"
            remedy = f"the summary needs rows with the columns {step} and {metric}"
            if is_printed:
                remedy = "compare the log with the patterns in scalars"
            return f"ended without reporting {missing}", remedy
        case Obstacle.STEP_FELL:
            remedy = 'set prune.step to a counter that only rises, such as "epoch"'
            return "reported a step that started over", remedy
        case Obstacle.TOO_SHORT:
            cause = f"reported no {metric} beyond the first comparison, at {step} {prune.after}"
            return cause, "lower prune.after"
        case Obstacle.RETRIED:
            remedy = "only the metrics of a trial's latest try are compared"
            return "missed the comparisons after a retry", remedy
        case Obstacle.LATE_METRICS:
            remedy = "flush the summary file after each row"
            if is_printed:
                remedy = "flush the output, also in pipes (grep --line-buffered)"
            cause = f"had finished training by the time that {metric} was read"
            return cause, f"{remedy}, and keep a reconciler running"
        case _:
            assert_never(obstacle)


def unequal_epochs_text(prune: Prune, jobs: Iterable[JobRecord]) -> str | None:
    """Return a note if trials are compared by steps, although their epochs differ in length."""
    for alike in () if prune.step else _metrics_of_comparable_trials(prune, jobs):
        lengths = [rungs.steps_per_epoch for rungs in alike if rungs.steps_per_epoch]
        if lengths and max(lengths) > EPOCH_RATIO_MAX * min(lengths):
            return (
                "the trials differ in their steps per epoch, so comparing them at the same step "
                'may prune the best one; set prune.step = "epoch" and give prune.after in epochs'
            )
    return None


def _metrics_of_comparable_trials(prune: Prune, jobs: Iterable[JobRecord]) -> Iterable[list[Rungs]]:
    """Return the trials' metrics for pruning, in groups of trials that are compared together."""
    alike: dict[object, list[Rungs]] = {}
    for job in jobs:
        if job.rungs:
            alike.setdefault(prune.comparison_group_values(job.values), []).append(job.rungs)
    return alike.values()
