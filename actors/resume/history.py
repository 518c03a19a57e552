"""Chooses which record stands for each task among a run's starts, and numbers the rows.  No I/O."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

from msgspec import Struct

from cluster_reconciler.actors.records.reader import RecordedStart
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.matrix import Row, identity_of
from cluster_reconciler.messages.records import JobRecord, TaskKey, task_key

NUMBER_DIGITS_MAX = 6


class StandingJobs(Struct, frozen=True):
    """The records of the earlier jobs whose results or files a resumed run can build on."""

    records: dict[TaskKey, JobRecord]
    """The records, beginning with those of the latest start."""
    asked_again: set[TaskKey]
    """The successes that a later start set out to repeat, without getting to them.  That start may
    have been a mistake, so they still count if they are known to be current.
    """
    false_starts: dict[TaskKey, JobRecord] = {}
    """The failures that were passed over.  Each stands unless an earlier success still counts."""


def standing_in(
    starts: Sequence[RecordedStart],
    asked: Iterable[TaskKey] = (),
    *,
    past_false_starts: bool = False,
) -> StandingJobs:
    """Choose, for each task, the earlier job whose result or files a resumed run can build on.

    `starts` has the records of each `up` command so far, oldest first.  The tasks in `asked` count
    as requested by the last `up`, which puts their older results in doubt.  With
    `past_false_starts`, a job that failed before its command began only puts them in doubt too.
    """
    standing, closed, wanted_later = StandingJobs({}, set()), set[TaskKey](), set[TaskKey]()
    anew: set[TaskKey] = set()
    has_begun_anew = False
    for start, latest, wanted in _with_tasks(reversed(starts)):
        # A plain `up` of nothing but finished tasks is no mistake: the user wants new results.
        if all(task in latest and latest[task].is_settled for task in anew):
            closed |= anew
        false_starts = _false_starts_in(start) if past_false_starts else set()
        for task, job in latest.items():
            if task in closed or not _has_left_something(job):
                continue
            if task in false_starts:
                if task not in wanted_later:
                    standing.false_starts[task] = job
                wanted_later.add(task)
                continue
            closed.add(task)
            if job.outcome == "cancelled" and has_begun_anew:
                continue  # A plain `up` undoes all cancellations, even of rows that it lacks.
            if task not in wanted_later:
                standing.records[task] = job
            elif job.outcome == "succeeded":
                standing.records[task] = job
                standing.asked_again.add(task)
        wanted_later.update(wanted, asked)
        anew = set() if start.record.is_continuation else wanted
        has_begun_anew |= not start.record.is_continuation
        if not any(group.rows for group in start.record.groups):  # No matrix can have grown.
            closed |= anew
    for task, job in starts[-1].latest().items() if starts else ():
        if job.outcome == "started":  # It may still run, with code or data that is out of date.
            standing.records.setdefault(task, job)
    return standing


def _with_tasks(
    starts: Iterable[RecordedStart],
) -> Iterator[tuple[RecordedStart, dict[TaskKey, JobRecord], set[TaskKey]]]:
    """Yield each start with its `latest()` and its `tasks_of`, reusing what starts share."""
    tasks: dict[int, TaskKey] = {}  # By `id`, because the starts that keep a job share its record.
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


def numbered(
    shape: ClusterShape,
    starts: Sequence[RecordedStart],
    records: Mapping[TaskKey, JobRecord],
    wanted: Container[TaskKey],
) -> ClusterShape:
    """Return the shape with its `matrix` rows numbered as in earlier runs.

    A node's name includes its row number, so this keeps the names stable.  If two successful tasks
    had the same number, the older task gets an unused one.  `wanted` has the shape's tasks.
    """

    def rows_of(name: str) -> tuple[Row, ...]:
        pasts = [g.rows for start in starts for g in start.record.groups if g.name == name]
        last = pasts[-1] if pasts else ()
        removed = {identity_of(row) for row in last if task_key(name, "", row) not in wanted}
        rows: dict[int, Row] = {}
        displaced = []
        for task, job in records.items():
            if job.group != name or not job.values:
                continue
            if task in wanted or identity_of(job.values) in removed:
                number = _number_of(job.node)
                is_taken = number is None or rows.setdefault(number, job.values) != job.values
                if is_taken and job.is_settled:
                    displaced.append(job.values)
        placed = {*map(identity_of, (*rows.values(), *displaced))}
        for number, row in enumerate(last):
            if row and identity_of(row) not in placed:
                rows.setdefault(number, row)
                placed.add(identity_of(row))
        rows.update(enumerate(displaced, max([max(rows, default=-1) + 1, *map(len, pasts)])))
        size = max(rows, default=-1) + 1
        if name in shape.added_rows():  # A row that is added later must get an unused folder.
            size = max([size, *map(len, pasts)])
        return tuple(rows.get(number, {}) for number in range(size))

    return shape.with_rows({name: rows_of(name) for name in shape.rows})


def with_lost_rows(shape: ClusterShape, start: RecordedStart) -> ClusterShape:
    """Complete the open matrices of a damaged state file from the records of its `start`."""
    groups = {group.name: group for group in start.record.groups}
    for name in shape.added_rows().keys() & groups.keys():
        group, jobs = groups[name], [job for job in start.jobs.values() if job.group == name]
        rows = dict(enumerate(group.rows))
        rows |= {n: job.values for job in jobs if (n := _number_of(job.node)) is not None}
        rows |= {n: row for n, row in enumerate(shape.rows.get(name, ())) if row}
        tasks = group.tasks | {job.node: job.values for job in jobs if job.start == start.record.id}
        matrix = {identity_of(row): row for row in tasks.values() if row}
        known = tuple(rows.get(number, {}) for number in range(max(rows, default=-1) + 1))
        shape = shape.with_added_rows({name: tuple(matrix.values())}).with_rows({name: known})
    return shape


def _number_of(node: str) -> int | None:
    digits = node.rpartition("-")[2]
    return int(digits) if digits.isdecimal() and len(digits) <= NUMBER_DIGITS_MAX else None


def _false_starts_in(start: RecordedStart) -> set[TaskKey]:
    """Return the tasks that only failed in this start, without running or saving anything."""
    tasks, others = set[TaskKey](), set[TaskKey]()
    for job in start.jobs.values():
        has_files = job.outputs or job.checkpoint
        is_false_start = job.outcome == "failed" and job.never_ran and not has_files
        (tasks if is_false_start else others).add(job.task)
    return tasks - others


def _has_left_something(job: JobRecord) -> bool:
    """Return whether the job has a result, saved files, or superseded an earlier success."""
    is_final = job.outcome in {"succeeded", "failed", "cancelled"}
    return is_final or bool(job.outputs or job.checkpoint or job.replaces or job.is_exempt)
