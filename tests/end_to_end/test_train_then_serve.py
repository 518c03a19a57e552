"""A pipeline that ends in a service: train, then serve the winner."""

import os
import shutil
import signal

import pytest

from cluster_reconciler import connect, up
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.control.pipeline_project import SLEEP, project, states  # noqa: F401
from tests.kits.ssh.fixtures import lab  # noqa: F401
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.ssh_kit import assert_clean
from tests.kits.waiting import DEADLINE_S, until

# ruff: noqa: F811  # `user`, `lab` and `project` are fixtures

pytestmark = pytest.mark.process


def await_states(**expected):
    wanted = {f"{group}-0": state for group, state in expected.items()}
    until(lambda: wanted.items() <= states().items(), states)


def test_a_service_after_all_jobs_keeps_the_run_up_and_only_the_services_that_it_needs(
    user, project
):
    # given a database for the training, and a cache for the service
    gate = user.folder / "go"
    train = project.train | {"env.DB": "address:db-0"}
    train["command"] = f"until [ -e {gate} ]; do sleep 0.05; done; {train['command']}"
    serve = project.service(**{"env.CACHE": "address:cache-0"})
    project.write(db={"command": SLEEP}, cache={"command": SLEEP}, train=train, serve=serve)
    user("up -d")
    row = next(line for line in user("status").splitlines() if line.startswith("serve-0"))
    assert "queued" in row
    assert "train to succeed" in user.out

    # when the job ends, the service is up, and the database has gone
    gate.touch()
    user("wait")
    assert project.starts() == {"serve-0": ["v1"]}
    await_states(db="stopped", cache="running", serve="running")
    assert "stays stopped" not in user("apply --dry-run")

    # then the database returns for a second training, also after a takeover
    user("restart --reconciler")
    gate.unlink()
    connect().restart("train", wait=False)
    await_states(db="running", train="running")
    gate.touch()
    await_states(db="stopped", train="succeeded", serve="running")
    user("down")


def test_a_service_that_does_not_come_after_all_jobs_ends_with_them(user, project):
    project.write(train=project.train, other=project.train, serve=project.service())

    assert "2 of 2 jobs succeeded" in user("up")


def test_the_function_up_returns_a_run_that_serves_when_its_wait_ends(user, project):
    project.write(train=project.train, serve=project.service())

    status = up().wait(DEADLINE_S)

    assert {node.node: node.state for node in status.nodes}["serve-0"] == "running"
    assert not status.ends_with_jobs
    user("down")


def test_up_once_ends_with_the_jobs(user, project):
    project.write(train=project.train, serve=project.service())

    assert "1 of 1 job succeeded" in user("up --once")


def test_the_run_fails_if_its_service_never_had_a_good_result(user, project):
    project.data.write_text("bad")
    proxy = {"command": SLEEP, "env.TO": "address:serve-0"}
    project.write(train=project.train, serve=project.service(), proxy=proxy)

    assert "1 failed" in user("up", 5)

    assert not project.starts()


def test_apply_adds_and_removes_the_service_that_keeps_the_run_up(user, project):
    gate = user.folder / "go"
    train = dict(project.train)
    train["command"] = f"until [ -e {gate} ]; do sleep 0.05; done; {train['command']}"
    project.write(train=train)
    user("up -d")

    project.write(train=train, serve=project.service())
    assert "the run will stay up for serve" in user("apply --yes")
    gate.touch()
    user("wait")
    user("scale serve=0")
    user("scale serve=1")
    assert project.starts() == {"serve-0": ["v1", "v1"]}

    run = connect()
    project.write(train=train)
    assert "the run and its services will end" in user("apply --yes")
    until(run.has_ended, "the run ends")


def test_a_resumed_run_serves_the_kept_result_without_training_again(user, project):
    project.write(train=project.train, serve=project.service())
    user("up --once")
    project.data.write_text("v2")
    shutil.rmtree(project.served), project.served.mkdir()

    user("up -d --resume")

    user("wait")
    assert project.starts() == {"serve-0": ["v1"]}
    user("down")


def crash(user, count):
    """Kill one of so many replicas."""
    os.kill(min(user.commands(count)), signal.SIGKILL)


def models(project):
    return sorted(model for starts in project.starts().values() for model in starts)


@pytest.mark.parametrize(
    "restart_on", [{}, {"restart_on": "same-machine"}], ids=["default", "same"]
)
def test_the_winner_of_a_sweep_is_served_until_a_newer_one_is_applied(user, project, restart_on):
    # given a sweep, a step that picks its best trial, and two replicas that serve that
    def write(*scores):
        trial = {"command": "echo $score > model", "outputs": ["model"], "matrix.score": scores}
        pick = {
            "after": ["trial"],
            "command": "cat outputs/*/model | sort | tail -1 > model",
            "outputs": ["model"],
        }
        serve = project.service("pick", count=2, **restart_on)
        del serve["min_healthy_time"]
        project.write(trial=trial, pick=pick, serve=serve)

    write(1, 2)
    user("up -d")
    user("wait")
    assert project.starts() == {"serve-0": ["2"], "serve-1": ["2"]}

    # when a better trial is added, its result is only announced
    write(1, 2, 3)
    assert "until pick has run again; a second `apply`" in user("apply --yes")
    user("wait")
    assert "serve: pick has a newer result; `apply` rolls it out" in user("status")

    # and neither a crash, nor a further replica, nor a takeover deploys it
    crash(user, 2)
    until(lambda: models(project) == ["2"] * 3, project.starts)
    user("restart --reconciler")
    user("scale serve=3")
    assert models(project) == ["2"] * 4

    # then `apply` does
    assert "serve: the result of pick changed; that restarts 2 nodes" in user("apply --yes")
    assert [project.starts()[f"serve-{n}"][-1] for n in (0, 1)] == ["3", "3"]
    assert "newer result" not in user("status")
    assert "no changes" in user("apply --yes")
    user("down")


def test_a_failed_training_leaves_the_service_with_its_last_good_result(user, project):
    project.write(train=project.train, serve=project.service())
    user("up -d")
    user("wait")

    project.retrain("bad", code=5)

    assert states() == {"train-0": "failed", "serve-0": "running"}
    assert "no changes" in user("apply --yes")
    project.write(train=project.train, serve=project.service(**{"env.EDITED": "yes"}))
    user("apply --yes")
    assert project.starts() == {"serve-0": ["v1", "v1"]}
    user("down")


def test_the_applied_results_survive_retries_and_the_removal_of_their_row(user, project):
    def write(*rows):
        train = project.train | {"matrix.x": rows, "restart": "on-failure", "retries": 1}
        train["restart_on"] = "new-machine"
        serve = project.service(restart_on="new-machine")
        project.write(train=train, serve=serve)

    write(1)
    user("up -d")
    user("wait")
    project.retrain("bad", code=5)
    write(2)
    user("apply --yes")
    user("wait", 5)

    crash(user, 1)

    project.await_starts({"serve-0": ["v1", "v1"]})
    user("down")


def test_one_apply_rolls_out_a_newer_result_and_a_new_variable(user, project, monkeypatch):
    monkeypatch.setenv("TONE", "calm")
    serve = project.service(**{"env.TONE": "plain-env:TONE"})
    serve["command"] = serve["command"].replace("echo $(", "echo $TONE-$(")
    project.write(train=project.train, serve=serve)
    user("up -d")
    user("wait")
    project.retrain("v2")
    monkeypatch.setenv("TONE", "loud")

    user("apply --yes")

    assert project.starts() == {"serve-0": ["calm-v1", "loud-v2"]}
    user("down")


def test_a_repeat_with_the_same_files_restarts_nothing(user, project):
    project.write(train=project.train, serve=project.service())
    user("up -d")
    user("wait")
    project.retrain("bad", code=5)
    shutil.rmtree(user.folder / "outputs/earlier")

    project.retrain("v1")

    assert "no changes" in user("apply --yes")
    assert project.starts() == {"serve-0": ["v1"]}
    crash(user, 1)
    project.await_starts({"serve-0": ["v1", "v1"]})
    user("down")


def test_a_replica_whose_applied_results_are_gone_waits_for_apply(user, project):
    project.write(train=project.train, serve=project.service(restart_on="new-machine"))
    user("up -d")
    user("wait")
    project.retrain("v2")
    assert "service serve" in user("gc --disk")
    shutil.rmtree(user.folder / "outputs/earlier")

    crash(user, 1)

    until(lambda: "applied outputs of train-0 are gone" in user("status serve-0"), "it says why")
    assert project.starts() == {"serve-0": ["v1"]}
    user("apply --yes")
    assert project.starts() == {"serve-0": ["v1", "v2"]}
    user("down")


def test_a_result_is_held_back_until_the_step_that_checks_it_has_run_again(user, project):
    check = {"after": ["train"], "command": "true", "restart": "never"}
    serve = project.service(after=["train", "check"])
    project.write(train=project.train, check=check, serve=serve)
    user("up -d")
    user("wait")

    project.retrain("v2")
    assert "`restart check`" in user("status")
    assert "no changes" in user("apply --yes")

    project.retrain("v2", step="check")
    user("restart serve")
    assert project.starts() == {"serve-0": ["v1", "v1"]}
    user("apply --yes")
    assert project.starts() == {"serve-0": ["v1", "v1", "v2"]}
    user("down")


@pytest.mark.parametrize("is_remote", [False, pytest.param(True, marks=pytest.mark.server)])
def test_only_a_new_machine_replaces_a_result_that_the_service_has_changed(
    user, project, request, is_remote
):
    # given a replica that has changed its result, and a newer result
    serve = project.service(restart_on="same-machine")
    serve["command"] = serve["command"].replace(SLEEP, f"echo own >outputs/train-0/model; {SLEEP}")
    project.write(train=project.train | {"provider": "process"}, serve=serve)
    file = user.folder / "cluster.toml"
    if is_remote:
        file.write_text(f"{file.read_text()}\n{request.getfixturevalue('on_a_host')}")
    user("up -d")
    user("wait")
    project.retrain("v2")

    # then `apply` refuses, and `restart` leaves the result alone
    assert "serve-0 has itself changed outputs/train-0/model" in user("apply --yes", code=2)
    user("restart serve")
    assert project.starts() == {"serve-0": ["v1", "own"]}

    user("restart --new-machine serve")
    assert project.starts() == {"serve-0": ["v1", "own", "v2"]}
    user("down")


@pytest.fixture
def on_a_host(user, monkeypatch):
    """The end of a shape file that puts its last group on an SSH host."""
    monkeypatch.setenv("HOME", str(user.folder))
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    with Lab(user.folder / "lab", QUICK) as hosts:
        hosts.host()
        keys = 'hosts = ["h0"]\nssh_config = "lab/config"\nstate_dir = "~/n"'
        yield f'provider = "ssh"\n[providers.ssh]\n{keys}'


@pytest.mark.parametrize("before", [[], ["train"]])
def test_an_edit_of_after_is_planned_as_a_restart_and_refused_without_one(user, project, before):
    steps = {"train": project.train, "other": project.train}
    serve = project.service(restart_on="same-machine")
    project.write(**steps, serve=serve | {"after": before})
    user("up -d --keep")
    user("wait")
    project.write(**steps, serve=serve | {"after": ["train", "other"]})

    assert "the service serve would have to restart" in user("apply --yes --no-restart", code=2)

    shown = user("apply --yes")
    assert ("that restarts 1 node" if before else "serve restarts with the results of") in shown
    until(lambda: (project.served / "serve-0").read_text().count("\n") == 2, project.starts)
    user("down")


def test_an_edit_of_after_gives_the_replicas_the_new_steps_results(user, project):
    serve = project.service()
    serve["command"] = serve["command"].replace("train-0", "*")
    project.write(train=project.train, serve=serve)
    user("up -d")
    user("wait")

    tune = project.train | {"after": ["train"], "command": "echo tuned > model"}
    project.write(train=project.train, tune=tune, serve=serve | {"after": ["tune"]})
    user("apply --yes")

    project.await_starts({"serve-0": ["v1", "tuned"]})
    user("down")


def test_the_results_file_of_a_service_belongs_to_its_applied_results(user, project):
    train = {"command": f"cat {project.data} > s.json", "summary": "s.json", "restart": "never"}
    note = f"grep -o 'v[0-9]' t.json | head -1 >> {project.served}/serve-0"
    project.data.write_text('{"tag": "v1"}')
    serve = project.service(results_file="t.json", command=f"{note}; {SLEEP}")
    project.write(train=train, serve=serve)
    user("up -d")
    user("wait")
    project.retrain('{"tag": "v2"}')

    user("scale serve=2")
    assert models(project) == ["v1", "v1"]

    user("apply --yes")
    assert models(project) == ["v1", "v1", "v2"]
    user("down")


@pytest.mark.server
def test_a_drained_replica_returns_with_the_applied_result_after_a_failed_training(
    user, project, lab
):
    # given a replica on the first host, and a second training that has failed
    hosts = [lab.host(), lab.host()]
    write_project(user.folder, lab, {"train": project.train, "serve": project.service()})
    user("hosts drain h1")
    user("up -d")
    user("wait")
    user("hosts resume h1")
    project.retrain("bad", code=5)
    assert (user.folder / "outputs/train-0/model").read_text() == "bad"

    assert "h0 is empty" in user("hosts drain h0")

    project.await_starts({"serve-0": ["v1", "v1"]})
    await_states(train="failed", serve="running")
    user("down")
    assert_clean(hosts)
