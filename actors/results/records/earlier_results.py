"""Finds the results of earlier steps that a recorded job was given.

A job's record has only a digest of them.  So the times in the records suggest which results those
were, and a suggestion counts only if it has that digest.
"""

from collections.abc import Iterator, Sequence

from cluster_reconciler.actors.results.records.reader import RecordedStart
from cluster_reconciler.messages.records import EarlierStep, JobRecord, hash_earlier_step, task_key


def results_given_to_job(
    job: JobRecord, group: str, step: EarlierStep, starts: Sequence[RecordedStart]
) -> list[JobRecord] | None:
    """Return the results that `job` received from the earlier step `group`, or None if unknown.

    `step` is what the job's record says about that group.
    """
    if step.results is None:
        return None
    for start in (start for start in starts if job.id in start.jobs):
        for results in _candidate_result_sets(job, group, start):
            by_task = {result.task: result for result in results}
            if hash_earlier_step(by_task, by_task).results == step.results:
                return sorted(by_task.values(), key=lambda each: (len(each.node), each.node))
    return None


def _candidate_result_sets(
    job: JobRecord, group: str, start: RecordedStart
) -> Iterator[list[JobRecord]]:
    """Yield guesses at which results of `group` the job received as input, the likeliest first.

    Within a list, the last record of a task counts.
    """
    done = [r for r in start.jobs.values() if r.group == group and r.outcome == "succeeded"]
    kept = [result for result in done if result.start != start.record.id]
    made = [result for result in done if result.start == start.record.id]
    # Collect the tasks that the group still had when the run ended.
    groups = (each for each in start.record.groups if each.name == group)
    final = {task_key(group, *task) for each in groups for task in each.tasks.items()}
    in_time = [r for r in made if not (r.began_at and job.began_at and r.began_at > job.began_at)]
    # A retried job keeps the inputs of its first try, which might be older results.  To cover that
    # case, reverse the list, so that each task's oldest result is the one that counts.
    first = [*reversed(kept + in_time)]
    for results in kept + in_time, first, kept + made:
        # `apply` might have removed tasks before or after the job ran.  Try both cases: first
        # without the removed tasks, and then with them.
        yield [result for result in results if result.task in final]
        yield results
