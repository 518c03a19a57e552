"""Finds the results of earlier steps that a recorded job was given.

A job's record has only a digest of them.  So the times in the records suggest which results those
were, and a suggestion counts only if it has that digest.
"""

from collections.abc import Iterator, Sequence

from cluster_reconciler.actors.records.reader import RecordedStart
from cluster_reconciler.messages.records import EarlierStep, JobRecord, earlier_step, task_key


def results_read(
    job: JobRecord, group: str, step: EarlierStep, starts: Sequence[RecordedStart]
) -> list[JobRecord] | None:
    """Return the results of `group` that the job has got, or None if the records cannot tell.

    `step` is what the job's record says about that group.
    """
    if step.results is None:
        return None
    for start in (start for start in starts if job.id in start.jobs):
        for results in _candidates(job, group, start):
            by_task = {result.task: result for result in results}
            if earlier_step(by_task, by_task).results == step.results:
                return sorted(by_task.values(), key=lambda each: (len(each.node), each.node))
    return None


def _candidates(job: JobRecord, group: str, start: RecordedStart) -> Iterator[list[JobRecord]]:
    """Yield the lists of successes that the job may have got, the likeliest list first.

    Within a list, the last record of a task counts.
    """
    done = [r for r in start.jobs.values() if r.group == group and r.outcome == "succeeded"]
    kept = [result for result in done if result.start != start.record.id]
    made = [result for result in done if result.start == start.record.id]
    # A start's record has only its final tasks, but `apply` may have removed some after the job.
    groups = (each for each in start.record.groups if each.name == group)
    final = {task_key(group, *task) for each in groups for task in each.tasks.items()}
    in_time = [r for r in made if not (r.began_at and job.began_at and r.began_at > job.began_at)]
    first = [*reversed(kept + in_time)]  # A retry finds the files that its machine got at first.
    for results in kept + in_time, first, kept + made:
        yield [result for result in results if result.task in final]
        yield results
