"""`gc --disk` with real runs."""

import shutil
from pathlib import Path

import pytest

from cluster_reconciler.executors.providers.state_dir import default_state_dir
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.file_trees import write
from tests.kits.ssh.fixtures import lab  # noqa: F401
from tests.kits.ssh.outage_kit import write_project
from tests.kits.waiting import until
from tests.kits.wheels import UV, write_requirements

# ruff: noqa: F811  # `user` and `lab` are fixtures

JOB = {"restart": "never", "outputs": ["seen"], "requirements": "requirements.txt"}


def states(report, kind):
    items = (item for item in report["items"] if item["kind"] == kind)
    return {Path(item["path"]): "removed" if item["removed"] else item["reason"] for item in items}


def test_without_a_file_only_this_machine_is_listed(user):
    assert "found no stored files" in user("gc --disk --yes")
    assert user.json("gc --disk") == {"type": "disk", "items": [], "errors": []}


@pytest.mark.parametrize("option", ["--forget gpu1", "--machine 7"])
def test_options_for_machines_are_refused(user, option):
    assert "--disk cannot be combined" in user(f"gc --disk {option}", 2)


def test_a_faulty_file_of_the_project_does_not_hide_this_machine(user):
    (user.folder / "cluster.toml").write_text("[groups.w]\ncomand = 1")
    (user.folder / "outputs/earlier/mine").mkdir(parents=True)

    said = user("gc --disk", 1)

    assert "not checked" in said and "unknown     mine" in said
    user("gc --disk cluster.toml", 2)


@pytest.mark.process
def test_earlier_results_are_told_apart_and_stay(user):
    def run(name, rate, word):
        (user.folder / "cluster.toml").write_text(
            f"name = '{name}'\n[groups.w]\ncommand = 'echo {word} $lr >seen'\nrestart = 'never'\n"
            f"outputs = ['seen']\nmatrix.lr = [{rate}]"
        )
        user("up")

    def verdicts():
        found = states(user.json("gc --disk --yes"), "earlier")
        return {(path / "seen").read_text().split()[0]: why for path, why in found.items()}

    run("a", 1, "dropped")
    run("a", 2, "repeated")
    run("a", 2, "last")
    run("b", 2, "other")
    assert verdicts() == {"dropped": "only_copy", "repeated": "superseded", "last": "current"}

    # when the result that has replaced another is gone
    [last] = (
        file for file in user.folder.glob("outputs/earlier/*/seen") if "last" in file.read_text()
    )
    shutil.rmtree(last.parent)

    assert verdicts() == {"dropped": "only_copy", "repeated": "only_copy"}


@pytest.mark.process
def test_a_result_with_a_file_that_its_successor_lacks_is_an_only_copy(user):
    for command in "mkdir out; touch out/model out/score", "mkdir out; echo 2 >out/score":
        (user.folder / "cluster.toml").write_text(
            f"[groups.w]\ncommand = '{command}'\nrestart = 'never'\noutputs = ['out']"
        )
        user("up")

    assert [*states(user.json("gc --disk"), "earlier").values()] == ["only_copy"]


def test_rescued_files_and_a_controllers_mirror_are_listed_and_stay(user):
    outputs = user.folder / "outputs"
    mirror = default_state_dir() / "controller/mirror"
    for folder in outputs / "rescued", outputs / "incomplete", mirror:
        write(folder, {"w-0/model": "1"})

    report = user.json("gc --disk --yes")

    assert states(report, "run") == {mirror: "kept"}
    assert states(report, "kept") == {
        outputs / "rescued": "only_copy",
        outputs / "incomplete": "only_copy",
    }


@pytest.mark.server
def test_a_cleanup_on_a_host_spares_the_run_that_is_up_and_makes_no_result_stale(user, lab):
    # given the environment of a run that has ended, and that of a killed reconciler's job
    host = lab.host()
    (host.home / ".local/bin").mkdir(parents=True)
    (host.home / ".local/bin/uv").symlink_to(UV)
    write_requirements(user.folder)
    write_project(user.folder, lab, {"w": {**JOB, "command": "tiny >seen"}})
    user("up")
    [old] = states(user.json("gc --disk"), "environment")
    (other := user.folder / "other").mkdir()
    write_requirements(other, "2.0")
    command = "touch ~/up; until [ -e ~/go ]; do sleep 0.1; done; tiny >seen"
    write_project(other, lab, {"w": {**JOB, "command": command}})
    file = other / "cluster.toml"
    file.write_text(file.read_text().replace('"lab"', '"other"\nunattended = "finish"'))
    user("up -d other/cluster.toml")
    until((host.home / "up").exists)
    user.kill(name="other")

    found = states(user.json("gc --disk --yes"), "environment")

    assert (found.pop(old), [*found.values()], old.exists()) == ("removed", ["in_use"], False)
    (host.home / "go").touch()
    user("wait other")
    assert (other / "outputs/w-0/seen").read_text() == "tiny 2.0\n"
    assert "stale" not in user("results")
    user("up")
    assert (user.folder / "outputs/w-0/seen").read_text() == "tiny 1.0\n"
    assert f"h0:{old.parent}/\n" in user("gc --disk")

    # when the host does not answer
    host.power_off()
    report = user.json("gc --disk", 1)
    assert report["errors"][0].startswith("h0: not checked: ") and states(report, "logs")
