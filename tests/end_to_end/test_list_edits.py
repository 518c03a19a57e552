"""A sweep on two providers, and the step after it, go through several days' edits."""

import os
from pathlib import Path

import pytest

from cluster_reconciler import connect
from tests.kits.control.jobs import starts
from tests.kits.waiting import until

pytestmark = pytest.mark.process

BOTH = "[{ name = 'a', parallel = 1 }, { name = 'b', parallel = 1 }]"
REVERSED = "[{ name = 'b', parallel = 2 }, { name = 'a', wait = '1h' }]"
ONLY_A = "'a'"
ONCE = ["best", "p:a", "q:b"]


def write(provider, *, a="a", b="b", more="", folder="."):
    """Write a sweep whose trial `x` notes where it starts, and ends once `go-x` exists."""
    here = Path.cwd()
    tables = (
        f"[providers.{name}]\nkind = 'process'\nenv.AT = '{value}'\n"
        for name, value in {"a": a, "b": b}.items()
        if value
    )
    Path(folder, "cluster.toml").write_text(
        f"name = 'job'\n{''.join(tables)}"
        f"[groups.t]\nmatrix.x = ['p', 'q']\nprovider = {provider}\noutputs = ['model']\n{more}\n"
        f"command = 'echo $x:$AT | tee model >> {here}/witness; "
        f"until [ -e {here}/go-$x ]; do sleep 0.05; done'\nrestart = 'on-failure'\n"
        f"[groups.best]\nafter = ['t']\nrestart = 'never'\n"
        f"command = 'echo best >> {here}/witness'\n"
    )


def let_end():
    for row in "pq":
        Path(f"go-{row}").touch()


def start(user, flags=""):
    write(BOTH)
    user(f"up -d {flags}")
    until(lambda: len(starts()) == 2)


def finish(user):
    let_end()
    user("wait")


def stale(user):
    return [node["node"] for node in user.json("status")["nodes"] if node["stale"] != []]


def due(user):
    return [job["node"] for job in user.json("plan --stale")["jobs"] if job["runs"]]


def test_begun_tasks_keep_their_code_and_settings_on_any_provider_without_restarts(user):
    here = Path.cwd()

    def edit(version, provider, rows):
        """A try ends with the exit code in `go-ROW-PROVIDER`."""
        Path("code/version").write_text(version)
        Path("cluster.toml").write_text(
            f"name = 'job'\n[providers.a]\nkind = 'process'\nenv.AT = 'a'\n"
            f"[providers.b]\nkind = 'process'\nenv = {{ AT = 'b', OWN = '{version}' }}\n"
            f"[groups.t]\nmatrix.x = {[*rows]}\nprovider = {provider}\ncopy = 'code'\n"
            f"command = 'echo $x:$AT:$OWN:{version}:$(cat version) >> {here}/witness; "
            f"until [ -s {here}/go-$x-$AT ]; do sleep 0.05; done; exit $(cat {here}/go-$x-$AT)'\n"
            "restart = 'on-failure'\nrestart_on = 'new-machine'\n"
        )

    Path("code").mkdir()
    edit("old", BOTH, "pq")
    user("up -d --keep")
    until(lambda: len(starts()) == 2)

    edit("new", REVERSED, "pqr")
    until(lambda: "without --no-restart" in user("status"))
    assert "code are kept for t-0, t-1" in user("apply --no-restart --yes")
    until(lambda: len(starts()) == 3)
    user.kill()
    user("up -d --keep")
    for name, code in {"p-a": "1", "p-b": "0", "q-b": "0", "r-b": "0"}.items():
        Path(f"go-{name}").write_text(code)
    user("wait")

    assert starts() == ["p:a::old:old", "p:b:old:old:old", "q:b:old:old:old", "r:b:new:new:new"]
    assert stale(user) == ["t-0", "t-1"]
    assert "would run again" not in user("apply --yes")
    assert len(starts()) == 4


def test_apply_repeats_only_the_tasks_whose_settings_have_changed(user):
    start(user, "--keep")

    write(ONLY_A)
    assert "b is no longer listed, but finishes t-1" in user("apply --yes")
    finish(user)
    for provider in REVERSED, ONLY_A:
        write(provider)
        assert "3 kept" in user("apply --yes")
        assert stale(user) == []
    assert starts() == ONCE

    write(ONLY_A, a="new")
    assert "1 succeeded job would run again: t-0" in user("apply --yes")
    user("wait")
    assert starts() == sorted([*ONCE, "p:new", "best"])
    assert stale(user) == []

    # The job's own variable changes nothing on the only provider that it still names.
    write(ONLY_A, a="new", more="env.AT = 'new'")
    assert "1 succeeded job would run again: t-1" in user("apply --yes")
    user("wait")
    assert starts() == sorted([*ONCE, "p:new", "best", "q:new", "best"])


def test_the_records_judge_each_result_by_its_own_provider(user):
    start(user)
    finish(user)

    for provider, edit, outdated in [
        (BOTH, {}, []),
        (REVERSED, {}, []),
        (ONLY_A, {}, []),
        ("'process'", {}, []),
        (ONLY_A, {"b": ""}, []),
        (BOTH, {"a": "new"}, ["t-0", "best-0"]),
        (BOTH, {"b": "new"}, ["t-1", "best-0"]),
        (ONLY_A, {"b": "new"}, ["t-1", "best-0"]),
        (BOTH, {"more": "env.X = '1'"}, ["t-0", "t-1", "best-0"]),
        (ONLY_A, {"b": "", "more": "env.X = '1'"}, ["t-0", "t-1", "best-0"]),
    ]:
        write(provider, **edit)
        assert due(user) == outdated, (provider, edit)
        assert sorted(stale(user)) == sorted(outdated), (provider, edit)


@pytest.mark.proof
@pytest.mark.parametrize("flag", ["", "--resume", "--stale"])
@pytest.mark.parametrize(("provider", "b"), [(ONLY_A, "b"), (ONLY_A, ""), (REVERSED, "b")])
@pytest.mark.parametrize("ended", "pq")
def test_a_takeover_with_another_list_repeats_nothing(user, flag, provider, b, ended):
    start(user)
    Path(f"go-{ended}").touch()
    until(lambda: any(node.result for node in connect().status().nodes))
    user.kill()

    write(provider, b=b)
    user(f"up -d {flag}")
    finish(user)

    assert starts() == ONCE
    assert stale(user) == []


@pytest.mark.proof
def test_a_kept_result_stays_with_its_provider_in_later_runs(user):
    start(user)
    finish(user)

    write(ONLY_A, a="new")
    user("up -d --stale --keep")
    user("wait")
    write(REVERSED, a="new")
    assert "3 kept" in user("apply --yes")
    assert not any(node["has_old_command"] for node in user.json("status")["nodes"])
    write(ONLY_A, a="new")
    user("apply --yes")
    user("down")

    assert starts() == sorted([*ONCE, "p:new", "best"])
    assert due(user) == []


@pytest.mark.proof
@pytest.mark.parametrize("provider", [BOTH, ONLY_A])
def test_a_moved_project_keeps_the_work_of_every_provider(user, provider):
    os.makedirs("old/app")
    Path("old/app/code").touch()
    write(BOTH, folder="old", more="copy = 'app'")
    user("up -d old/cluster.toml")
    until(lambda: len(starts()) == 2)
    write(provider, folder="old", more="copy = 'app'")
    user("apply old/cluster.toml --yes")
    user.kill()

    os.rename("old", "new")
    user("up -d -r job new/cluster.toml")
    let_end()
    user("wait -r job")

    assert starts() == ONCE
    assert Path("new/outputs/t-1/model").read_text() == "q:b\n"


@pytest.mark.proof
def test_a_checkpoint_from_another_provider_gives_a_current_result(user):
    saves = "checkpoints = ['model']"
    write(BOTH, more=saves)
    user("up -d")
    until(lambda: len(starts()) == 2)
    user("down")

    write(ONLY_A, more=saves)
    user("up -d --resume")
    finish(user)

    assert stale(user) == []
    write(ONLY_A, more=saves, b="new")
    assert due(user) == ["t-1", "best-0"]


@pytest.mark.proof
def test_a_task_finishes_with_the_keys_of_its_removed_entry(user):
    write("[{ name = 'a', parallel = 1 }, { name = 'b', inherit_env = true }]")
    user("up -d")
    until(lambda: len(starts()) == 2)

    write(ONLY_A)
    assert "3 kept" in user("apply --yes")
    finish(user)

    assert starts() == ONCE
    assert due(user) == []
    os.remove("cluster.toml")
    assert stale(user) == []


def test_plan_names_the_list_and_the_provider_that_an_edit_affects(user):
    write(BOTH)
    assert "on a (1 at a time), then b (1 at a time)" in user("plan")
    os.rename("cluster.toml", "old.toml")

    write(REVERSED)
    reordered = user("plan --from old.toml")
    write(BOTH, b="new")
    edited = user("plan --from old.toml")

    assert "3 kept" in reordered
    assert '-> "b (2 at a time), a (after 1h)"' in reordered
    assert 'env.AT: "b" -> "new"\n    only tasks that run or have run on b' in edited
