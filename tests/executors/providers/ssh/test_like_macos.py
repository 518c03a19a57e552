"""The reconciler of remote kinds works without the calls that only Linux has."""

import io
import json
import os
import signal
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from cluster_reconciler.executors.node.machine import describe_exit_code
from cluster_reconciler.executors.providers.common.outputs import Transfer
from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.vast_kit import PROGRAM, project_at_vast
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.waiting import DEADLINE_S, until

JOB = "copy = '.'\nrestart = 'on-failure'\noutputs = ['model']\n"
TRAIN = """echo "started with $(cat data)"
until [ -e "$GO" ]; do sleep 0.05; done
head -c 20000000 /dev/zero > model
"""
CAFFEINATE = """#!/bin/sh
echo $$ "$@" >>"$0.calls"
exec tail --pid="$3" -s 0.1 -f /dev/null
"""
"""As in its manual, `-w PID` makes it last until that process has ended."""


class Mac:
    """Runs the command line.  Its state directory is too long for the path of a socket."""

    def __init__(self, folder):
        self.log, self.folder = folder / "refused", folder / "project"
        self.variables = {
            "PYTHONPATH": str(Path(__file__).parents[3] / "kits/ssh/like_macos"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "LIKE_MACOS_LOG": str(self.log),
            "XDG_STATE_HOME": str(folder / ("long" * 25)),
        }
        self.more = {}
        self.caffeinate = folder / "of-macos/caffeinate"
        self.caffeinate.parent.mkdir()
        self.caffeinate.write_text(CAFFEINATE)
        self.caffeinate.chmod(0o755)
        self.calls = self.caffeinate.with_suffix(".calls")
        self.calls.touch()

    def kept_awake(self):
        """Return the arguments of each `caffeinate` that still runs."""
        calls = (line.split(" ", 1) for line in self.calls.read_text().splitlines())
        return [words for pid, words in calls if os.path.exists(f"/proc/{pid}/cwd")]

    def __call__(self, *words, code=0):
        env = {**os.environ, **self.more, **self.variables}
        env["PATH"] += f":{self.caffeinate.parent}"
        done = subprocess.run(
            [*PROGRAM, *words], cwd=self.folder, env=env,
            stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        assert not self.log.exists(), self.log.read_text()
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr * (code != 0)

    def kill(self):
        for run in json.loads(self("ps", "--json"))["runs"]:
            if run["pid"]:
                os.kill(run["pid"], signal.SIGKILL)
        until(lambda: not any(r["pid"] for r in json.loads(self("ps", "--json"))["runs"]), "")


@pytest.fixture
def mac(tmp_path):
    yield (made := Mac(tmp_path))
    del made.variables["PYTHONPATH"]  # After a failure, too, no reconciler may be left.
    made.log = tmp_path / "none"
    if made.folder.exists():
        made.kill()


@pytest.mark.server
def test_on_macos_a_background_ssh_job_survives_a_reconciler_restart_and_delivers_outputs(
    mac, lab, tmp_path
):
    hosts = [lab.host().name, lab.host().name]
    mac.folder.mkdir()
    (mac.folder / "train.sh").write_text(TRAIN)
    (mac.folder / "data").write_text("the copy")
    (file := mac.folder / "cluster.toml").write_text(
        f"name = 'train'\n[providers.ssh]\nhosts = {hosts}\nssh_config = '{lab.config}'\n"
        f"[groups.worker]\nprovider = 'ssh'\ncommand = 'sh train.sh'\n{JOB}"
        f"env.GO = '{tmp_path}/go'\n"
    )
    assert "all checks passed" in mac("doctor")

    mac("up", "-d", "--keep")
    file.write_text(f"{file.read_text()}count = 2\n")
    mac("apply", "--yes")
    until(lambda: mac("logs").count("started with the copy") == 2, "both run")
    mac.kill()
    mac("up", "-d", "--keep")
    assert "worker-1" in mac("status")
    (tmp_path / "go").touch()
    mac("wait")
    logs = mac("logs")
    mac("down")

    assert logs.count("started with") == 2
    assert [one.stat().st_size for one in mac.folder.glob("outputs/*/model")] == [20_000_000] * 2
    assert json.loads(mac("gc", "cluster.toml", "--json"))["machines"] == []


@pytest.mark.server
def test_on_macos_a_job_and_a_conformance_check_run_on_vast(mac, tmp_path):
    with project_at_vast(tmp_path, speed=100) as project:
        project.write(f"image = 'pytorch/pytorch'\ncommand = 'date > model'\n{JOB}")
        mac.more = project.env

        assert "RTX 4090" in mac("offers")
        mac("up")
        mac("doctor", "--conformance", "--spend", "1", "--law", "a_node_joins")

        assert (mac.folder / "outputs/worker-0/model").exists()
        assert not project.fake.existing()


@pytest.mark.proof
def test_on_macos_a_job_runs_on_ec2(mac, tmp_path):
    with project_at_ec2(tmp_path) as project:
        project.write(f"[groups.worker]\ncommand = 'date > model'\n{JOB}")

        mac("up")

        assert (mac.folder / "outputs/worker-0/model").exists()
        assert not project.cloud.billing()


@pytest.mark.server
def test_on_macos_a_job_runs_in_a_docker_container(mac):
    mac.folder.mkdir()
    with own_engine("dockerd") as engine:
        (mac.folder / "cluster.toml").write_text(
            f"[providers.docker]\nhost = '{engine.host}'\nimage = '{IMAGE}'\nnetwork = 'host'\n"
            f"[groups.worker]\nprovider = 'docker'\ncommand = 'echo done > model'\n{JOB}"
        )

        mac("up")

    assert (mac.folder / "outputs/worker-0/model").read_text() == "done\n"


@pytest.mark.process
def test_on_macos_the_up_and_doctor_commands_report_that_local_nodes_need_linux(mac):
    mac.folder.mkdir()
    (mac.folder / "cluster.toml").write_text("[groups.a]\ncommand = 'true'")

    assert "nodes on this machine need Linux" in mac("up", code=2)
    assert "nodes on this machine need Linux" in mac("doctor", code=1)


@pytest.mark.process
def test_on_macos_every_module_can_be_imported(mac):
    code = (
        "import importlib, pkgutil, cluster_reconciler as top\n"
        "for one in pkgutil.walk_packages(top.__path__, 'cluster_reconciler.'):\n"
        "    if '__main__' not in one.name:\n"
        "        importlib.import_module(one.name)"
    )
    subprocess.run([sys.executable, "-c", code], env=os.environ | mac.variables, check=True)


def test_on_macos_node_signals_are_reported_with_their_linux_names(monkeypatch):
    on_linux = [describe_exit_code(-number) for number in range(1, 34)]

    monkeypatch.setattr(sys, "platform", "darwin")

    assert [describe_exit_code(-number) for number in range(1, 34)] == on_linux


def test_fetch_renames_outputs_that_collide_on_a_case_insensitive_disk(tmp_path, monkeypatch):
    def ignore_case(call, position):
        def make(*given, **options):
            above, name = os.path.split(given[position])
            creates = call != "open" or given[1] & os.O_EXCL
            if creates and name.lower() in map(str.lower, os.listdir(above)):
                raise FileExistsError
            return real(*given, **options)

        real = getattr(os, call)
        monkeypatch.setattr(os, call, make)

    with tarfile.open(fileobj=(stream := io.BytesIO()), mode="w") as tar:
        for name in ("Log", "log", "runs/a", "Runs/a", "Runs/b", "log"):
            (member := tarfile.TarInfo(name)).size = len(name)
            tar.addfile(member, io.BytesIO(name.encode()))
        for name, target in ("LOG", "log"), ("RUNS", "."):
            (member := tarfile.TarInfo(name)).type, member.linkname = tarfile.SYMTYPE, target
            tar.addfile(member)
    for call, position in ("mkdir", 0), ("open", 0), ("symlink", 1):
        ignore_case(call, position)

    Transfer(str(folder := tmp_path / "out")).run(lambda it: it.receive([stream.getvalue()]) or ())

    files = {str(f.relative_to(folder)): f.read_text() for f in folder.rglob("*") if f.is_file()}
    assert files == {
        "Log": "Log", "log~2": "log", "runs/a": "runs/a", "Runs~2/a": "Runs/a", "Runs~2/b": "Runs/b",
        "LOG~3": "log",
    }  # fmt: skip


def write_waiting_job(mac, lab, *, top="", restart="never"):
    """Write a shape file whose command runs until the returned file exists."""
    mac.folder.mkdir()
    go = mac.folder / "go"
    (mac.folder / "cluster.toml").write_text(
        f"{top}\n[providers.ssh]\nhosts = {[lab.host().name]}\nssh_config = '{lab.config}'\n"
        f"[groups.w]\nprovider = 'ssh'\nrestart = '{restart}'\n"
        f"command = 'until [ -e {go} ]; do sleep 0.1; done'\n"
    )
    return go


@pytest.mark.server
def test_a_mac_stays_awake_while_a_job_needs_it_and_no_longer(mac, lab):
    go = write_waiting_job(mac, lab, top="unattended = '5m'")

    mac("up", "-d", "--keep")
    [run] = json.loads(mac("ps", "--json"))["runs"]
    until(lambda: mac.kept_awake() == [f"-i -w {run['pid']}"], mac.kept_awake)

    go.touch()
    until(lambda: not mac.kept_awake(), "the job has ended")

    go.unlink()
    mac("restart", "w")
    until(mac.kept_awake, "the job runs again")

    mac("down")
    until(lambda: not mac.kept_awake(), "the run has ended")


@pytest.mark.proof
def test_a_mac_may_sleep_once_its_job_finishes_alone(mac, lab):
    write_waiting_job(mac, lab, top="unattended = 'finish'")

    mac("up", "-d")

    until(lambda: not mac.kept_awake(), "the job has begun")
    assert "you can leave now" in mac("status")
    mac("down")


@pytest.mark.proof
def test_a_service_does_not_keep_a_mac_awake(mac, lab):
    write_waiting_job(mac, lab, restart="always")

    mac("up", "-d")
    mac("down")

    assert mac.calls.read_text() == ""


@pytest.mark.proof
def test_without_caffeinate_a_job_runs_with_one_warning(mac, lab):
    go = write_waiting_job(mac, lab, top="unattended = '5m'")
    mac.caffeinate.unlink()

    mac("up", "-d", "--keep")
    until(lambda: "may fall asleep" in mac("events"), "it warns")
    go.touch()

    mac("wait")
    assert mac("events").count("may fall asleep") == 1
    mac("down")


@pytest.mark.process
@pytest.mark.real_start
def test_on_macos_pytest_starts_and_skips_what_needs_linux(mac, repository):
    env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    words = "-m", "", "--maxprocesses=1", "-pno:cacheprovider", "-k", "imported or signals"

    done = subprocess.run(
        [sys.executable, "-m", "pytest", *words, __file__], cwd=repository,
        env=env | mac.variables, capture_output=True, text=True, timeout=DEADLINE_S, check=False,
    )  # fmt: skip

    assert "1 passed, 1 skipped" in done.stdout, done.stdout + done.stderr
