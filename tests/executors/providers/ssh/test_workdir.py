"""`workdir` on hosts with a real sshd, through the command line."""

import os

import pytest

from cluster_reconciler import connect
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import write_project
from tests.kits.waiting import until
from tests.kits.workdir_kit import STEPS, assert_ran_in_place, files_in, write_steps

pytestmark = pytest.mark.server


# ruff: noqa: F811  # `user` is a fixture

JOB = {"restart": "never", "outputs": ["model"], "command": "cp set model"}


@pytest.fixture
def folder(user, monkeypatch):
    (made := user.folder / "project").mkdir()
    monkeypatch.chdir(made)
    return made


def test_a_pipeline_of_ssh_jobs_can_be_run_twice_directly_in_the_project_folder(user, lab, folder):
    hosts, before = [lab.host(), lab.host()], write_steps(folder)
    table = f"kind = 'ssh'\nhosts = ['h0', 'h1']\nssh_config = '{lab.config}'"
    (folder / "cluster.toml").write_text(f"{STEPS}[providers.cluster]\n{table}")

    for _ in range(2):
        user("up -d")
        user("wait")
        user("results train --json")

        assert_ran_in_place(folder, before, user.out)
    assert not [path for host in hosts for path in host.home.glob("**/cr-*")]


def test_all_folds_count_in_a_workdir_on_a_host_unless_the_file_was_there_before(user, lab, folder):
    (there := lab.host().home / "there").mkdir()
    (there / "rows").write_text("epoch,loss\n0,0.5\n1,0.2\n0,0.6\n1,0.4\n")
    keys = {"workdir": "~/there", "summary": "m.csv", "command": "cat rows >>m.csv"}
    write_project(folder, lab, {"w": {**keys, "restart": "never"}})

    for least in 0.2, 0.8:
        user("up -d")
        user("wait")

        assert connect().results(sort="loss.min").rows[0]["loss.min"] == least
        assert connect().series()[0].series["loss"].min == least
        (there / "rows").write_text("0,0.9\n1,0.8\n")


def test_exec_cp_and_checkpoints_use_the_workdir_on_the_ssh_host(user, lab, folder):
    (there := lab.host().home / "there/ckpt").mkdir(parents=True)
    (there / "old").write_text("0")
    keys = {"workdir": "~/there", "checkpoints": ["ckpt"], "checkpoint_every": "1s"}
    line = "echo 1 >ckpt/new; exec sleep 600"
    write_project(folder, lab, {"w": {**keys, "restart": "never", "command": line}})
    (folder / "large").write_bytes(os.urandom(5_000_000))
    user("up -d")
    until(lambda: [*folder.glob("outputs/checkpoints/w-0/[!.]*/ckpt/new")], "a copy")

    user("exec w-0 -- pwd")
    assert user.out == f"{there.parent}\n"
    user("cp large w-0:")
    user("cp w-0:ckpt/old back")
    user("down")

    assert files_in(there.parent) == {"ckpt/old", "ckpt/new", "large"}
    assert (folder / "back").read_text() == "0"
    assert not [*folder.glob("outputs/**/old")]


def test_a_job_moves_to_the_host_that_has_its_workdir_and_a_missing_workdir_is_not_created(
    user, lab, folder
):
    lacking, having = lab.host(), lab.host()
    (having.home / "there").mkdir()
    (having.home / "there/set").write_text("data")
    groups = {"w": {"workdir": "~/there", **JOB}, "x": {"workdir": "~/typo", **JOB, "after": ["w"]}}
    write_project(folder, lab, groups)

    said = user("up", 5)

    assert (folder / "outputs/w-0/model").read_text() == "data"
    assert "/typo is not an accessible folder on the node's host" in said
    assert not [*lacking.home.glob("t*"), *having.home.glob("typo")]


def test_a_relative_workdir_is_refused_unless_the_ssh_host_shares_the_local_project_folder(
    user, lab, monkeypatch
):
    host = lab.small_host(10)  # It has a disk of its own in the place of its home.
    monkeypatch.chdir(host.home)
    write_project(host.home, lab, {"w": {"workdir": ".", **JOB}})

    assert "is not shared with this computer" in user("up", 5)
