"""A sweep stops its poor trials by the numbers that they print."""

from pathlib import Path

import pytest

from cluster_reconciler import RequestRefused, Run, connect, up
from cluster_reconciler.actors.runtime.monitors import pruning
from tests.kits.control.jobs import starts
from tests.kits.waiting import DEADLINE_S, until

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
TWO_DATA_SETS = """
[groups.t]
matrix = { data = ["easy", "hard"], x = ["a", "b", "c"] }
parallel = 6
command = '''
case $data-$x in easy-a) n=1;; easy-b) n=2;; hard-a) n=11;; hard-c) n=12;; *) n=99;; esac
echo "loss $n, epoch 0.25"
[ $n != 99 ] || exec sleep 999
echo "loss $n, epoch 0.4"'''
scalars = { epoch = "epoch {}", loss = "loss {}" }
prune = { minimize = "loss", after = 0.25, within = ["data"], step = "epoch", last_step = 0.4 }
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
    assert connect().results().pruning == ("trial: pruned 2 of 4 trials",)

    # and after an edit, it says that the pruned trials which it keeps are stale
    edit("echo $x > saved", "echo new > saved")
    output = " ".join(user("up --rerun trial-0").split())
    assert "this start keeps 3 stale jobs (the command or env has changed)" in output


@pytest.mark.parametrize("parallel", ["parallel = 4", "parallel = 1\nmax_failures = 1"])
def test_a_pruned_trial_is_kept_when_a_typo_is_undone(user, parallel):
    # given a search with a pruned trial, and a typo that has failed or skipped every trial
    edit("parallel = 4", f'{parallel}\nrestart = "never"')
    Path("report").touch()
    assert "2 of 3 jobs succeeded, 1 pruned" in user("up")
    edit("echo $x >> ", "if (; echo $x >> ")
    user("up --stale", code=5)

    # when the typo is replaced by another edit, then the pruned trial is due like the others
    edit("if (; ", "true; ")
    assert "would run 3 of 3 jobs" in user("plan --stale")

    # when the typo is undone, then no trial runs again
    edit("true; ", "")
    assert "2 of 3 jobs succeeded, 1 pruned" in user("up --stale")
    assert sorted(starts()) == ["1", "2", "3"]
    assert connect().results().rows[2]["loss"] == 3
    assert Path("outputs/trial-2/saved").read_text() == "3\n"
    assert "would run 0 of 3 jobs" in user("plan --resume")


def test_a_plan_outlasts_the_pruning_of_a_trial_but_no_other_change(user):
    # given a plan that adds a row and edits the code, and a trial that is pruned afterwards
    script = Path("code/train.py")
    script.parent.mkdir()
    script.write_text("old")
    edit("parallel = 4", 'parallel = 4\ncopy = "code"')
    user("up -d --keep")
    run = connect()
    until(lambda: run.status().run.succeeded == 2 and len(starts()) == 3)
    edit("[1, 2, 3]", "[1, 2, 3, 0]")
    script.write_text("planned")
    plan = run.plan("cluster.toml", restart=False)
    Path("report").touch()
    until(lambda: run.status().run.pruned == 1)

    # then the plan does not cover another file
    edit("3, 0]", "3, -1]")
    with pytest.raises(RequestRefused, match="was modified after"):
        run.apply(plan)

    # nor a second edit of the code
    edit("3, -1]", "3, 0]")
    script.write_text("not planned")
    with pytest.raises(RequestRefused, match="was modified after"):
        run.apply(plan)

    # but it is applied with its own file and code, and the trial stays pruned
    script.write_text("planned")
    run.apply(plan, wait=False)
    until(lambda: run.status().run.succeeded == 3)
    assert sorted(starts()) == ["0", "1", "2", "3"] and run.status().run.pruned == 1


def test_up_applies_an_edit_although_a_trial_is_pruned_after_its_plan(user, monkeypatch):
    user("up -d --keep")
    until(lambda: connect().status().run.succeeded == 2 and len(starts()) == 3)
    apply = Run.apply

    def apply_late(run, plan, **options):
        Path("report").touch()
        until(lambda: run.status().run.pruned == 1)
        return apply(run, plan, **options)

    monkeypatch.setattr(Run, "apply", apply_late)
    edit("echo $x > saved", "echo new > saved")

    up("cluster.toml", resume=True, keep=True, apply=True)

    until(lambda: sorted(starts()) == ["1", "1", "2", "2", "3", "3"])


def test_a_plan_is_refused_if_pruning_has_started_a_step_that_it_would_repeat(user):
    edit("[groups.trial]", WAITING + 'after = ["trial"]\n[groups.trial]')
    user("up -d")
    run = connect()
    until(lambda: run.status().run.succeeded == 2)
    edit("[1, 2, 3]", "[1, 2, 3, 0]")
    plan = run.plan("cluster.toml")

    Path("report").touch()
    until(lambda: ("waiting-0", "running") in [(n.node, n.state) for n in run.status().nodes])

    with pytest.raises(RequestRefused, match="was modified after"):
        run.apply(plan, wait=False)


@pytest.mark.parametrize("is_up", [False, True])
def test_a_pruned_trial_that_the_user_cancels_is_not_repeated_after_an_edit(user, is_up):
    Path("report").touch()
    user("up -d --keep" if is_up else "up -d")
    user("wait")

    user("cancel trial" if is_up else "cancel x=3")
    if is_up:
        user("down")
    edit("echo $x > saved", "echo new > saved")
    Path("end").touch()

    assert "2 of 3 jobs succeeded, 1 pruned" in user("up --stale")
    assert sorted(starts()) == ["1", "1", "2", "2", "3"]
    cause = connect().results().pruned["trial-2"]
    assert cause.text == "pruned at step 10: loss 3, rank 3 of 3, then cancelled"


def test_a_takeover_with_stale_repeats_a_stale_pruned_trial(user):
    Path("report").touch()
    edit("[groups.trial]", WAITING + "[groups.trial]")
    user("up -d")
    until(lambda: connect().status().run.pruned == 1)
    user.kill()

    edit("echo $x > saved", "echo new > saved")
    Path("end").touch()
    output = user("up --stale")

    assert "this start repeats 1 pruned job" in output
    assert starts().count("3") == 2 and Path("outputs/trial-2/saved").read_text() == "new\n"


def test_a_warning_says_that_the_trials_end_before_the_first_rung(user, monkeypatch):
    monkeypatch.setattr(pruning, "CLOSE_S", DEADLINE_S)  # Only the last round may see their ends.
    edit("after = 10", "after = 11")
    Path("report").touch()
    Path("end").touch()

    cause = "reported no loss beyond the first comparison, at step 11; lower prune.after"
    assert cause in " ".join(user("up").split())
    for subcommand in "wait", "results":
        output = " ".join(user(subcommand).split())
        assert "trial: no trial was pruned" in output and cause in output


def test_trials_are_compared_by_fractional_epochs_within_each_data_set(user):
    # given two data sets, on each of which another setting is the worst and never ends by itself
    Path("cluster.toml").write_text(TWO_DATA_SETS)

    output = user("up")

    # then each data set loses only its worst trial, at the first report
    assert "4 of 6 jobs succeeded, 2 pruned" in output
    table = connect().results()
    assert {name: cause.step for name, cause in table.pruned.items()} == {"t-2": 0.25, "t-4": 0.25}
    assert table.pruning == ("t: pruned 2 of 6 trials",)

    # and the setting that has only its easy result left does not come first
    means = connect().results(mean_over="data", sort="loss", top=2)
    assert [(row["x"], row["loss"]) for row in means.rows] == [("a", 6), ("b", 2)]
    assert means.pruned_means == (1,)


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
