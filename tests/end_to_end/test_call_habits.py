"""A future has the value that the function gives in the script, or the user is told what differs."""

from pathlib import Path
from unittest.mock import patch

import pytest

from tests.end_to_end.call_habits import HABITS, ORDINARY, Habit
from tests.end_to_end.habit_starts import start
from tests.kits.forks.client import ForkingPopen
from tests.kits.variants import proofs

pytestmark = [pytest.mark.process, pytest.mark.forked_scripts]

VARIANTS = (
    "a configuration that the function sets and passes on",
    "tried: a timing decorator with functools.wraps in a module",
    "tried: a device that is chosen once",
    "tried: a private counter",
    "tried: a timing decorator",
    "tried: a history that is only added to",
    "tried: a history that is also read",
    "tried: a memo",
    "tried: a model that is built lazily",
    "tried: a setter",
    "tried: an empty configuration that the script fills",
)
"""CI checks their rules with another habit, or in `test_running_calls.py`."""
RIGHT = [name for name, habit in HABITS.items() if not habit.told and name not in VARIANTS]


def start_anew(habit, **options):
    """Use a new Python.  Forks share their addresses, which would hide an address in a key."""
    with patch.object(ForkingPopen, "forks_scripts", False):
        return start(habit, **options)


def check_first_warnings(name, first):
    habit = HABITS[name]
    if habit.shared:
        assert len(first.on_shared) == 1, first.said
        assert habit.shared in first.on_shared[0]
        assert first.warns_of_repeats != habit.is_reset, first.said
    else:
        assert not first.on_shared
    if name in ORDINARY:
        lines = first.said.replace("\x1b[A", "").splitlines()  # Nested bars move the cursor up.
        assert not [line for line in lines if line.strip() and not line.startswith("mine")]


@pytest.mark.parametrize("name", [*RIGHT, *proofs(*VARIANTS)])
def test_a_call_gives_the_scripts_value_and_repeats_only_after_an_edit_that_matters(user, name):
    habit = HABITS[name]

    first = start(habit)
    assert first.theirs == first.ours, first.said
    check_first_warnings(name, first)

    Path("notes.md").write_text("unrelated")
    second = start_anew(habit, preface="# A note.\ndef plot(): pass\n")
    assert second.theirs == first.ours, second.said
    if habit.repeats:
        assert first.warns_of_repeats, first.said
    else:
        assert second.written == first.written, second.said

    edited = start(habit, is_edited=True)
    assert edited.theirs == edited.ours != first.ours, edited.said


@pytest.mark.parametrize("name", [name for name, habit in HABITS.items() if habit.told])
def test_a_call_that_cannot_give_the_scripts_value_names_the_cause_at_each_start(user, name):
    habit = HABITS[name]

    first = start(habit)
    second = start_anew(habit)
    edited = start(habit, is_edited=True)

    for ran in first, second, edited:
        assert ran.theirs != ran.ours
        assert habit.told in ran.said
    check_first_warnings(name, first)
    # Resuming always tries a call again that has raised an exception.
    assert second.written == first.written or first.has_raised, second.said


def test_random_draws_differ_between_calls_and_come_back_when_resumed(user):
    habit = Habit("from random import random, seed\nseed(0)\ndef f(x): return random()")

    first, second = start(habit), start_anew(habit)

    assert len(set(first.theirs)) == 2 and second.theirs == first.theirs
