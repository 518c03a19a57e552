"""Tasks take turns in a `workdir` on other machines."""

import pytest

from tests.kits.troubles.slurm import Slurm, SlurmWithSharedDisk
from tests.kits.troubles.ssh import Ssh
from tests.kits.variants import proofs

pytestmark = pytest.mark.server

SLURM = {"hosts": 2}
TRAIN = "mkdir busy && echo $CLUSTER_RECONCILER_INDEX > model && sleep 1 && rmdir busy"


def each_task_gets_its_own_model(site, workdir):
    site.up(command=TRAIN, count=3, workdir=workdir, retries=0)

    site.until(site.has_ended, "the sweep ends", takes_s=60)

    assert site.process.returncode == 0
    models = sorted(site.project.glob("outputs/job-*/model"))
    assert [model.read_text().strip() for model in models] == ["0", "1", "2"]


def test_on_ssh_hosts(tmp_path):
    with Ssh(tmp_path) as site:
        site.provider["slots"] = 3
        each_task_gets_its_own_model(site, str(site.project / "code"))


@pytest.mark.parametrize("kind", proofs(Slurm, SlurmWithSharedDisk))
def test_on_slurm(kind, tmp_path, slurm):
    with kind(tmp_path, slurm) as site:
        each_task_gets_its_own_model(site, "~")
