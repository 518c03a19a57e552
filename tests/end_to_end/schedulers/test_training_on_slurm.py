"""Training on several hosts of Slurm, by a user who is not root.

The tests of the launchers need `torch` and `lightning` in the Python that runs them.
"""

import json
import random
import shlex
import shutil
import sys
import time
from importlib.util import find_spec

import pytest

from tests.kits.schedulers.alice import alice_on

pytestmark = [pytest.mark.proof, pytest.mark.timeout(900)]
needs_lightning = pytest.mark.skipif(not find_spec("lightning"), reason="it needs lightning")

GROUP = '[groups.rank]\nprovider = "cluster"\nrestart = "never"\n'
TRAINS = f'{GROUP}copy = "."\ncpus = 2\nmemory = "3g"\noutputs = ["metrics.json"]\n'
TORCHRUN = f"{shlex.quote(sys.executable)} -m torch.distributed.run --nproc-per-node 1"
FIRST_HOST = '$(scontrol show hostnames "$SLURM_JOB_NODELIST" | sed 1q)'
TWO_HOSTS = 'sbatch = "--nodes=2 --ntasks-per-node=1"'
GANG = "count = 2\ntogether = true"
LAUNCHES = {
    "a gang with torchrun": (GANG, f"{TORCHRUN} train.py"),
    "a gang with srun and torchrun": (GANG, f"srun {TORCHRUN} train.py"),
    "srun and torchrun": (
        f"{TWO_HOSTS}\nenv.PET_NNODES = 2",
        f"srun {TORCHRUN} --rdzv-backend c10d --rdzv-endpoint {FIRST_HOST}:29500 train.py",
    ),
    "srun alone": (
        f"{TWO_HOSTS}\nenv = {{ PET_NNODES = 2, LOCAL_WORLD_SIZE = 1 }}",
        f"srun {shlex.quote(sys.executable)} train.py",
    ),
}


@pytest.fixture
def alice(tmp_path):
    with alice_on("slurm", tmp_path, hosts=3, accounting=True) as made:
        made.cluster.limit("MaxJobsPerUser=1")
        yield made


@needs_lightning
@pytest.mark.parametrize("launch", LAUNCHES)
def test_distributed_training_spans_two_hosts_in_a_single_slurm_job_with_every_launcher(
    alice, repository, launch
):
    keys, command = LAUNCHES[launch]
    shutil.copy(repository / "examples/recipes/lightning/train.py", alice.folder)
    alice.write(f"{TRAINS}{keys}\ncommand = '''{command}'''")

    assert alice.up("--logs").outer.wait(600) == 0, alice.log.read_text()

    # Alone, a rank would take 32 steps.
    metrics = json.loads((alice.folder / "outputs/rank-0/metrics.json").read_text())
    assert (metrics["world_size"], metrics["steps"]) == (2, 16)
    assert (len(alice.cluster.jobs("all")), alice.left()) == (1, [])


@pytest.mark.parametrize("seed", range(6))
def test_a_slurm_gang_runs_exactly_once_although_the_reconciler_is_killed_at_random_times(
    alice, seed
):
    command = "echo $RANK >> ~/starts; sleep 2; echo done > result"
    keys = (
        f'count = 3\ntogether = true\nsetup = "true"\noutputs = ["result"]\ncommand = "{command}"'
    )
    alice.write(GROUP + keys)
    chance, results = random.Random(seed), alice.folder / "outputs"

    # when it is killed five times, unless the run ends before that
    for _ in range(5):
        earlier = len(alice.log.read_text())
        up = alice.up()
        alice.cluster.until(lambda earlier=earlier: "3 nodes" in alice.log.read_text()[earlier:])
        time.sleep(chance.uniform(0, 2) ** 2)
        up.kill()
        if any(results.glob("*/result")):
            break
    alice("wait", code=None)

    assert [path.read_text() for path in results.glob("*/result")] == ["done\n"] * 3
    assert sorted((alice.cluster.home / "starts").read_text().split()) == ["0", "1", "2"]
    assert (len(alice.cluster.jobs("all")), alice.left()) == (1, [])
