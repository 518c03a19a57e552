"""What the manual and our messages advise for Slurm runs a sweep, with one start for each task.

The run with passes covers:

- `reconciler = "job"`, and `reconciler_sbatch` with a partition, an account, a time and memory
- another XDG_STATE_HOME, with `sbatch = "--export=NONE"`
- `partition`, `account`, `qos`, `time`, `cpus`, `memory` and a `gpu` model
- `workdir = "."`, `shell = "bash -l"`, `matrix` with `parallel`, and `after`
- `sbatch` with `--exclusive`, `--comment`, `--exclude`, or a `--gres` in place of `gpu`

The run from a laptop covers:

- `login`, `python`, and `unattended = "finish"`, again with `--export=NONE`
- `requirements` and `env`, also for the tasks of `srun` under `--nodes=2 --ntasks-per-node=1`
- `copy`, `outputs`, `checkpoints`, `retries`, `stop_time` and `stop_signal`
- a gang as one job, and with `sbatch = "--nodes=1"` as separate jobs

The third run is `examples/slurm.toml`,
with `state_dir`, `poll_interval = "120s"` and SBATCH_ACCOUNT.

`test_login_nodes.py` and `test_passes.py` run `controller`, and `test_workdir.py` runs `reuse`.
"""

import json
import shutil

import pytest

from tests.kits.schedulers.alice import PROGRAM, Alice
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.slurm_kit import project
from tests.kits.waiting import until
from tests.kits.wheels import UV, write_requirements

__all__ = ["project"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SLURM = {"hosts": 2, "accounting": True}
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
command = "{ONCE}"
restart = "never"
"""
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
    alice.words.append(f"XDG_STATE_HOME={HOME}/other")
    alice.write(WITH_PASSES, KEYS_OF_PASSES)

    # when
    alice("up -d")
    until(lambda: not alice.cluster.jobs(), "all jobs have ended", takes_s=120)

    # then
    assert [node["state"] for node in alice.nodes()] == ["succeeded"] * 3
    assert starts(alice.cluster) == sorted(node["node"] for node in alice.nodes())
    assert not (alice.cluster.home / ".local/state/cluster-reconciler/machines").exists()


def test_the_advice_for_a_run_from_a_laptop_starts_each_task_once(project, slurm):
    # given
    write_requirements(project.folder)
    shutil.copy(UV, slurm.home / "uv")
    (slurm.home / "python").write_text(PYTHON)
    (slurm.home / "python").chmod(0o755)
    (project.folder / ".gitignore").write_text("state\n")
    groups = FROM_A_LAPTOP + GANG.format("gang", "") + GANG.format("apart", "--nodes=1")
    keys = f'{project.through_login()}python = "{HOME}/python"\ntime = "10m"'
    project.write(groups, keys, 'unattended = "finish"')

    # when
    project.run("up")

    # then
    assert starts(slurm) == ["apart-0", "apart-1", "gang-0", "gang-1", "w-0", "w-1"]
    seen = [file.read_text().splitlines() for file in project.folder.glob("outputs/w-*/seen")]
    [line] = {*seen[0], *seen[1]}
    assert line.startswith(f"3 tiny 1.0 {HOME}/other/cluster-reconciler/environments/")


def test_the_example_starts_each_task_once(alice, repository):
    # given
    text = (repository / "examples/slurm.toml").read_text()
    text = text.replace('command = "', f'command = "{NOTE}; ')
    text = text.replace('kind = "slurm"', f'kind = "slurm"\n{KEYS_OF_EXAMPLE}')
    (alice.folder / "cluster.toml").write_text(text)

    # when
    alice.run("SBATCH_ACCOUNT=lab", PROGRAM, "up", "-d")
    jobs = alice.cluster.jobs
    until(lambda: all(".reconciler." in name for name in jobs().values()), "only passes are left")
    alice("logs", code=None)  # It runs the pass that is due only after the interval.
    status = json.loads(alice("wait --json"))

    # then
    assert [node["state"] for node in status["nodes"]] == ["succeeded"] * 2
    assert starts(alice.cluster) == ["trial-0", "trial-1"]
    assert " on n" in (alice.folder / "outputs/trial-1/result.txt").read_text()
    assert alice.left() == []
