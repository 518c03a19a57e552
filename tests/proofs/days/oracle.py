"""Judges the laws by what the jobs have witnessed.  No product code."""

from pathlib import Path

from tests.proofs.days.project import ROWS, Reading, group_of, task_of

REPEATED = "a success repeats unasked"
HIDDEN = "a stale result is shown as current"
LOST = "a result is lost"
REVIVED = "a cancelled task is not left alone"
NOT_FRESH = "a result after --stale differs from that of a fresh run"


def mark_in(folder):
    file = Path(folder, "result")
    return file.read_text().strip() if file.exists() else None


def marks_on_disk():
    return {mark_in(file.parent) for file in Path("outputs").rglob("result")}


class Oracle:
    """Remembers each success, and which of them the user has asked to repeat."""

    def __init__(self, project):
        self._project = project
        self.successes = {}
        """All successes by their marks."""
        self.latest = {}
        """The last success of each task."""
        self.asked = set()
        """The tasks that may run again, until their next success."""
        self._queued = set()
        """The tasks in `asked` that only a `--stale` has asked for, and that have not begun."""
        self.deleted = set()
        """The marks of the results that the user has deleted."""
        self.tidied = set()
        """The marks in `deleted` whose folders kept their other files.

        A later step may start with what is left, but its result is then never current.
        """
        self.disturbed = set()
        """The starts that have met two versions of a file, so nobody can tell which they used."""
        self.joined_late = {}
        """The steps that were added to `after` while a task ran, until its machine is gone.

        If it restarts there, it keeps the files that it got first, and its result is never current.
        """
        self.cancelled = set()
        """The tasks that must neither run nor count as a success."""
        self._commands = {}
        """The version of the command that the run was last given for each of its tasks."""

    def succeeded(self, start):
        self.successes[start.mark] = self.latest[start.task] = start
        self.asked.discard(start.task)
        self.deleted.discard(start.mark)
        self.tidied.discard(start.mark)

    def cancel(self, task):
        self.cancelled.add(task)
        self.asked.add(task)
        self._queued.discard(task)

    def undo(self, task):
        self.cancelled.discard(task)
        self.restart(task)

    def restart(self, task):
        self.asked.add(task)
        if task in ROWS:
            self.asked |= self._project.after_the_grid()

    def _before(self, task):
        return [step for step in self._project.before(task) if step not in self.cancelled]

    def completed(self):
        """Close all requests for the present tasks, because their run has ended with success."""
        self.asked.difference_update({*self._project.tasks()} - self.cancelled)

    def is_current(self, task):
        """Return whether the task's last success is what a run from scratch would give."""
        start = self.latest.get(task)
        if start is None or not all(map(self.is_current, self._before(task))):
            return False
        present = Reading(self._project.version_of(task), self._latest_inputs(task))
        return {start.read, *start.continued} == {present}

    def may_run(self, flag):
        """Return the tasks that `up` with this flag may start, according to the manual."""
        project, tasks, remade = self._project, set(), set()
        asked = self.asked - self._queued if flag == "--stale" else self.asked
        for task in project.tasks():
            if task in self.cancelled:
                continue
            start = self.latest.get(task)
            is_due = not flag or start is None or task in asked
            if is_due or (tasks - remade).intersection(project.before(task)):
                tasks.add(task)
            elif flag == "--stale":
                if start in self.disturbed or not self.is_current(task):
                    tasks.add(task)
                elif start.mark in self.deleted:
                    tasks.add(task)
                    if not project.has_random_split:
                        remade |= {task} - {*ROWS, *self.asked}
            elif task in project.after_the_grid() and not self._has_latest_rows(start):
                tasks.add(task)
        for task in reversed(project.tasks()):
            needed = set(self._before(task)) - tasks if task in tasks else ()
            tasks.update(step for step in needed if self.latest[step].mark in self.deleted)
        return tasks

    def applied(self):
        """Allow what `apply`, or a takeover by a plain `up`, asks of a run that has not ended."""
        self._queued.clear()
        commands = self._present_commands()
        added = commands.keys() - self._commands.keys()
        for task, command in commands.items():
            if task in added and task in self.latest:
                is_edited = command not in self.latest[task].mark
            else:
                is_edited = command != self._commands.get(task)
            if is_edited:
                self.asked.add(task)
        self.asked |= self.may_run("--resume") & {*self._project.after_the_grid(), *added}
        self._commands |= commands

    def started(self, flag):
        """Allow what `up` with this flag asks of a new run."""
        if not flag:
            self.cancelled.clear()
        tasks = self.may_run(flag)
        if flag == "--stale":  # An edit may have been undone since the last request.
            self.asked -= self._queued.intersection(self._project.tasks())
            self._queued = (self._queued & self.asked) | (tasks - self.asked)
        else:
            self._queued.clear()
        self.asked |= tasks
        self._commands = self._present_commands()

    def submitted(self):
        """Allow what an executor always repeats: calls whose data, variables or outputs differ."""
        present = [f"{part}{self._project.versions[part, 'trial']}" for part in ("data", "env")]
        for task in {*self._project.tasks()} & self.latest.keys():
            start = self.latest[task]
            is_edited = any(part not in start.read.version for part in present)
            if is_edited or start.mark in self.deleted:
                self.asked.add(task)

    def taken_over(self, flag):
        """Allow what `up` asks of a run without a reconciler."""
        if flag in {"--resume", "--stale"}:
            self._queued.clear()
            self.started(flag)
            self._queued.clear()  # A takeover withdraws the results at once.
        else:
            self.applied()

    def check_start(self, start):
        assert start.task not in self.cancelled, f"{REVIVED}: {start}"
        left_out = self.cancelled & {mark[0] for mark in start.read.got}
        assert not left_out, f"{REVIVED}: {start} got its outputs"
        assert start.task in self.asked or start.task not in self.latest, f"{REPEATED}: {start}"
        tidied = {task for task, success in self.latest.items() if success.mark in self.tidied}
        steps = {*self._before(start.task)} - tidied - self.joined_late.get(start.task, set())
        assert len(start.read.got) >= len(steps), f"{LOST}: {start} lacks outputs of {steps}"
        if start.partial not in {None, start.read}:  # It may have built on outdated outputs.
            self.disturbed.add(start)
        self._queued.discard(start.task)
        if start.task in ROWS:
            self.asked |= self._project.after_the_grid()

    def check_plan(self, jobs):
        """Check the jobs of `plan --stale --json`."""
        allowed = self.may_run("--stale")
        for job in jobs:
            task = task_of(job["node"], job["values"])
            assert not job["runs"] or task in allowed, f"{REPEATED}: the plan has {job}"
            if job["state"] == "done":
                assert self.is_current(task), f"{HIDDEN}: {job} is {self.latest.get(task)}"

    def check_table(self, rows, *, knows_shape):
        """Check the rows of `results --json`.

        `knows_shape` is false after an edit of a program or a command that has not run since.
        """
        for row in rows:
            task = task_of(row["node"], row)
            start = self.latest.get(task)
            assert (row["state"] == "cancelled") == (task in self.cancelled), f"{REVIVED}: {row}"
            if row["state"] != "succeeded" or task not in self._project.tasks():
                continue
            assert start and row.get("mark") == start.mark, f"{LOST}: {row} should be {start}"
            if knows_shape and not row.get("note"):
                assert self.is_current(task), f"{HIDDEN}: {row} is {start}"

    def check_history(self, rows):
        """Check the rows of `results --all --json`."""
        listed = {row.get("mark") for row in rows if row["state"] in {"succeeded", "superseded"}}
        missing = self.successes.keys() - listed
        assert not missing, f"{LOST}: `results --all` lacks {sorted(missing)}"

    def check_disk(self):
        missing = self.successes.keys() - self.deleted - marks_on_disk()
        assert not missing, f"{LOST}: no folder has {sorted(missing)}"

    def check_fresh(self, rows):
        """Check the rows of `results --json`, and their files, after an undisturbed `--stale`."""
        rows = {task_of(row["node"], row): row for row in rows}
        for task in self._project.tasks():
            if task in self.cancelled:
                continue
            folder = Path("outputs", rows[task]["node"])
            value = folder / "value"
            found = {*value.read_text().split()} if value.exists() else None
            fresh = self._project.fresh_value(task, self.cancelled)
            assert found == fresh, f"{NOT_FRESH}: {value} has {found}, and not {fresh}"
            assert self.is_current(task), f"{NOT_FRESH}: it has kept {self.latest.get(task)}"
            mark = mark_in(folder)
            assert mark == rows[task]["mark"], f"{HIDDEN}: the folder of {rows[task]} has {mark}"

    def _present_commands(self):
        versions, tasks = self._project.versions, self._project.tasks()
        return {task: f"command{versions['command', group_of(task)]}" for task in tasks}

    def _latest_inputs(self, task):
        steps = map(self.latest.get, self._before(task))
        return frozenset(step and step.mark for step in steps)

    def _has_latest_rows(self, start):
        differing = start.read.got ^ self._latest_inputs(start.task)
        return all(mark and mark.startswith("prepare") for mark in differing)
