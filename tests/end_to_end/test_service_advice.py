"""What commands tell the user of a service whose files, settings or earlier steps have changed."""

import os
from pathlib import Path

import pytest

from tests.kits.control.pipeline_project import SLEEP, project, states  # noqa: F401
from tests.kits.ssh.served_model import api, pids, served  # noqa: F401

# ruff: noqa: F811  # `api` and `project` are fixtures

pytestmark = pytest.mark.process


@pytest.mark.server
@pytest.mark.parametrize("is_deleted", [False, True])
def test_drain_and_scale_are_refused_while_an_input_is_not_applied(user, api, is_deleted):
    before, host = pids(user), user.json("status")["nodes"][0]["host"]
    os.remove("model.pt") if is_deleted else Path("model.pt").write_text("new")

    for command in f"hosts drain {host}", "hosts drain 'h*'", "scale api=3":
        shown = user(command, code=2)
        assert "the input model.pt of api has changed" in shown
        assert "run `apply` first, or restore those files" in shown

    assert {host["state"] for host in user.json("hosts")["hosts"]} == {"up"}
    assert pids(user) == before and len(user.json("status")["nodes"]) == 2

    Path("model.pt").write_text("old")
    user(f"hosts drain {host}")
    assert served(user) == ["old fast"] * 2


@pytest.mark.server
def test_a_command_ends_if_its_replica_waits_for_apply(user, api):
    user("stop api-0")
    Path("model.pt").write_text("new")

    for command in "start api-0", "wait":
        assert "api-0 waits for `apply`, because the input model.pt" in user(command, code=4)

    Path("model.pt").write_text("old")
    user("wait")
    assert served(user) == ["old fast"] * 2


@pytest.mark.parametrize(
    ("keys", "files"),
    [({"inputs.model": "data"}, "the input model"), ({"workdir": "."}, "its workdir /")],
)
def test_apply_names_the_files_that_a_service_reads_in_place(user, project, keys, files):
    project.write(api={"command": SLEEP, **keys}, other={"command": SLEEP})
    user("up -d")

    shown = user("apply")
    assert f"! api reads {files}" in shown and "`restart api` loads a change" in shown
    assert "other reads" not in shown

    project.write(api={"command": f": edited; {SLEEP}", **keys}, other={"command": SLEEP})
    assert "in place" not in user("apply --dry-run")
    user("down")


@pytest.mark.parametrize(("options", "is_said"), [("", True), ("--job", False)])
def test_init_says_that_a_service_needs_a_restart_after_an_edit(user, options, is_said):
    os.remove("cluster.toml")
    user(f"init {options} -- sleep 1")

    assert ("`restart worker` loads" in Path("cluster.toml").read_text()) == is_said


def test_the_advice_after_a_failed_retraining_keeps_the_service_up(user, project):
    project.write(train=project.train, serve=project.service())
    user("up -d")
    user("wait")
    project.write(train=project.train | {"command": "false"}, serve=project.service())
    user("apply --yes")

    shown = user("wait", code=5)
    assert "undo it, and use `apply" in shown and "`down` and then" not in shown

    project.write(train=project.train, serve=project.service())
    user("apply --yes")
    user("wait")
    assert states() == {"train-0": "succeeded", "serve-0": "running"}
    assert project.starts() == {"serve-0": ["v1"]}

    project.retrain("bad", code=5)
    assert "`down`, which also stops the services, and then" in user("wait", code=5)
    user("down")


def test_a_takeover_without_a_variable_says_that_the_service_keeps_it(user, project, monkeypatch):
    monkeypatch.setenv("MODE", "fast")
    project.write(api={"command": SLEEP, "env.M": "plain-env:MODE"})
    user("up -d")
    user.kill()
    monkeypatch.delenv("MODE")

    assert "a service that is already up keeps its value" in user("up -d")
    user("down")


def test_the_status_gives_the_unattended_time_of_a_service_beside_jobs(user, project):
    project.write(train=project.train, serve=project.service())
    user("up -d")

    assert "unattended finish for jobs, 1h for services" in user("status")
    user("down")


@pytest.mark.parametrize(("more", "verb"), [({}, "replaced"), ({"setup": ":"}, "restarted")])
def test_the_plan_of_a_rollback_keeps_the_replicas_that_the_update_did_not_reach(
    user, project, more, verb
):
    os.mkdir("code")
    Path("code/serve.py").write_text("first")
    good = {"count": 3, "copy": "code", "command": SLEEP, "ready.output": "up", **more}
    good["min_healthy_time"] = "10ms"
    project.write(api=good)
    user("up -d")
    project.write(api=good | {"command": "false"})
    user("apply --yes", code=4)

    project.write(api=good)
    Path("code/serve.py").write_text("edited")
    assert "kept, already" not in user("apply --dry-run")
    Path("code/serve.py").write_text("first")
    shown = user("apply --yes")

    assert f"2 kept, 1 {verb}" in shown
    assert "= api-1, api-2: kept, already started with these settings" in shown
    assert [node["restarts"] for node in user.json("status")["nodes"][1:]] == [0, 0]
    user("down")
