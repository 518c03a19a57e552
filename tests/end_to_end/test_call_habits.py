"""A future has the value that the function gives in the script, or the user is told what differs."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.end_to_end.call_habits import HABITS, Habit
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process

MAIN = """
if __name__ == "__main__":
    import json, os
    from cluster_reconciler import ClusterExecutor

    with ClusterExecutor("habit", resume="stale", {keys}) as pool:
        futures = [pool.submit(f, x) for x in {inputs}]
    theirs = [repr(future.exception() or future.result()) for future in futures]
    written = [os.stat(future.outputs + "/call.outcome").st_mtime_ns for future in futures]
    ours = [repr(f(x)) for x in {inputs}]
    print(json.dumps(dict(theirs=theirs, ours=ours, written=written)))
"""


def start(habit, *, is_edited=False, preface=""):
    """Write the habit's project, and run its function through the executor and in the script."""

    def chosen(text):
        return re.sub(r"<(\w+)\|(\w+)>", r"\2" if is_edited else r"\1", text)

    inputs = (4, 5) if "random" in habit.script else (4,)
    script = f"{preface}{habit.script}\n{MAIN.format(keys=habit.keys, inputs=inputs)}"
    for name, text in {**habit.files, "script.py": script}.items():
        path = Path(chosen(name))
        path.parent.mkdir(exist_ok=True)
        if not (path.exists() and path.read_text() == chosen(text)):
            path.write_text(chosen(text))
    ended = subprocess.run(
        [sys.executable, "script.py", *chosen(habit.words).split()],
        env=os.environ | {name: chosen(value) for name, value in habit.env.items()},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return SimpleNamespace(**json.loads(ended.stdout), said=ended.stderr)


@pytest.mark.parametrize("name", [name for name, habit in HABITS.items() if not habit.told])
def test_a_call_gives_the_scripts_value_and_repeats_only_after_an_edit_that_matters(user, name):
    first = start(HABITS[name])
    assert first.theirs == first.ours, first.said

    Path("notes.md").write_text("unrelated")
    unrelated = start(HABITS[name], preface="# A note.\ndef plot(): pass\n")
    assert (unrelated.theirs, unrelated.written) == (first.ours, first.written), unrelated.said

    edited = start(HABITS[name], is_edited=True)
    assert edited.theirs == edited.ours != first.ours, edited.said


@pytest.mark.parametrize("name", [name for name, habit in HABITS.items() if habit.told])
def test_a_call_that_cannot_give_the_scripts_value_names_the_cause_at_each_start(user, name):
    for is_edited in False, True:
        ran = start(HABITS[name], is_edited=is_edited)

        assert ran.theirs != ran.ours
        assert HABITS[name].told in ran.said


def test_random_draws_differ_between_calls_and_come_back_when_resumed(user):
    habit = Habit("from random import random, seed\nseed(0)\ndef f(x): return random()")

    first, second = start(habit), start(habit)

    assert len(set(first.theirs)) == 2 and second.theirs == first.theirs
