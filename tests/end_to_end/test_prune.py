"""A sweep stops its poor trials by the numbers that they print."""

from pathlib import Path

import pytest

from cluster_reconciler import connect
from tests.kits.control.jobs import starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process

SWEEP = """
name = "sweep"

[groups.trial]
matrix.x = [1, 2, 3]
parallel = 4
command = '''
echo $x >> HERE/witness; echo $x > saved
[ $x -lt 3 ] || until [ -e HERE/report ]; do sleep 0.1; done
echo "step 10: loss $x"; echo "step 11: training"
[ $x -lt 3 ] || until [ -e HERE/end ]; do sleep 0.1; done'''
outputs = ["saved"]
scalars = { step = "step {}:", loss = "loss {}" }
prune = { minimize = "loss", after = 10 }
"""
WAITING = """
[groups.waiting]
command = "until [ -e HERE/end ]; do sleep 0.1; done"
restart = "never"
"""


@pytest.fixture(autouse=True)
def sweep(user):
    Path("cluster.toml").write_text(SWEEP.replace("HERE", str(user.folder)))


def edit(old, new):
    file = Path("cluster.toml")
    file.write_text(file.read_text().replace(old, new).replace("HERE", str(Path.cwd())))


def test_a_poor_trial_is_pruned_after_a_kill_and_a_new_row_is_compared_with_all(user):
    # given two good trials that have ended, and a killed reconciler
    user("up -d")
    until(lambda: connect().status().run.succeeded == 2 and len(starts()) == 3)
    user.kill()

    # when the third reports a poor number, then the next reconciler prunes it
    Path("report").touch()
    cause = "pruned at step 10: loss 3, rank 3 of 3"
    output = user("up --resume")
    assert cause in output and "2 of 3 jobs succeeded, 1 pruned" in output
    table = connect().results()
    assert (table.rows[2]["state"], table.rows[2]["loss"]) == ("cancelled", 3)
    assert (table.pruned["trial-2"].text, table.rows[2]["note"]) == (cause, cause)
    assert table.mean_over("x").rows[0]["state"] == "2 of 3 succeeded, 1 pruned"
    assert Path("outputs/trial-2/saved").read_text() == "3\n"

    # and a resumed run leaves it alone, but ranks a new row against it
    edit("[1, 2, 3]", "[1, 2, 3, 4]")
    assert "pruned at step 10: loss 4, rank 4 of 4" in user("up --resume")
    assert sorted(starts()) == ["1", "2", "3", "4"]

    # and after an edit, it says that the pruned trials which it keeps are stale
    edit("echo $x > saved", "echo new > saved")
    output = " ".join(user("up --rerun trial-0").split())
    assert "it keeps 3 stale jobs (the command or env has changed)" in output


def test_a_takeover_with_stale_repeats_a_stale_pruned_trial(user):
    Path("report").touch()
    edit("[groups.trial]", WAITING + "[groups.trial]")
    user("up -d")
    until(lambda: connect().status().run.pruned == 1)
    user.kill()

    edit("echo $x > saved", "echo new > saved")
    Path("end").touch()
    output = user("up --stale")

    assert "it repeats 1 pruned job" in output
    assert starts().count("3") == 2 and Path("outputs/trial-2/saved").read_text() == "new\n"


def test_a_warning_says_that_the_trials_end_before_the_first_rung(user):
    edit("after = 10", "after = 11")
    Path("report").touch()
    Path("end").touch()

    assert "has ended without loss at the first rung, step 11" in " ".join(user("up").split())


def test_apply_repeats_a_pruned_trial_with_the_successes_or_leaves_it_stale(user):
    # given a pruned trial, in a run that stays up
    Path("report").touch()
    edit("[groups.trial]", WAITING + "[groups.trial]")
    user("up -d")
    until(lambda: (run := connect().status().run).pruned == 1 and run.succeeded == 2)

    # when an edit spares the successes, then the trial is stale like them
    edit("echo $x > saved", "echo spared > saved")
    assert "still pruned: trial-2" in user("apply --yes --no-restart")
    assert "3 stale (the command or env has changed)" in user("status")
    assert connect().results().stale == ("trial-0", "trial-1", "trial-2")

    # and when an edit repeats them, it gets judged by its new number
    edit("loss $x", "loss $((9 - x))")
    assert "1 pruned job would run again from scratch: trial-2" in user("apply --yes")
    until(lambda: starts().count("3") == 2)
    Path("end").touch()
    user("wait")
    table = connect().results()
    assert (table.rows[2]["state"], table.rows[2]["loss"], table.stale) == ("succeeded", 6, ())
