"""Judges the laws of failed tries by what the jobs have witnessed.  No product code."""

from pathlib import Path

from tests.proofs.days.project import EMPTY, FAILURE, ROWS, SPOILS

SPOILED = "a task's own files are not as they were sent"
NOT_FAILED = "a task that has failed for good does not count as failed"
OVERRUN = "a task begins after max_failures"
HELD_BACK = "a task is skipped before max_failures"


class Failures:
    """Remembers which trials have failed for good in one start.

    No job can witness that a failed task is queued again.  So this keeps a lower and an upper
    bound, and each law uses the one that favours the product.
    """

    def __init__(self, project):
        self._project = project
        self._certain = {}
        """The last start of each task that has failed, if nothing can have queued it again."""
        self._possible = set()
        self._begun = set()
        self.to_retry = {}
        """The last start of each task that waits for another try."""

    def exited(self, start, end, *, is_seen):
        if end in SPOILS:
            self.to_retry[start.task] = start
        elif end in {FAILURE, EMPTY} and start.task in ROWS:
            self._possible.add(start.task)
            if is_seen:
                self._certain[start.task] = start

    def forgive(self, tasks=ROWS):
        """Note that the failures of these tasks may no longer count."""
        for task in tasks:
            self._certain.pop(task, None)

    def cancelled(self, task):
        self.forgive([task])
        self._possible.discard(task)

    def applied(self):
        """Forgive the tasks that an edit has changed or removed."""
        project = self._project
        for task, start in [*self._certain.items()]:
            if task not in project.rows or start.read.version != project.version_of(task):
                self.forgive([task])

    def may_be_at_limit(self):
        return self._reach_limit(self._possible)

    def _reach_limit(self, tasks):
        limit = self._project.max_failures
        return limit is not None and len(tasks) >= limit

    def check_start(self, start):
        project = self._project
        task = start.task
        assert task not in self._certain, f"{NOT_FAILED}: it is tried again as {start}"
        if task in ROWS and task not in self._begun:
            assert not self._reach_limit(self._certain), f"{OVERRUN}: {start}, {self._certain}"
        self._begun.add(task)
        self._possible.discard(task)
        earlier = self.to_retry.pop(task, None)
        if file := project.own_file(task):
            sent = {f"{file}={version}" for version in project.samples[file]}
            if earlier:
                sent = {earlier.own, f"{file}={project.samples[file][-1]}"}
            assert start.own in sent, f"{SPOILED}: {start} should have one of {sent}"

    def check_states(self, states, held):
        """Check the states of a run at rest, in which `after` holds back the tasks in `held`."""
        for task, start in self._certain.items():
            assert states[task] == "failed", f"{NOT_FAILED}: {start} is {states[task]}"
        skipped = {task for task in states if states[task] == "skipped"} - held
        assert not skipped or self.may_be_at_limit(), f"{HELD_BACK}: {states}"

    def check_originals(self):
        for file, versions in self._project.samples.items():
            text = Path(file).read_text()
            assert text == f"{versions[-1]}\n", f"{SPOILED}: the user's {file} has {text!r}"
