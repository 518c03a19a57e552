"""What goes wrong with a controller loses nothing, and has a way out."""

import json
import os
import shutil
import signal
import subprocess

import pytest

from tests.kits.ssh.controller import PROGRAM, laptop_in
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server

JOB = """
name = "train"
controller = "h0"

[groups.job]
provider = "process"
copy = "."
env.TOKEN = "env:TOKEN"
command = "until [ -e {go} ]; do sleep 0.1; done; echo $TOKEN > result"
restart = "on-failure"
outputs = ["result"]
"""
PLUG_IN = """
from cluster_reconciler import ProcessProvider

def make():
    return ProcessProvider()
"""


@pytest.fixture
def go(laptop, tmp_path):
    """The job ends when this file exists."""
    laptop.write("cluster.toml", JOB.format(go=tmp_path / "go"))
    laptop.env["TOKEN"] = "s3cret"
    return tmp_path / "go"


def edit(laptop, old, new):
    laptop.write("cluster.toml", (laptop.project / "cluster.toml").read_text().replace(old, new))


def test_up_command_fails_while_the_controller_is_off_and_resumes_the_run_after_it_boots(
    laptop, go
):
    laptop("up", "-d")
    waiting = laptop.start("events", "-f")
    waiting.wait_for("has started")

    laptop.host.power_off()
    assert waiting.wait() == 1
    assert "has broken" in waiting.errors
    for verb in "up", "status", "down":
        said = laptop(verb, code=1).stderr
        assert "the controller h0 cannot be used" in said and "Connection refused" in said
    assert "not answering" in laptop("ps").stdout
    assert list(laptop.state.glob("*/runs/*")) == []

    laptop.host.power_on()
    assert f"`up -d {laptop.project}/cluster.toml` takes over" in laptop("status", code=1).said
    go.touch()
    laptop("up")
    assert laptop.outputs("result") == {"job-0": "s3cret"}


def test_the_up_and_down_commands_are_refused_after_the_controllers_hostname_is_reassigned(
    laptop, go
):
    laptop("up", "-d")
    before = laptop.lab.config.read_text()
    laptop.lab.configure_first(f"Host h0\n Port {laptop.lab.host().port}")
    try:
        for verb in "down", "up":
            assert "another machine" in laptop(verb, code=1).stderr
    finally:
        laptop.lab.config.write_text(before)
    go.touch()

    laptop("wait")

    assert laptop.outputs("result") == {"job-0": "s3cret"}


def test_up_command_still_fetches_the_outputs_when_its_stdout_is_closed(laptop, go):
    edit(laptop, "until", "sleep 2; until")
    go.touch()
    line = ["sh", "-c", '"$@" up 2>&1 | true', "sh", *PROGRAM]

    subprocess.run(
        line, cwd=laptop.project, env=os.environ | laptop.env, check=True, timeout=DEADLINE_S
    )

    assert laptop.outputs("result") == {"job-0": "s3cret"}


def test_a_run_from_a_remote_controller_cannot_be_started_locally_until_its_outputs_are_fetched(
    laptop, go
):
    laptop("up", "-d")
    go.touch()
    until(lambda: any(laptop.there.glob("ended-runs/*")))
    edit(laptop, 'controller = "h0"', "")
    laptop.write("outputs", "in the way")

    assert "`fetch -r train` continues the download" in laptop("down", code=1).stderr
    assert "a run cannot move" in laptop("up", code=2).stderr

    (laptop.project / "outputs").unlink()
    laptop("down")
    assert laptop.outputs("result") == {"job-0": "s3cret"}
    laptop("up")
    fetched = json.loads(laptop("fetch", "--json").stdout)
    assert fetched["folders"] == [f"{laptop.project}/outputs/job-0"]
    assert str(laptop.state) in json.loads(laptop("status", "--json").stdout)["run"]["folder"]


def test_gc_command_with_the_forget_flag_drops_the_controllers_record_of_a_dead_worker_host(laptop):
    # given a run that has ended without a host that died
    worker = laptop.lab.host()
    laptop.write(
        "cluster.toml",
        f'controller = "h0"\n[providers.ssh]\nhosts = ["{worker.name}"]\n'
        f'ssh_config = "{laptop.lab.config}"\n'
        '[groups.w]\nprovider = "ssh"\ncommand = "exec sleep 1000"\n',
    )
    laptop("up", "-d")
    worker.power_off()
    until(lambda: "does not answer" in laptop("status").said)
    laptop("hosts", "gone", worker.name, code=4)  # No other host has room.
    assert f"`gc --forget {worker.name}`" in laptop("down").said

    # when, then
    assert "is forgotten, with w-0" in laptop("gc", "--forget", worker.name).said
    assert "nothing to forget" in laptop("gc", "--forget", worker.name, code=2).said


def test_a_run_that_is_up_locally_is_not_also_started_on_a_controller(laptop, go):
    edit(laptop, "controller", "# controller")
    laptop("up", "-d")
    edit(laptop, "# controller", "controller")
    try:
        assert "is up on this machine" in laptop("up", "-d", code=2).stderr
        assert "cannot move" in laptop("apply", "-y", code=2).stderr
    finally:
        assert "has ended" in laptop("down").stdout
    assert list(laptop.there.glob("runs/*")) == []


def test_down_command_in_another_project_does_not_stop_the_run_on_the_controller(laptop, go):
    laptop("up", "-d")
    until(lambda: "1 running" in laptop("status").stdout)
    laptop.write("../other/cluster.toml", JOB.format(go=go).replace("train", "other"))

    assert "nothing was changed" in laptop("down", cwd=laptop.project / "../other").stderr

    assert "1 running" in laptop("status", XDG_STATE_HOME=f"{laptop.state}-lost").stdout


def test_up_command_explains_how_to_install_python_when_the_controller_host_lacks_a_suitable_version(
    laptop, go
):
    edit(laptop, "[groups", 'controller_python = "~/no such; python"\n[groups')

    said = laptop("up", code=1).stderr

    assert "~/no such; python is no Python 3.15 or later" in said and "uv python install" in said
    assert list(laptop.state.glob("*/controllers/*.json")) == []


@pytest.mark.parametrize("megabytes", [2, 60])
def test_up_command_reports_a_full_disk_on_the_controller(shared_lab, tmp_path, megabytes):
    host = shared_lab.small_host(megabytes)
    with laptop_in(tmp_path, shared_lab, host) as laptop:
        laptop.write("cluster.toml", JOB.format(go="/").replace("h0", host.name))
        (laptop.project / "large").write_bytes(os.urandom(70_000_000))

        said = laptop("up", code=1 if megabytes == 2 else 2, TOKEN="t").stderr

        assert "No space left on device" in said and "free some disk space" in said
        if megabytes > 2:
            (laptop.project / "large").unlink()
            laptop("up", TOKEN="t")


@pytest.mark.proof
def test_installing_another_release_on_the_controller_does_not_restart_a_running_reconciler(
    laptop, go, tmp_path
):
    # given a run, and then a plug-in that is installed on the laptop alone
    pid = json.loads(laptop("up", "-d", "--json").stdout)["run"]["pid"]
    laptop.write("../site/mine.py", PLUG_IN)
    laptop.write("../site/mine-1.dist-info/METADATA", "Name: mine\nVersion: 1\n")
    laptop.write("../site/mine-1.dist-info/WHEEL", "Tag: py3-none-any\n")
    points = "mine-1.dist-info/entry_points.txt"
    laptop.write(f"../site/{points}", "[cluster_reconciler.providers]\nmine = mine:make\n")
    laptop.write("../site/mine-1.dist-info/RECORD", f"{points},,\nmine-1.dist-info/METADATA,,\n")
    laptop.env["PYTHONPATH"] = str(tmp_path / "site")
    laptop.write(
        "other.toml",
        'name = "b"\ncontroller = "h0"\n[groups.w]\nprovider = "mine"\ncommand = "sleep 600"',
    )

    assert "installing this release" in laptop("up", "-d", "other.toml").stderr
    assert json.loads(laptop("status", "--json").stdout)["run"]["pid"] == pid

    # when the host has what a later release has stored
    os.kill(pid, signal.SIGKILL)
    (record,) = (one for one in laptop.there.glob("runs/*/run.json") if "train" in one.read_text())
    record.write_text(json.dumps(json.loads(record.read_text()) | {"version": 99}))

    assert "newer" in laptop("down", code=2).stderr
    assert record.exists()


@pytest.mark.proof
@pytest.mark.parametrize("shell", ["tcsh", "fish", "zsh", "dash"])
def test_a_job_runs_through_a_controller_with_any_login_shell(shared_lab, tmp_path, shell):
    if not (program := shutil.which(shell)):
        pytest.skip(f"needs {shell}")
    host = shared_lab.host(f'ForceCommand echo Welcome; exec {program} -c "$SSH_ORIGINAL_COMMAND"')
    (folder := tmp_path / "it's a $(folder) !").mkdir()
    with laptop_in(folder, shared_lab, host) as laptop:
        laptop.write("cluster.toml", JOB.format(go="/").replace("h0", host.name))
        laptop("up", TOKEN="s3cret")
        assert laptop.outputs("result") == {"job-0": "s3cret"}


@pytest.mark.proof
def test_a_controller_with_another_python_version_downloads_its_own_dependencies(laptop, go):
    """Needs a package index, and CONTROLLER_PYTHON with the path of such a Python."""
    if not (python := os.environ.get("CONTROLLER_PYTHON")):
        pytest.skip("needs CONTROLLER_PYTHON")
    edit(laptop, "[groups", f'controller_python = "{python}"\n[groups')
    go.touch()

    assert "downloading" in laptop("up").stderr
    assert laptop.outputs("result") == {"job-0": "s3cret"}


def test_gc_disk_asks_the_controller_only_for_a_named_file(laptop, go):
    assert "`gc --disk cluster.toml` asks h0" in laptop("gc", "--disk").said
    laptop("up", "-d")

    assert "  runs" in laptop("gc", "--disk", "cluster.toml").said


def test_a_hazard_that_only_the_laptop_can_see_refuses_up_and_apply(laptop):
    job = 'name = "train"\ncontroller = "h0"\n[groups.job]\nprovider = "process"\ncopy = "code"\n'
    hazard = f'{job}restart = "never"\ncommand = "cat ../scans/a; sleep 300"\n'
    for name in "code/train.py", "scans/a":
        laptop.write(name, "")
    laptop.write("cluster.toml", hazard)
    assert "missing-files" in laptop("up", "-d", code=2).said

    laptop.write("cluster.toml", f'{job}restart = "never"\ncommand = "sleep 300"\n')
    laptop("up", "-d")
    laptop.write("cluster.toml", hazard)

    assert "missing-files" in laptop("apply", "--yes", code=2).said
    laptop("status")
    laptop("down")


def test_apply_takes_a_services_plain_value_from_the_laptop(laptop, tmp_path):
    seen = tmp_path / "seen"
    laptop.write(
        "cluster.toml",
        f'controller = "h0"\n[groups.api]\nprovider = "process"\nenv.M = "plain-env:MODE"\n'
        f'command = "echo $M >{seen}; echo up; exec sleep 300"\nready.output = "up"',
    )
    laptop.env["MODE"] = "fast"
    laptop("up", "-d")
    laptop.env["MODE"] = "exact"

    laptop("apply", "--yes")

    assert seen.read_text() == "exact\n"
    laptop("down")
