"""A user who moves a run's outputs folders about, and asks every subcommand for the results.

Each job counts its executions in a file outside the project, and writes that count and the version
of its code into its result.  So a result can be recognised in any copy.  The laws compare the
subcommands with each other and with those files.  Only the command line and the public API are used.
"""

import io
import json
import os
import re
import shutil
import signal
import subprocess
from collections import Counter
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import patch

import msgspec

from cluster_reconciler import ControlError, connect
from cluster_reconciler.actors.interfaces.cli.main import main
from tests.kits.waiting import until

TASKS = "a-0", "a-1", "b-0"
NAMES = "outputs", "models", "reports"
"""The folders that `outputs_to` may name."""
FOLDERS = *NAMES, "spare", "../backup"
PROJECTS = (
    "code outputs outputs",
    "code models reports",
    "code outputs reports",
    ". outputs outputs",
)
"""The value of `copy`, and the first outputs folders of the groups `a` and `b`."""
GONE = "its outputs are gone"

GROUP = """[groups.{name}]
matrix.x = {rows}
copy = "{copy}"
command = "sh {script} {name}-$x"
restart = "never"
summary = "result.json"
"""
BLOCKED_JOB = """[groups.blocked]
command = "exec sleep 3600"
restart = "never"
"""
SCRIPT = """# version {version}
echo $1 >> '{ran}'
echo "{{\\"execution\\": $(grep -c $1 '{ran}'), \\"version\\": {version}}}" > result.json
"""


class Broken(AssertionError):
    """A law is broken.  The arguments are the law and the evidence."""

    def __str__(self):
        return "\n  ".join(self.args)


def demand(condition, law, *evidence):
    if not condition:
        raise Broken(law, *map(str, evidence))


class Shown(NamedTuple):
    """What a subcommand says of one task.  The state is `current`, `stale` or `none`."""

    state: str = "none"
    folder: str | None = None

    @classmethod
    def of(cls, has_succeeded, reasons, folder=None):
        if not has_succeeded or GONE in str(reasons):
            return cls()
        return cls("stale" if reasons else "current", folder and os.path.relpath(folder))

    def __repr__(self):
        return f"{self.state} in {self.folder}" if self.folder else self.state


class Answer(NamedTuple):
    tasks: dict[str, Shown]
    warnings: str

    def names(self, folder):
        return f"{folder}/" in self.warnings


def run(line):
    """Run the command line in this process, and return its exit code, stdout and stderr."""
    out, errors = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(errors), patch("sys.stdin", io.StringIO()):
        code = main(line.split())
    demand("internal error" not in errors.getvalue(), "a command crashes", line, errors.getvalue())
    return code, out.getvalue(), errors.getvalue()


def must_run(line):
    code, out, errors = run(line)
    demand(code == 0, f"`{line}` fails", out, errors)
    return out + errors


def ask(line):
    """Return the JSON of a subcommand, and its stderr."""
    _, out, errors = run(f"{line} --json")
    return json.loads(out.splitlines()[-1]), errors


def _answer(tasks, *warnings):
    return Answer({task: tasks.get(task, Shown()) for task in TASKS}, " ".join(warnings))


def _of_status(status):
    tasks = {
        node["node"]: Shown.of(node["state"] == "succeeded", node["stale"], node["outputs"])
        for node in status.get("nodes", ())
    }
    return _answer(tasks, *status.get("warnings", ()))


def _of_table(table):
    tasks = {}
    for row in table.get("rows", ()):
        reasons = row["node"] in table["stale"] and row["note"]
        shown = tasks[row["node"]] = Shown.of(row["state"] == "succeeded", reasons, row["folder"])
        if held := shown.folder and result_in(shown.folder):
            is_same = row["execution"] == held["execution"]
            demand(is_same, "`results` has the metrics of another execution", row, held)
    return _answer(tasks, *table.get("warnings", ()))


def read_answers():
    """Return the answer of each source that names folders.  An unknown run has no results."""
    status, table = {}, {}
    with suppress(ControlError):
        found = connect()
        status, table = json.loads(msgspec.json.encode([found.status(), found.results()]))
    return {
        "`results`": _of_table(ask("results")[0]),
        "`status`": _of_status(ask("status")[0]),
        "Run.results()": _of_table(table),
        "Run.status()": _of_status(status),
    }


def read_plan(flag):
    """Return the answer of `plan`, and the tasks that it would run."""
    plan, errors = ask(f"plan {flag}")
    demand(plan.get("jobs"), "`plan` lists no jobs", plan, errors)
    jobs = {job["node"]: job for job in plan["jobs"] if job["node"] in TASKS}
    tasks = {
        task: Shown.of(job["state"] in {"done", "stale"}, job["reasons"])
        for task, job in jobs.items()
    }
    warnings = re.findall(r"^warning: .*", errors, re.MULTILINE)
    return _answer(tasks, *warnings), {task for task, job in jobs.items() if job["runs"]}


def wait_for_results():
    def states():
        return {node["node"]: node["state"] for node in ask("status")[0]["nodes"]}

    until(lambda: states() == dict.fromkeys(TASKS, "succeeded") | {"blocked-0": "running"}, states)


def result_in(folder):
    file = Path(folder, "result.json")
    return json.loads(file.read_text()) if file.exists() else None


def results_in(homes, task):
    """Return the task's results in these outputs folders, also those in `earlier/`."""
    folders = (folder for home in homes for folder in Path(home).glob(f"**/{task}*"))
    return [*filter(None, map(result_in, folders))]


def starts_in(*homes):
    return {file.name for home in homes for file in Path(home).glob(".results/*.jsonl")}


class User:
    """Works in the current directory.  A step returns False if it is not possible at present."""

    def __init__(self, project):
        self._copy, *folders = project.split()
        self._folders = dict(zip("ab", folders, strict=True))
        """The folder that the shape file now gives each group."""
        self._started_with = set()
        """The folders that the last start has named."""
        self._ever_named = set()
        self._last_start = set()
        """The name of its file of records."""
        self._has_lost_records = False
        """Whether records of the last start were deleted, replaced or taken out of the project."""
        self._lacks_end = False
        self._has_state = False
        self._version = 0
        self._accepted = {}
        """The version of the code that was accepted at each time."""
        self._ran = Path("../ran").resolve()
        self._ran.touch()
        self._has_blocked_job = False
        self._pid = None
        """The reconciler's, while the run is up."""
        self._shown = {}
        """What all sources agreed on after the last step, without the results that are not reused."""
        Path("code").mkdir()
        self.edit()
        self._write_shape()

    # The steps

    def rename(self, old, new):
        if not os.path.exists(old) or os.path.exists(new):
            return False
        self._has_lost_records |= self._has_last_start(old) and new == "../backup"
        return os.rename(old, new)

    def copy(self, flag, old, new):
        """Make a backup, or restore one.  `cp -r` drops modification times and attributes."""
        if old == new or not os.path.exists(old):
            return False
        self.delete(new)
        self._has_lost_records |= new in self._started_with and not self._has_last_start(old)
        return subprocess.run(["cp", flag, old, new], check=True)

    def delete(self, folder):
        self._has_lost_records |= self._has_last_start(folder)
        return os.path.exists(folder) and shutil.rmtree(folder)

    def outputs_to(self, groups, folder):
        self._folders |= dict.fromkeys(groups, folder)
        self._write_shape()

    def move(self, old, new):
        """Rename a folder, and edit the shape file to match."""
        groups = [group for group, folder in self._folders.items() if folder == old]
        return self.rename(old, new) is not False and self.outputs_to(groups, new)

    def lose_state(self):
        if self._pid or not self._has_state:
            return False
        self._has_state = False
        return shutil.rmtree(os.environ["XDG_STATE_HOME"])

    def edit(self):
        self._version += 1
        Path("code/job.sh").write_text(SCRIPT.format(version=self._version, ran=self._ran))

    def accept(self):
        if self._pid or self._lacks_end:
            return False
        stale = {task for task, shown in self._shown.items() if shown.state == "stale"}
        accepted = set()
        for each in ask("accept --yes")[0].get("accepted", ()):
            self._accepted[each["acceptance"]["at"]] = self._version
            accepted.update(each["nodes"])
        demand(accepted & {*self._shown} == stale, "`accept` disagrees", accepted, self._shown)
        tasks = read_answers()["`results`"].tasks
        is_current = all(tasks[task].state == "current" for task in accepted & stale)
        return demand(is_current, "an accepted result is not current", tasks)

    def up(self, flag, *detach):
        """Start the run.  With `-d`, a blocked job keeps it up after the others have ended."""
        if self._pid:
            return False
        self._has_blocked_job = bool(detach)
        self._write_shape()
        plan, planned = read_plan(flag)
        named = self._ever_named | {*self._folders.values()}
        resumable = {task: results_in(named, task) for task in TASKS}
        shown = {task: result_in(at.folder) for task, at in self._shown.items() if at.folder}
        before, starts = self._executions(), starts_in(*FOLDERS)

        said = must_run(" ".join(("up", flag, *detach)))
        if detach:
            self._pid = ask("status")[0]["run"]["pid"]
            wait_for_results()

        ran = self._executions() - before
        demand(ran == Counter(planned), "`up` runs other jobs than planned", planned, ran, said)
        for folder in filter(plan.names, FOLDERS):
            demand(f"{folder}/" in said, "`up` lacks a warning of `plan`", plan.warnings, said)
        tasks = read_answers()["`results`"].tasks
        for task in TASKS:
            result = tasks[task].folder and result_in(tasks[task].folder)
            if task in ran or flag == "--stale":
                is_done = result and tasks[task].state == "current"
                demand(is_done, "`up` leaves no current result", task, tasks, said)
            if task not in ran and result:
                is_named = result in resumable[task]
                demand(is_named, "a folder that was never named is resumed", task, result)
                is_shown = result == shown.get(task, result)
                demand(is_shown, "`up` keeps another result than was shown", task, result, shown)
        self._ever_named = named
        # If there is nothing to do, `up` may start no run.
        if started := starts_in(*FOLDERS) - starts:
            self._last_start, self._started_with = started, {*self._folders.values()}
            self._has_state, self._has_lost_records = True, False
        return True

    def apply(self):
        if not self._pid:
            return False
        before = self._executions()
        must_run("apply --yes")
        wait_for_results()
        self._ever_named |= {*self._folders.values()}
        return demand(self._executions() == before, "`apply` repeats a job", self._executions())

    def down(self):
        if not self._pid:
            return False
        live = read_answers()["`results`"].tasks
        must_run("down")
        self._pid = None
        ended = read_answers()["`results`"].tasks
        return demand(live == ended, "the live and the ended run disagree", live, ended)

    # The laws that hold after every step

    def check(self):
        (first, answer), *others = (answers := read_answers()).items()
        for source, other in others:
            is_same = other.tasks == answer.tasks
            demand(is_same, f"{source} and {first} disagree", other.tasks, answer.tasks)
        plan, _ = read_plan("--stale")
        self._shown = {}
        for task, shown in answer.tasks.items():
            self._check_plan(task, plan)
            if shown.state != "none":
                self._check_result(task, shown)
                home = os.path.dirname(shown.folder)
                # The last start's record may be in another folder than the result's files.
                homes = [home] if self._has_last_start(home) else FOLDERS
                strays = (each for each in homes if not self._must_be_reused(each))
                if any(all(one.names(at) for one in (plan, *answers.values())) for at in strays):
                    continue
            state = plan.tasks[task].state
            if self._may_differ(shown.state, state):
                continue
            law = f"{first} says {shown.state}, but `plan` says {state}"
            demand(state == shown.state, law, task, answer, plan)
            self._shown[task] = shown
        if not self._pid:
            # Without `--yes` and a terminal, `accept` only lists the results.
            _, listed, errors = run("accept")
            # A backup from before the run's end may be that of a run which is still up elsewhere.
            self._lacks_end = self._has_lost_records and "have no end" in errors
            for task, shown in () if self._lacks_end else self._shown.items():
                is_listed = bool(re.search(rf"^\S.*\b{task}\b|^{task}\b", listed, re.MULTILINE))
                is_same = is_listed == (shown.state == "stale")
                demand(is_same, "`accept` disagrees", task, shown, listed)

    def _may_differ(self, shown, planned):
        """Return whether the states of a task may differ, since its latest record was destroyed.

        `plan` then goes back to an earlier start, whose result it counts only if that is current.
        Only the state directory can tell the others that the task once had a newer result, and
        a live run writes its records again.
        """
        if not self._has_lost_records:
            return False
        if shown == "none":
            return bool(self._pid) or not self._has_state
        return bool(self._pid) or (shown, planned) == ("stale", "none")

    def _check_result(self, task, shown):
        """Check a result that is shown against its files and its origin."""
        result = shown.folder and result_in(shown.folder)
        demand(result, f"a result without files is shown as {shown.state}", task, shown)
        origin, errors = ask(f"origin {shown.folder}")
        demand(origin.get("node") == task, "`origin` does not know a result", shown, errors)
        versions = [result["version"], *(self._accepted[one["at"]] for one in origin["accepted"])]
        is_current = self._version in versions
        if self._has_lost_records and not self._has_last_start(os.path.dirname(shown.folder)):
            # The acceptance is in the last start's records, which this older copy lacks.
            is_current |= shown.state == "current" and self._version in self._accepted.values()
        # With `copy = "."`, the other folders are code too, so moving them is an edit.
        if shown.state == "current" or self._copy != ".":
            law = f"a result is shown as {shown.state}, but its files and `origin` say otherwise"
            demand(is_current == (shown.state == "current"), law, shown, versions, self._version)

    def _check_plan(self, task, plan):
        """Check what `plan` says of a task against the folders that hold its results."""
        if plan.tasks[task].state != "none":
            named = self._ever_named | {*self._folders.values()}
            law = "`plan` counts a result that is in no folder that was ever named"
            demand(results_in(named, task), law, task, plan)
            return
        holders = {
            home: result
            for home in FOLDERS
            for result in results_in([home], task)
            if result["execution"] == self._executions()[task]
        }
        is_named = any(plan.names(home) for home in holders if home not in self._folders.values())
        if is_named or (self._pid and self._has_lost_records):
            return
        for home, result in holders.items():
            # A stale result from before the last start may count as not run.
            is_due = self._must_be_reused(home) and result["version"] == self._version
            demand(not is_due, "`plan` misses a result", task, home, plan)
        others = (home for home in holders if "/" not in home and not self._must_be_reused(home))
        strays = [*filter(self._has_last_start, others)]
        # A copy adds nothing if a folder that is reused has the same result.
        is_missed = strays and not any(map(self._must_be_reused, holders))
        demand(
            not is_missed, "`plan` repeats a job without naming the folder with it", strays, plan
        )

    def _must_be_reused(self, home):
        """Return whether the shape file or the state directory names a folder, or it is the usual
        one of a run that has no start in the named folders.
        """
        if home in self._folders.values():
            return True
        is_only = not starts_in(*self._folders.values()) and self._has_last_start(home)
        return home in self._started_with and (self._has_state or (home == "outputs" and is_only))

    def _has_last_start(self, home):
        return bool(self._last_start & starts_in(home))

    def _executions(self):
        return Counter(self._ran.read_text().split())

    def _write_shape(self):
        text = 'name = "job"\n'
        script = "code/job.sh" if self._copy == "." else "job.sh"
        for name, rows in ("a", [0, 1]), ("b", [0]):
            text += GROUP.format(name=name, rows=rows, copy=self._copy, script=script)
            if self._folders[name] != "outputs":
                text += f'outputs_to = "{self._folders[name]}"\n'
        Path("cluster.toml").write_text(text + BLOCKED_JOB * self._has_blocked_job)

    def random_step(self, random):
        """Return a step, which may prove impossible."""
        present = [*filter(os.path.exists, FOLDERS)] or FOLDERS
        old, new = random.choice(present), random.choice(FOLDERS)
        named, name = random.choice([*self._folders.values()]), random.choice(NAMES)
        copy = f"copy {random.choice(('-a', '-r'))}"
        up = f"up {random.choice(('--resume', '--stale'))}"
        weights = {
            f"rename {old} {new}": 3,
            f"move {named} {name}": 3,
            f"{copy} {named} {random.choice(FOLDERS[-2:])}": 2,
            f"{copy} {old} {random.choice((new, named))}": 3,
            f"delete {old}": 1,
            f"outputs_to {random.choice(('a', 'b', 'ab'))} {name}": 3,
            "lose_state": 2,
            "edit": 2,
            "accept": 4 * any(shown.state == "stale" for shown in self._shown.values()),
            up: 3,
            f"{up} -d": 1,
            "apply": 2,
            "down": 8,
        }
        return random.choices([*weights], [*weights.values()])[0]

    def close(self):
        """End a run that is still up."""
        if self._pid and run("down")[0]:
            with suppress(ProcessLookupError):
                os.kill(self._pid, signal.SIGTERM)


@contextmanager
def _taking_steps(folder, project, title):
    """Yield a user in a new project, and a function that takes and checks a step if possible."""
    taken = []

    def take(step):
        name, *arguments = step.split()
        taken.append(step)
        if getattr(user, name)(*arguments) is False:
            taken.pop()
            return False
        user.check()
        return True

    (folder / "project").mkdir()
    with chdir(folder / "project"), patch.dict(os.environ, XDG_STATE_HOME=f"{folder}/state"):
        user = User(project)
        try:
            yield user, take
            take("down")
        except Exception as error:
            error.script = "; ".join((project, *taken))
            error.add_note(f"{title}: python -m tests.proofs.moved_results --do '{error.script}'")
            raise
        finally:
            user.close()


def follow(script, folder):
    """Take the steps of a script, such as `code outputs outputs; up --resume; delete outputs`."""
    project, *steps = map(str.strip, script.split(";"))
    with _taking_steps(folder, project, "to repeat") as (_, take):
        for step in steps:
            take(step)


def wander(seed, steps, folder):
    """Finish a run, and then take so many random steps."""
    random = Random(seed)
    project = PROJECTS[seed % len(PROJECTS)]
    with _taking_steps(folder, project, f"to repeat seed {seed}") as (user, take):
        take("up --resume")
        while steps:
            steps -= take(user.random_step(random))
