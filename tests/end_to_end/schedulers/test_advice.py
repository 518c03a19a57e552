"""What the manual and our messages advise for Slurm runs a sweep, with one start for each task.

The run with passes covers:

- `reconciler = "job"`, and `reconciler_sbatch` with a partition, an account, a time and memory
- another XDG_STATE_HOME, with `sbatch = "--export=NONE"`
- `partition`, `account`, `qos`, `time`, `cpus`, `memory` and a `gpu` model
- `workdir = "."`, `shell = "bash -l"`, `matrix` with `parallel`, and `after`
- `sbatch` with `--exclusive`, `--comment`, `--exclude`, or a `--gres` in place of `gpu`
- a `gpu` model that is only a feature, `time = "unlimited"` and `checkpoints`
- `shell = "bash"` with an exported `module`, and a secret in a private file

The run from a laptop covers:

- `login` and `python`, again with `--export=NONE`
- `requirements` and `env`, also for the tasks of `srun` under `--nodes=2 --ntasks-per-node=1`
- `copy`, `outputs`, `checkpoints`, `retries`, `stop_time` and `stop_signal`
- a gang as one job, and with `sbatch = "--nodes=1"` as separate jobs
- `poll_interval` under a reconciler that stays up, `workdir`, and services with `ready.port_step`

The third run is `examples/slurm.toml`, with a `ClusterExecutor` beside it.  It covers:

- `state_dir` and `poll_interval = "120s"`
- SLURM_CLUSTERS, SBATCH_ACCOUNT, SBATCH_PARTITION, SBATCH_QOS and SBATCH_RESERVATION

`test_login_nodes.py` and `test_passes.py` run `controller`, and `test_workdir.py` runs `reuse`.
"""

import json
import shutil
import sys

import pytest

from tests.kits.schedulers.alice import Alice
from tests.kits.schedulers.box import HOME, USER
from tests.kits.schedulers.slurm_kit import project
from tests.kits.waiting import until
from tests.kits.wheels import UV, write_requirements

__all__ = ["project"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SLURM = {"hosts": 2, "accounting": True, "settings": "PartitionName=long Nodes=ALL"}
NOTE = "echo $CLUSTER_RECONCILER_NODE >>~/starts"
ONCE = f"{NOTE}; sleep 3"
"""A command that lasts until a reconciler has reached its job, and could start it again."""

WITH_PASSES = f"""
[groups.sweep]
provider = "cluster"
matrix.lr = [1, 2]
parallel = 1
gpu = "A100:2"
sbatch = "--export=NONE --exclusive"
command = "{ONCE}"

[groups.last]
provider = "cluster"
after = ["sweep"]
sbatch = "--export=NONE --comment=lab --exclude=n1 --gres=gpu:a100:1"
shell = "bash -l"
command = "{ONCE}; cat ~/secret >~/secret-seen"
restart = "never"

[groups.modules]
provider = "cluster"
partition = "long"
time = "unlimited"
gpu = "H100"
shell = "bash"
command = "{ONCE}; module load cuda >loaded"
restart = "on-failure"
checkpoints = ["loaded"]
outputs = ["loaded"]
"""
MODULE = 'BASH_FUNC_module%%=() { echo "$2" on $SLURMD_NODENAME in $SLURM_JOB_PARTITION; }'
"""How Bash exports a function."""
KEYS_OF_PASSES = """
reconciler = "job"
reconciler_sbatch = "--partition=small --account=lab --time=20 --mem=1G"
partition = "p"
account = "lab"
qos = "normal"
time = "10m"
cpus = 2
memory = "500m"
workdir = "."
"""
KEYS_OF_EXAMPLE = 'state_dir = "~/scratch"\npoll_interval = "120s"'
VARIABLES = (
    "SLURM_CLUSTERS=test",
    "SBATCH_ACCOUNT=lab",
    "SBATCH_PARTITION=long",
    "SBATCH_QOS=high",
    "SBATCH_RESERVATION=ours",
)
PLACE = "echo $SLURM_JOB_PARTITION $SLURM_JOB_QOS $SLURM_JOB_RESERVATION >>~/places"
CALLS = f"""
import os, sys
from cluster_reconciler import ClusterExecutor

def square(n):
    os.system("echo call-%d >>~/starts; {PLACE}" % n)
    return n * n

slurm = dict(kind="slurm", time="4h")
with ClusterExecutor(name="calls", provider=slurm, gpu=1, python=sys.executable) as pool:
    print(*pool.map(square, [2, 3]))
"""
FROM_A_LAPTOP = f"""
sbatch = "--export=NONE --nodes=2 --ntasks-per-node=1"
count = 2
copy = "."
requirements = "requirements.txt"
env.RATE = "3"
command = '''{ONCE}; srun sh -c 'echo $RATE $(tiny) $VIRTUAL_ENV' >seen'''
restart = "on-failure"
retries = 10
stop_time = "20s"
stop_signal = "SIGUSR1"
checkpoints = ["seen"]
outputs = ["seen"]
"""
SERVED = f"""
[groups.web]
provider = "hpc"
count = 2
sbatch = "--nodelist=n1"
command = "{NOTE}; exec python3 -m http.server $CLUSTER_RECONCILER_PORT"
ready = {{ port = 18400, port_step = 1 }}

[groups.client]
provider = "hpc"
env.WEB = "address:web-1"
env.OTHER = "address:web-0"
workdir = "{HOME}/work"
command = "{ONCE}; touch here"
restart = "never"
"""
GANG = f"""
[groups.{{}}]
provider = "hpc"
count = 2
together = true
sbatch = "--export=NONE {{}}"
command = "{ONCE}"
restart = "never"
"""
PYTHON = f"""#!/bin/sh
[ "$SLURM_JOB_ID" ] || export XDG_STATE_HOME={HOME}/other
PATH={HOME}:$PATH exec python3 "$@"
"""
"""A Python for which only the login host has another XDG_STATE_HOME."""


@pytest.fixture
def alice(running_slurm):
    with Alice(running_slurm) as made:
        yield made
        made("down", code=None)
    running_slurm.clear()


def starts(slurm):
    return sorted((slurm.home / "starts").read_text().split())


def test_the_advice_for_a_run_with_nobody_logged_in_starts_each_task_once(alice):
    # given
    alice.words += [f"XDG_STATE_HOME={HOME}/other", MODULE]
    alice.cluster.admin("scontrol", "update", "NodeName=n2", "AvailableFeatures=h100")
    alice.cluster.admin("scontrol", "update", "NodeName=n2", "ActiveFeatures=h100")
    alice.run("sh", "-c", "umask 77; echo sesame >~/secret")
    alice.write(WITH_PASSES, KEYS_OF_PASSES)

    # when
    alice("up -d")
    until(lambda: not alice.cluster.jobs(), "all jobs have ended", takes_s=120)

    # then
    assert [node["state"] for node in alice.nodes()] == ["succeeded"] * 4
    assert (alice.folder / "outputs/modules-0/loaded").read_text() == "cuda on n2 in long\n"
    assert (alice.cluster.home / "secret-seen").read_text() == "sesame\n"
    assert starts(alice.cluster) == sorted(node["node"] for node in alice.nodes())
    assert not (alice.cluster.home / ".local/state/cluster-reconciler/machines").exists()


def test_the_advice_for_a_run_from_a_laptop_starts_each_task_once(project, slurm):
    # given
    write_requirements(project.folder)
    shutil.copy(UV, slurm.home / "uv")
    (slurm.home / "python").write_text(PYTHON)
    (slurm.home / "python").chmod(0o755)
    (project.folder / ".gitignore").write_text("state\n")
    slurm.run("install", "-d", "-o", USER, f"{HOME}/work")
    groups = FROM_A_LAPTOP + SERVED + GANG.format("gang", "") + GANG.format("apart", "--nodes=1")
    keys = f'{project.through_login()}python = "{HOME}/python"\ntime = "10m"\n'
    keys += 'poll_interval = "11s"'
    project.write(groups, keys)

    # when
    project.run("up")

    # then
    pairs = [f"{group}-{n}" for group in ("apart", "gang", "w", "web") for n in (0, 1)]
    assert starts(slurm) == sorted(["client-0", *pairs])
    assert (slurm.home / "work/here").exists()
    seen = [file.read_text().splitlines() for file in project.folder.glob("outputs/w-*/seen")]
    [line] = {*seen[0], *seen[1]}
    assert line.startswith(f"3 tiny 1.0 {HOME}/other/cluster-reconciler/environments/")


@pytest.fixture
def reserved(running_slurm):
    """Give the user the QoS `high`, and the reservation `ours` of one host."""
    admin = running_slurm.admin
    admin("sacctmgr", "-i", "add", "qos", "high")
    admin("sacctmgr", "-i", "modify", "user", USER, "set", "qos+=high")
    until(lambda: "high" in admin("scontrol", "show", "assoc", "flags=qos"), "Slurm knows the QoS")
    keys = "ReservationName=ours", "StartTime=now", "Duration=300", "Nodes=n1", f"Users={USER}"
    admin("scontrol", "create", "reservation", *keys)
    yield
    admin("scontrol", "delete", "ReservationName=ours")


def test_the_example_and_an_executor_start_each_task_once(reserved, alice, repository):
    # given
    text = (repository / "examples/slurm.toml").read_text()
    text = text.replace('command = "', f'command = "{NOTE}; {PLACE}; ')
    text = text.replace('kind = "slurm"', f'kind = "slurm"\n{KEYS_OF_EXAMPLE}')
    (alice.folder / "cluster.toml").write_text(text)
    (alice.folder / "calls.py").write_text(CALLS)
    alice.words += VARIABLES

    # when
    alice("up -d")
    squares = alice.run(sys.executable, "calls.py")
    jobs = alice.cluster.jobs
    until(lambda: all(".reconciler." in name for name in jobs().values()), "only passes are left")
    alice("logs", code=None)  # It runs the pass that is due only after the interval.
    status = json.loads(alice("wait --json"))

    # then
    assert [node["state"] for node in status["nodes"]] == ["succeeded"] * 2
    assert starts(alice.cluster) == ["call-2", "call-3", "trial-0", "trial-1"]
    assert (alice.cluster.home / "places").read_text() == "long high ours\n" * 4
    assert squares == "4 9\n"
    assert " on n" in (alice.folder / "outputs/trial-1/result.txt").read_text()
    assert alice.left() == []
