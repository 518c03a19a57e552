"""Tasks that do not fit local nodes go on at a real SSH host, or keep their place in real Slurm."""

import sys
from pathlib import Path

import pytest

from cluster_reconciler.decider.lives.entries import ANSWER_TIME
from tests.kits.clouds.fake_vast import FakeVast
from tests.kits.clouds.rack import Rack
from tests.kits.clouds.vast_kit import environment
from tests.kits.gpus.kit import A100, Machine
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SWEEP = """
name = "job"
retry = {{ initial_delay = "20ms" }}
[providers.process]
env = {{ PLACE = "home", MEMORY_KB = "200000" }}
[providers.lab]
kind = "ssh"
hosts = ["h0"]
ssh_config = "lab/config"
state_dir = "~/n"
env = {{ PLACE = "lab", MEMORY_KB = "unlimited" }}
[groups.t]
matrix = {{ mb = [1, 300] }}
provider = [{{ name = "process", parallel = 2 }}, {{ name = "lab"{key} }}]
command = "ulimit -v $MEMORY_KB; {python} -IS -c 'bytearray('$mb' << 20)' && echo $PLACE >result"
restart = "on-failure"
retries = 1
outputs = ["result"]
"""
WITHOUT_DATA = """
name = "job"
retry = { initial_delay = "20ms" }
providers.process.env.DATA = "/no/data"
providers.slurm.env.DATA = "/etc/passwd"
[groups.t]
count = 8
provider = [{ name = "process", parallel = 2 }, { name = "slurm", parallel = 4 }]
command = "head -n 1 $DATA >result"
restart = "on-failure"
retries = 1
outputs = ["result"]
"""
FALLBACK = """
name = "job"
budget = {{ total = 1 }}
providers.process.gpu = 1
[providers.vast]
api_key = "env:VAST_API_KEY"
image = "pytorch/pytorch"
{table}
[groups.t]
provider = [
  "process",
  {{ name = "slurm", parallel = 1 }},
  {{ name = "vast", wait = "10s", parallel = 1, failover = true }},
]
command = "echo ${{SLURM_JOB_ID:-at home}} >result"
restart = "on-failure"
outputs = ["result"]
"""


@pytest.fixture
def busy_slurm(slurm, monkeypatch):
    monkeypatch.setenv("PATH", str(slurm.clients), prepend=":")
    slurm.admin(
        "sbatch", "--exclusive", "--job-name=other", "--output=/dev/null", "--wrap=sleep 1h"
    )
    until(lambda: slurm.jobs("RUNNING"))
    return slurm


def await_first_chance_to_leave(slurm, jobs):
    """Wait until these jobs have been queued for longer than a task stays there in any case."""

    def have_waited():
        assert slurm.jobs("PENDING").keys() >= jobs, "a task has given up its place"
        seconds = slurm.admin("squeue", "-hO", "PendingTime", "--jobs", ",".join(jobs)).split()
        return min(map(int, seconds)) > ANSWER_TIME.total_seconds() + 10

    until(have_waited)


def line_of_cloud(user):
    return user.json("status")["groups"][0]["providers"][-1]["text"]


def test_a_row_that_runs_out_of_memory_here_succeeds_on_an_ssh_host(user, monkeypatch):
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    python = Path(sys.executable).resolve()
    with Lab(user.folder / "lab", QUICK) as lab:
        lab.host()
        Path("cluster.toml").write_text(SWEEP.format(key="", python=python))
        assert "failover = true" in user("up", 5)

        Path("cluster.toml").write_text(SWEEP.format(key=", failover = true", python=python))
        user("up --resume")

    assert [Path(f"outputs/t-{row}/result").read_text() for row in (0, 1)] == ["home\n", "lab\n"]


def test_all_tasks_succeed_in_a_busy_slurm_when_the_first_entry_lacks_the_data(user, busy_slurm):
    Path("cluster.toml").write_text(WITHOUT_DATA)
    user("up -d -y")
    until(lambda: len(busy_slurm.jobs("PENDING")) == 4, lambda: user("status"))

    await_first_chance_to_leave(busy_slurm, busy_slurm.jobs("PENDING").keys())
    assert "max_failures" in user("status")
    busy_slurm.admin("scancel", "--name=other")
    user("wait")

    assert all(Path(f"outputs/t-{row}/result").read_text() for row in range(8))


def test_a_job_keeps_its_place_beside_a_sold_out_cloud_until_its_own_gpu_is_free(
    user, busy_slurm, monkeypatch
):
    home = Machine(user.folder / "machine", [A100])
    home.set(0, processes=[{"pid": 7, "process_name": "python"}])
    monkeypatch.setenv("PATH", str(home.bin), prepend=":")
    for name in "VAST_API_KEY", "XDG_CONFIG_HOME", "NO_PROXY", "no_proxy":
        monkeypatch.setenv(name, environment(user.folder)[name])
    with Rack(user.folder / "rack") as rack, FakeVast(rack) as cloud:
        cloud.offers = []
        Path("cluster.toml").write_text(FALLBACK.format(table=cloud.table()))
        user("up -d -y")
        place = until(lambda: busy_slurm.jobs("PENDING"), lambda: user("status"))

        await_first_chance_to_leave(busy_slurm, place.keys())
        until(lambda: "until a check finds capacity here" in line_of_cloud(user), lambda: user.out)
        home.set(0, processes=[])
        user("wait")

        assert not cloud.rentals
    assert Path("outputs/t-0/result").read_text() == "at home\n"
    assert not busy_slurm.jobs("PENDING")
