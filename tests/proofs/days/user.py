"""A user who takes random steps.  Each step ends when every job has ended or waits at its gate."""

import os
import shlex
import shutil
import subprocess
from pathlib import Path
from random import Random

from cluster_reconciler import Cluster
from tests.kits.control.jobs import noted_exits
from tests.kits.waiting import until
from tests.proofs.days import sources
from tests.proofs.days.computer import ask, command, switch_off
from tests.proofs.days.failures import Failures
from tests.proofs.days.oracle import Oracle, mark_in
from tests.proofs.days.programs import STORE, Program
from tests.proofs.days.project import (
    AFTER,
    NAME,
    ROWS,
    SUCCESS,
    Project,
    Witness,
    group_of,
    task_of,
)
from tests.proofs.days.ways import EXECUTOR, WAYS, Kept, Request

STEPS = {
    "ended": {"start": 11, "edit": 4, "regrid": 3, "edit_after": 2, "delete": 2, "add_plot": 1}
    | {"overwrite": 2, "move": 1, "copy": 2, "lose_state": 1, "change_provider": 1},
    "up": {"work": 6, "finish": 3, "edit": 2, "regrid": 2, "edit_after": 1, "down": 2, "kill": 3}
    | {"restart": 1, "rerun_failed": 1, "move_and_apply": 1},
    "killed": {"start": 6, "work": 4, "edit": 2, "regrid": 2, "edit_after": 1, "move": 1}
    | {"lose_state": 1, "down": 2},
}
"""The weight of each step in each phase of the run."""
CANCELS = {"ended": {"cancel": 3, "undo": 2}, "up": {"cancel": 4, "undo": 2}}
"""The further steps of every fourth seed: 3, 7, 11 and so on."""
OF_KEYS = {
    "row_files": {phase: {"edit_sample": 3} for phase in STEPS},
    "retries": {"up": {"work": 12}},
    "require_outputs": {"ended": {"edit_required": 1}, "up": {"edit_required": 1, "work": 12}},
    "max_failures": {"ended": {"edit_limit": 1}, "up": {"edit_limit": 1, "work": 12}},
}
"""The further steps and other weights of a user who knows each of these keys."""
FLAGS = ("", "", "--resume", "--resume", "--resume", "--stale", "--stale", "--stale")


class User:
    """Works on a new project in `root`, and tells `report` about each step."""

    def __init__(self, seed, habit, keys, root, report):
        self._random = Random(seed)
        self._habit = habit
        self._root = root
        self._report = report
        self._project = Project(self._random, root, habit.groups, keys, has_file=habit.has_file)
        self._witness = Witness(root / "witness")
        self._oracle = Oracle(self._project)
        self._failures = Failures(self._project)
        self._cancels = CANCELS if seed % 4 == 3 and "cancel" not in habit.lacks else {}
        self._phase = "ended"
        self._run = None
        self._nodes = {}
        """The nodes by their tasks, when the run was last at rest."""
        self._seen = set()
        self._uncollected = []
        """The successes that no reconciler has seen yet."""
        self._has_moved = False
        self._has_no_end = False
        """Whether the last run is gone without an end in its records."""
        self._is_shape_known = True
        """Whether the product can know the present shape, from a file or from the last start."""
        self._is_making_fresh = False
        """Whether the run was started with `--stale`, and only its jobs have acted since."""
        self._is_as_it_ended = False
        """Whether the user has left the records and outputs alone since the run has ended."""
        (root / "logs").mkdir()
        os.environ.update(XDG_STATE_HOME=f"{root}/state", XDG_CACHE_HOME=f"{root}/state/cache")
        os.environ.update(TMPDIR=f"{root}/logs")
        (folder := self._project.new_folder()).mkdir()
        os.chdir(folder)
        self._save()

    def live(self, steps):
        """Take this many random steps, and then bring all results up to date."""
        self._report(str(self._project))
        self.start()
        self._release(self._witness.waiting(), SUCCESS)
        for _ in range(steps):
            self._step()
        if self._phase == "killed":
            self.start()
        self.finish()
        self._compare_sources()
        self.start("--stale")
        self.finish()
        while self._cancels and self.undo():
            self.start("--stale")
            self.finish()
        self.check_results()
        self._oracle.check_disk()
        self._oracle.check_fresh(ask("results")["rows"])
        self._oracle.check_history(ask("results --all")["rows"])

    def follow(self, script):
        """Take the steps of a script, such as "start; finish; edit data trial; check_results"."""
        self._report(str(self._project))
        for line in script.split(";"):
            self._take(*shlex.split(line))

    def _step(self):
        weights = STEPS[self._phase] | self._cancels.get(self._phase, {})
        for key in self._project.keys:
            weights |= OF_KEYS[key].get(self._phase, {})
        steps = [step for step in weights if self._can_take(step)]
        (step,) = self._random.choices(steps, [weights[step] for step in steps])
        self._take(step)
        if self._random.random() < 0.35 or step == "down":
            self._compare_sources()

    def _take(self, step, *arguments):
        if step not in {"work", "finish", "check_results"}:
            self._is_making_fresh = False
            self._is_as_it_ended = False
        getattr(self, step)(*arguments)
        self._failures.check_originals()
        self._oracle.check_disk()

    def _can_take(self, step):
        run = self._run
        if step in self._habit.lacks:
            return False
        if self._phase == "up" and step in {"edit", "regrid"}:
            return self._project.has_file or isinstance(run.process, Program)
        if step == "move_and_apply":
            return run.is_served
        if self._phase == "killed" and step in {"move", "down"}:
            return self._project.has_file and run.kept is Kept.STATE_DIRECTORY
        return True

    def start(self, flag=None, way_name=None):
        takes_over = self._phase == "killed"
        has_moved = takes_over and self._has_moved
        ways = [WAYS[name] for name in self._habit.ways]
        if takes_over:
            ways = [way for way in ways if way.takes_over is self._run.kept]
        if has_moved:
            ways = [way for way in ways if way.follows_moves]
        way = WAYS[way_name] if way_name else self._random.choice(ways)
        if flag is None:
            flag = self._random.choice(FLAGS + ("--failed",) * self._accepts_failed(way))
        self._report(f"{way.name} {flag}")
        self._collect()
        if takes_over:
            self._oracle.taken_over(flag)
            self._failures.applied()
            if flag:
                self._failures.forgive()
        else:
            self._failures = Failures(self._project)
            self._oracle.joined_late.clear()
            self._oracle.started(flag)
        if way is EXECUTOR:
            self._oracle.submitted()
        has_left_jobs = takes_over and self._run.leaves_jobs
        self._run = way.start(Request(self._project, flag, takes_over, has_moved, has_left_jobs))
        self._phase = "up"
        self._has_moved = False
        self._has_no_end = False
        self._is_shape_known = True
        self._is_making_fresh = flag == "--stale"
        self._settle()

    def _accepts_failed(self, way):
        """Return whether `--failed` is sure not to be refused."""
        return way.is_command and self._run is not None and not self._oracle.deleted

    def work(self, task=None, end=None):
        """Let one job succeed or fail."""
        if waiting := [start for start in self._witness.waiting() if task in {None, start.task}]:
            start = self._random.choice(waiting)
            self._release([start], end or self._random.choice(self._project.ends_of(start.task)))

    def finish(self):
        while self._phase == "up":
            self._release(self._witness.waiting(), SUCCESS)

    def edit(self, *part_and_group):
        """Change one source of one group.  With only three versions, some edits undo others."""
        versions = self._project.versions
        keys = [key for key in versions if key[0] in self._habit.edits]
        keys += [key for key in keys if "trial" in key]
        part, group = key = part_and_group or self._random.choice(keys)
        versions[key] = self._random.choice([new for new in (1, 2, 3) if new != versions[key]])
        self._report(f"edit {group} to {part}{versions[key]}")
        if part == "data":
            self._disturb(lambda task: group_of(task) == group)
        self._save()
        if part in {"command", "env"} or self._random.random() < 0.5:
            self._apply()

    def edit_sample(self, row=None):
        project = self._project
        file = project.own_file(row or self._random.choice(project.rows))
        versions = project.samples[file]
        versions.append(self._random.choice([new for new in (1, 2, 3) if new != versions[-1]]))
        self._report(f"edit {file} to {versions[-1]}")
        self._disturb(lambda task: project.own_file(task) == file)
        self._save()

    def _disturb(self, reads_it):
        starts = *self._witness.waiting(), *self._uncollected, *self._failures.to_retry.values()
        self._oracle.disturbed |= {start for start in starts if reads_it(start.task)}

    def edit_required(self):
        self._project.requires_outputs = not self._project.requires_outputs
        self._report(f"edit require_outputs to {self._project.requires_outputs}")
        self._apply_without_restarts()

    def edit_limit(self, limit=None):
        project = self._project
        others = [new for new in (None, 1, 2) if new != project.max_failures]
        project.max_failures = int(limit) if limit else self._random.choice(others)
        self._report(f"edit max_failures to {project.max_failures}")
        self._apply_without_restarts()

    def _apply_without_restarts(self):
        running = {*self._witness.waiting()}
        self._save()
        self._apply()
        stopped = running.difference(self._witness.waiting())
        assert not stopped, f"the edit has stopped {stopped}"

    def regrid(self, *rows):
        self._project.rows = [*rows] or self._random.sample(ROWS, self._random.choice([1, 2, 3, 3]))
        self._report(f"edit the grid to {self._project.rows}")
        self._save()
        self._apply()

    def edit_after(self, *group_and_steps):
        after = self._project.after
        edits = [(group, *new) for group in AFTER for new in AFTER[group] if new != after[group]]
        group, *steps = group_and_steps or self._random.choice(edits)
        running = [start.task for start in self._witness.waiting()]
        earlier = {task: {*self._project.before(task)} for task in running}
        after[group] = steps
        for task in running:
            added = {*self._project.before(task)} - earlier[task]
            self._oracle.joined_late.setdefault(task, set()).update(added)
        self._report(f"edit {group} to after = {steps}")
        self._save()
        self._apply()

    def restart(self, task=None):
        if tasks := self._tasks_in("running", "succeeded", "failed"):
            task = task or self._random.choice(tasks)
            self._report(f"restart {task}")
            self._oracle.restart(task)
            self._failures.forgive([task])
            self._run.restart(self._nodes[task]["node"])
            self._settle()

    def rerun_failed(self):
        if self._tasks_in("failed"):
            self._report("restart --failed")
            self._failures.forgive()
            self._run.rerun_failed()
            self._settle()

    def _tasks_in(self, *states):
        return sorted(task for task, node in self._nodes.items() if node["state"] in states)

    def cancel(self):
        if rows := self._rows_in("running", "queued", "failed", "stopped", "skipped"):
            row = self._random.choice(rows)
            self._report(f"cancel row={row}")
            self._oracle.cancel(row)
            self._failures.cancelled(row)
            if self._phase == "up":
                self._run.cancel(row)
                self._settle()
            else:
                ask(f"cancel row={row}")

    def undo(self):
        """Undo a cancellation, and return whether there was any."""
        if rows := self._rows_in("cancelled"):
            row = self._random.choice(rows)
            self._report(f"start row={row}")
            self._oracle.undo(row)
            if self._phase == "up":
                self._run.undo(row)
                self._settle()
            else:
                ask(f"start row={row}")
        return bool(rows)

    def _rows_in(self, *states):
        if self._has_no_end:  # Such records cannot be changed.
            return []
        rows = self._table()["rows"]
        return sorted(row["row"] for row in rows if row.get("row") and row["state"] in states)

    def change_provider(self):
        self._report("change the provider")
        self._project.provider += 1
        self._save()

    def down(self):
        self._report("down")
        self._run.down()
        self._run.process.wait()
        self._collect()
        self._phase = "ended"
        self._is_as_it_ended = True

    def kill(self):
        self._report("kill the reconciler")
        self._run.process.kill()
        self._has_moved = False
        if not self._run.leaves_jobs:
            until(lambda: not self._witness.waiting(), "the jobs die with their reconciler")
        self._has_no_end = self._run.kept is Kept.NOWHERE
        self._phase = "ended" if self._has_no_end else "killed"

    def move(self):
        self._report("mv the project")
        os.chdir(Path.cwd().rename(self._project.new_folder()))
        self._has_moved = True

    def move_and_apply(self):
        """Try to hand a run that is up to the moved project, and do what the refusal advises."""
        self.move()
        self._report(line := f"apply --yes -r {NAME} cluster.toml")
        command(line).output(2)
        self.down()
        self.start("--resume")

    def copy(self):
        self._report("cp -r the project")
        subprocess.run(["cp", "-r", ".", folder := self._project.new_folder()], check=True)
        os.chdir(folder)

    def lose_state(self):
        """Lose the state directory, with the machines and all that was not fetched from them."""
        self._report("lose the state directory and the store")
        self._has_no_end |= self._phase == "killed"
        switch_off()
        shutil.rmtree(self._root / "state", ignore_errors=True)
        STORE.unlink(missing_ok=True)
        self._phase = "ended"
        self._uncollected = []

    def delete(self, node="*-[0-9]*"):
        if folders := sorted(Path("outputs").glob(node)):
            folder = self._random.choice(folders)
            is_whole = self._random.random() < 0.5
            self._report(f"{'delete' if is_whole else 'tidy'} {folder}, with {mark_in(folder)}")
            self._oracle.deleted.add(mark_in(folder))
            if is_whole:
                shutil.rmtree(folder)
            else:
                self._oracle.tidied.add(mark_in(folder))
                (folder / "result").unlink(missing_ok=True)

    def add_plot(self):
        self._report("add a plot to each folder")
        for folder in Path("outputs").glob("*-[0-9]*"):
            (folder / "plot.png").write_text("plot")

    def overwrite(self):
        """Copy an earlier result over the present folder of the same name."""
        if results := sorted(Path("outputs/earlier").glob("*/result"), key=Path.read_text):
            source = self._random.choice(results).parent
            folder = Path("outputs", "-".join(source.name.split("-")[:2]))
            if mark_in(folder) not in {None, mark_in(source)}:
                self._report(f"cp -r {source} over {folder}, with {mark_in(folder)}")
                self._oracle.deleted.add(mark_in(folder))
                subprocess.run(["cp", "-r", f"{source}/.", folder], check=True)

    def _save(self):
        for name, text in self._project.files().items():
            file = Path(name)
            if not file.exists() or file.read_text() != text:
                file.parent.mkdir(exist_ok=True)
                file.write_text(text)

    def _apply(self):
        if self._phase == "up":
            self._report("apply")
            self._oracle.applied()
            self._failures.applied()
            self._run.apply(self._project)
            self._settle()
        else:
            self._is_shape_known = self._project.has_file

    def _table(self):
        if self._phase == "up" and not self._run.is_served:
            return self._run.process.call(Cluster.results)
        return ask("results")

    def check_results(self):
        self._compare_sources(by_all=True)

    def _compare_sources(self, *, by_all=False):
        """Check the table of results, and compare it with the other sources, or with some."""
        readers = self._readers()
        if not by_all:
            readers = self._random.sample(readers, min(2, len(readers)))
        self._report(f"look by results, {', '.join(read.__name__ for read in readers)}")
        table = self._table()
        self._oracle.check_table(table["rows"], knows_shape=self._is_shape_known)
        accounts = [sources.of_table("results", table)]
        if self._phase == "ended" and self._project.has_file:
            jobs = ask("plan --stale")["jobs"]
            self._oracle.check_plan(jobs)
            accounts.append(sources.of_plan(jobs, table))
        if self._phase == "up" and isinstance(self._run.process, Program):
            accounts += sources.own_cluster(self._run.process)
        for read in readers:
            accounts += read()
        copied = sources.copy()
        if self._phase != "ended":
            copied = [account.of_records() for account in copied]
        sources.check_agreement(accounts + copied)

    def _readers(self):
        """Return the sources that can be read now, besides `results`, `plan` and a copy."""
        if self._phase == "up" and not self._run.is_served:
            return []
        if self._phase == "killed" and self._has_moved:  # The others say how to take it over.
            return []
        readers = [sources.status, sources.python, sources.dashboard]
        if self._phase != "killed" and not self._has_no_end:  # `wait` needs a reconciler then.
            readers.append(sources.wait)
        if self._is_as_it_ended:
            readers.append(sources.results_file)
        return readers

    def _release(self, starts, end):
        noted = noted_exits() if self._phase == "killed" else 0
        for start in starts:
            self._report(f"{start.gate} ends with {end}")
            self._witness.release(start, end)
            self._failures.exited(start, end, is_seen=self._phase == "up")
            if start.task not in self._failures.to_retry:
                self._oracle.joined_late.pop(start.task, None)
        until(lambda: set(starts).isdisjoint(self._witness.waiting()))
        if end == SUCCESS:
            self._uncollected += starts
        if self._phase == "up":
            self._collect()
            self._settle()
        else:
            until(lambda: noted_exits() >= noted + len(starts), "the machines note the exits")

    def _collect(self):
        while self._uncollected:
            self._oracle.succeeded(self._uncollected.pop())

    def _settle(self):
        process = self._run.process
        until(self._is_at_rest, lambda: f"{self._states()} of {process}")
        if process.has_ended():
            assert process.code in {0, 5}, str(process)
            self._report("    the run ends")
            self._phase = "ended"
            self._is_as_it_ended = True
        for start in sorted({*self._witness.starts()} - self._seen, key=lambda start: start.gate):
            continued = "".join(f"; continues {old}" for old in start.continued)
            self._report(f"    {start.gate} starts: {start.read}{continued}")
            self._seen.add(start)
            if self._failures.to_retry.get(start.task) in self._oracle.disturbed:
                self._oracle.disturbed.add(start)
            self._failures.check_start(start)
            self._oracle.check_start(start)
        if self._project.keys:
            self._check_failures()
        if process.code == 0:
            self._oracle.completed()
            if self._is_making_fresh:
                self._oracle.check_fresh(ask("results")["rows"])

    def _check_failures(self):
        states = self._states()
        if self._phase == "ended":
            states = {task_of(row["node"], row): row["state"] for row in self._table()["rows"]}
        held = {task for task in self._project.tasks() if self._is_held(task, states)}
        self._failures.check_states(states, held)

    def _states(self):
        return {task: node["state"] for task, node in self._nodes.items()}

    def _is_at_rest(self):
        """Return whether nothing happens until the next step."""
        if self._run.process.has_ended():
            return True
        if not (waiting := self._witness.waiting()):
            return False
        nodes = self._run.nodes() or ()
        self._nodes = {task_of(node["node"], node["values"]): node for node in nodes}
        project, states = self._project, self._states()
        if states.keys() != {*project.tasks()}:
            return False
        running = self._tasks_in("running")
        is_full = sum(task in ROWS for task in running) >= project.parallel
        for task, state in states.items():
            if state == "skipped" and task in ROWS and self._failures.may_be_at_limit():
                continue
            if state in {"queued", "skipped"}:
                if not (self._is_held(task, states) or (is_full and task in ROWS)):
                    return False
            elif state not in {"running", "succeeded", "failed", "cancelled"}:
                return False
        return running == sorted(s.task for s in waiting) and waiting == self._witness.waiting()

    def _is_held(self, task, states):
        """Return whether a group in the task's `after` keeps it from starting."""
        steps = self._project.before(task)
        for group in map(group_of, steps):
            before = {states[step] for step in steps if group_of(step) == group}
            if before - {"cancelled"} != {"succeeded"}:
                return True
        return False
