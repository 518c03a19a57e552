"""A running sweep gets new code, a new command and other rows, and no trial starts again."""

from pathlib import Path

import pytest

from cluster_reconciler import connect
from tests.kits.control.jobs import starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def write(rows, *, code, word):
    """Write a sweep whose trial `x` notes its start, and ends once the file `go-x` exists."""
    here = Path.cwd()
    Path("app").mkdir(exist_ok=True)
    Path("app/train.sh").write_text(
        f"echo $x:{code}:$1 | tee model >> {here}/witness\n"
        f"until [ -e {here}/go-$x ]; do sleep 0.1; done\n"
    )
    Path("cluster.toml").write_text(
        f"name = 'job'\n[groups.t]\nmatrix.x = {list(rows)}\nparallel = 2\ncopy = 'app'\n"
        f"command = 'sh train.sh {word}'\nrestart = 'on-failure'\noutputs = ['model']\n"
    )


def let_end(rows):
    for row in rows:
        Path(f"go-{row}").touch()


@pytest.mark.parametrize("flag", ["", "--resume"])
def test_trials_finish_as_they_began_across_a_takeover_and_are_then_stale(user, flag):
    write("abcd", code="old", word="old")
    let_end("a")
    user("up -d")
    until(lambda: len(starts()) == 3)

    write("abde", code="new", word="new")
    assert "1 running job would start again; `apply --no-restart`" in user("apply --dry-run")
    assert "first run `cancel t-2`" in user("apply --no-restart --yes", 2)
    write("abce", code="new", word="new")
    assert "code are kept for t-0, t-1, t-2" in user("apply --no-restart --yes")
    user("cancel t-2")
    assert "no changes" in user("apply --no-restart")
    user.kill()
    user(f"up -d {flag}")
    let_end("be")
    status = user.json("wait")

    assert starts() == ["a:old:old", "b:old:old", "c:old:old", "e:new:new"]
    assert [node["node"] for node in status["nodes"] if node["stale"]] == ["t-0", "t-1"]


def test_a_later_plain_apply_restarts_the_trial_with_old_settings_and_repeats_no_success(user):
    write("ab", code="same", word="old")
    let_end("a")
    user("up -d --trace trace.jsonl")
    run = connect()
    until(lambda: len(starts()) == 2 and run.status().nodes[0].result)
    write("ab", code="same", word="new")
    run.apply("cluster.toml", restart=False)

    plan = user("apply --yes")
    let_end("b")
    user("wait")

    assert "the settings have changed since t-1 began; that restarts 1 node" in plan
    assert starts() == ["a:same:old", "b:same:new", "b:same:old"]
    user("replay trace.jsonl")


def test_undoing_an_edit_that_the_trials_never_got_plans_and_makes_no_restart(user):
    write("ab", code="same", word="old")
    let_end("a")
    user("up -d")
    run = connect()
    until(lambda: len(starts()) == 2 and run.status().nodes[0].result)
    write("ab", code="same", word="new")
    run.apply("cluster.toml", restart=False)

    write("ab", code="same", word="old")
    run.apply(plan := run.plan("cluster.toml"))
    let_end("b")

    assert plan.lines == ("= t-0, t-1: kept, already started with these settings",)
    assert (plan.restarted, plan.replaced, plan.repeated) == (0, 0, ())
    assert not any(node.stale for node in run.wait().nodes) and len(starts()) == 2
