"""Chooses which record stands for each task among a run's starts, and numbers the rows.  No I/O."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse

from msgspec import Struct

from cluster_reconciler.actors.results.records.reader import RecordedStart
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.matrix import Row, row_identity
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key

NUMBER_DIGITS_MAX = 6


class ReusableJobs(Struct, frozen=True):
    """The records of the earlier jobs whose results or files a resumed run can build on."""

    records: dict[TaskKey, JobRecord]
    """The records, beginning with those of the latest start."""
    asked_again: set[TaskKey]
    """The successes and pruned trials that a later start set out to repeat, without getting to
    them.  That start may have been a mistake, so they still count if they are known to be current.
    """
    false_starts: dict[TaskKey, JobRecord] = {}
    """The failures that were passed over.  Each stands unless an earlier success still counts."""


class _TriesSinceSuccess(Struct, frozen=True):
    """A task's unsuccessful jobs since its last success, within one `up` command."""

    jobs: list[JobRecord]
    success: JobRecord | None
    """The task's last success, if the same call of `up` produced or kept it."""
    is_of_plain_up: bool

    def leaves_success_valid(self, precedes_plain_up: bool) -> bool:
        """Return whether the task's earlier result may be reused despite these unsuccessful tries.

        The tries must not have been able to damage its files.  `precedes_plain_up` means that an
        `up` which did not resume came after them.
        """
        if self.success and not all(job.earlier_success for job in self.jobs):
            # `earlier_success` says whether the user discarded the success by asking for a rerun.
            # Releases up to 0.8.0 did not record that field, so assume the worst if it is empty.
            return False
        has_run = self.success is not None or not all(job.never_ran for job in self.jobs)
        if has_run and (self.is_of_plain_up or precedes_plain_up):
            return False
        has_tried = any(job.earlier_success or job.never_ran for job in self.jobs)
        return has_tried and all(map(_leaves_earlier_result_intact, self.jobs))

    @property
    def invalidates_earlier_success(self) -> bool:
        """Return whether these tries prevent the task's earlier success from being reused.

        `reusable_jobs` has a separate rule for an interrupted `up` without `--resume`, which the
        user may have run by mistake.
        """
        states = {job.earlier_success for job in self.jobs}
        if self.success:
            return states != {""}
        return not (self.is_of_plain_up or states <= {"", "kept"})


def reusable_jobs(
    starts: Sequence[RecordedStart],
    asked: Iterable[TaskKey] = (),
    *,
    past_false_starts: bool = False,
) -> ReusableJobs:
    """Choose, for each task, the earlier job whose result or files a resumed run can build on.

    `starts` has the records of each `up` command so far, oldest first.  The tasks in `asked` count
    as requested by the last `up`, which puts their older results in doubt.  With
    `past_false_starts`, a false start (see `records/false_starts.py`) only puts them in doubt too.
    """
    standing, closed, wanted_later = ReusableJobs({}, set()), set[TaskKey](), set[TaskKey]()
    anew: set[TaskKey] = set()
    anew_later: set[TaskKey] = set()
    has_begun_anew = False
    for start, latest, wanted in _with_latest_jobs_and_tasks(reversed(starts)):
        # The loop goes back in time.  If the `up` after `start` had no `--resume`, `anew` holds its
        # tasks.
        if all(task in latest and latest[task].is_succeeded_or_cancelled for task in anew):
            # All those tasks had already finished, so the user clearly wanted new results.  Ignore
            # their old ones.
            closed |= anew
        repeats = _tries_since_success_by_task(start)
        for task in filterfalse(closed.__contains__, latest):
            job = latest[task]
            repeat = repeats.get(task)
            if past_false_starts and repeat and repeat.leaves_success_valid(task in anew_later):
                if task not in wanted_later:
                    standing.false_starts[task] = job
                wanted_later.add(task)
                if repeat.success is None:
                    continue
                job = repeat.success
            elif not _affects_resume(job):
                if repeat and repeat.invalidates_earlier_success:
                    closed.add(task)
                continue
            closed.add(task)
            if job.outcome == "cancelled" and has_begun_anew:
                # Ignore the cancellation.  A later `up` without `--resume` undoes all
                # cancellations, even for rows that were not in its matrix.
                continue
            if task not in wanted_later:
                standing.records[task] = job
            elif job.is_succeeded_or_pruned:
                standing.records[task] = job
                standing.asked_again.add(task)
        wanted_later.update(wanted, asked)
        anew = set() if start.record.is_continuation else wanted
        anew_later |= anew
        has_begun_anew |= not start.record.is_continuation
        # An `up` without `--resume` starts its tasks (`anew`) afresh, so ignore their older
        # results.  Sweeps are exempt, because the user might only have meant to add rows.
        if not any(group.rows for group in start.record.groups):
            closed |= anew
    # Also return the unfinished jobs of the latest `up`.  They might still be running, so the
    # caller must check whether their code or data has changed.
    jobs = starts[-1].latest_job_records() if starts else {}
    started = {task: job for task, job in jobs.items() if job.outcome == "started"}
    standing.records.update({t: job for t, job in started.items() if t not in standing.records})
    return standing


def has_restorable_success(starts: Sequence[RecordedStart]) -> bool:
    """Return whether a task succeeded before later tries failed at once or never ran.

    Undoing the edit that caused those tries could then restore the result.
    """
    standing = reusable_jobs(starts, past_false_starts=True)
    return not standing.asked_again.isdisjoint(standing.false_starts)


def _with_latest_jobs_and_tasks(
    starts: Iterable[RecordedStart],
) -> Iterator[tuple[RecordedStart, dict[TaskKey, JobRecord], set[TaskKey]]]:
    """Yield each recorded call of `up` together with its jobs and tasks.

    The second item maps each task to the last job that the call recorded for it.  The third has all
    tasks that the call was asked to run, including those that never began.
    """
    # Cache `job.task` by object identity.  A reused job appears as the same object in many
    # `starts`, so its task is computed only once.
    tasks: dict[int, TaskKey] = {}
    listed, wanted = None, set[TaskKey]()
    for start in starts:
        jobs = start.jobs.values()
        tasks |= {id(job): job.task for job in jobs if id(job) not in tasks}
        if (own := [(group.name, group.tasks) for group in start.record.groups]) != listed:
            listed, wanted = own, tasks_of(start)
        yield start, {tasks[id(job)]: job for job in jobs}, wanted


def tasks_of(start: RecordedStart) -> set[TaskKey]:
    """Return all tasks that one `up` command was asked to run, even those that never began."""
    groups = start.record.groups
    return {task_key(group.name, *task) for group in groups for task in group.tasks.items()}


def with_stable_row_numbers(
    shape: ClusterShape,
    starts: Sequence[RecordedStart],
    records: Mapping[TaskKey, JobRecord],
    wanted: Container[TaskKey],
) -> ClusterShape:
    """Return the shape with its `matrix` rows numbered as in earlier runs.

    A node's name includes its row number, so this keeps the names stable.  If two successful tasks
    had the same number, the older task gets an unused one.  `wanted` has the shape's tasks.
    """

    def numbered_rows(name: str) -> tuple[Row, ...]:
        """Return the group's earlier matrix rows, each at the index in its node's name.

        For example, the row of `trial-7` is at index 7.  An unused index holds {}.
        """
        pasts = [g.rows for start in starts for g in start.record.groups if g.name == name]
        last = pasts[-1] if pasts else ()
        removed = {row_identity(row) for row in last if task_key(name, "", row) not in wanted}
        rows: dict[int, Row] = {}
        displaced = []
        for task, job in records.items():
            if job.group != name or not job.values:
                continue
            if task in wanted or row_identity(job.values) in removed:
                number = _row_number_in_name(job.node)
                is_taken = number is None or rows.setdefault(number, job.values) != job.values
                if is_taken and job.is_succeeded_or_cancelled:
                    displaced.append(job.values)
        placed = {*map(row_identity, (*rows.values(), *displaced))}
        for number, row in enumerate(last):
            if row and row_identity(row) not in placed:
                rows.setdefault(number, row)
                placed.add(row_identity(row))
        rows.update(enumerate(displaced, max([max(rows, default=-1) + 1, *map(len, pasts)])))
        size = max(rows, default=-1) + 1
        # Pad an open matrix to its largest earlier size.  A row that is added later then gets a new
        # number, and so an unused outputs folder.
        if name in shape.added_rows():
            size = max([size, *map(len, pasts)])
        return tuple(rows.get(number, {}) for number in range(size))

    return shape.with_rows({name: numbered_rows(name) for name in shape.rows})


def with_recovered_open_rows(shape: ClusterShape, start: RecordedStart) -> ClusterShape:
    """Return the shape with the rows of its open matrices recovered from the records in `start`.

    This is needed when a damaged state file has lost those rows.
    """
    groups = {group.name: group for group in start.record.groups}
    for name in shape.added_rows().keys() & groups.keys():
        group, jobs = groups[name], [job for job in start.jobs.values() if job.group == name]
        rows = dict(enumerate(group.rows))
        rows |= {n: job.values for job in jobs if (n := _row_number_in_name(job.node)) is not None}
        rows |= {n: row for n, row in enumerate(shape.rows.get(name, ())) if row}
        tasks = group.tasks | {job.node: job.values for job in jobs if job.start == start.record.id}
        matrix = {row_identity(row): row for row in tasks.values() if row}
        known = tuple(rows.get(number, {}) for number in range(max(rows, default=-1) + 1))
        shape = shape.with_added_rows({name: tuple(matrix.values())}).with_rows({name: known})
    return shape


def _row_number_in_name(node: str) -> int | None:
    """Return the number at the end of a node's name, such as 7 for `trial-7`, or None."""
    digits = node.rpartition("-")[2]
    return int(digits) if digits.isdecimal() and len(digits) <= NUMBER_DIGITS_MAX else None


def _tries_since_success_by_task(start: RecordedStart) -> dict[TaskKey, _TriesSinceSuccess]:
    """Return, for each task, the unsuccessful jobs that one `up` ran after its last success."""
    if all(job.outcome == "succeeded" for job in start.jobs.values()):
        return {}
    successes: dict[TaskKey, JobRecord] = {}
    later: dict[TaskKey, list[JobRecord]] = {}
    for job in start.jobs.values():
        task = job.task
        if job.outcome == "succeeded":
            successes[task] = job
            later.pop(task, None)
        else:
            later.setdefault(task, []).append(job)
    is_plain = not start.record.is_continuation
    return {
        task: _TriesSinceSuccess(jobs, successes.get(task), is_plain and task not in successes)
        for task, jobs in later.items()
    }


def _leaves_earlier_result_intact(job: JobRecord) -> bool:
    """Return whether this unsuccessful job cannot have damaged the task's earlier result."""
    if job.outputs or job.checkpoint or job.outcome == "cancelled":
        return False
    if job.earlier_success:
        return job.earlier_success == "kept"
    if job.outcome == "failed":
        return job.never_ran
    return not (job.began_at or _affects_resume(job))


def _affects_resume(job: JobRecord) -> bool:
    """Return whether the job has ended, has saved files, or has replaced an earlier success."""
    is_final = job.outcome in {"succeeded", "failed", "cancelled"}
    return is_final or bool(job.outputs or job.checkpoint or job.replaces or job.is_exempt)
