"""`requirements` on a real Slurm."""

import shutil

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.wheels import UV, write_requirements

pytestmark = pytest.mark.server

SWEEP = """
unattended = "finish"
[groups.w]
provider = "cluster"
count = 2
command = "(tiny; echo $VIRTUAL_ENV) >seen"
restart = "never"
outputs = ["seen"]
"""


def test_slurm_jobs_share_one_environment_on_the_shared_disk(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        write_requirements(alice.folder)
        shutil.copy(UV, alice.own_programs)
        alice.write(SWEEP, "requirements = 'requirements.txt'")

        alice("up")

        first, second = (file.read_text() for file in alice.folder.glob("outputs/w-*/seen"))
        assert first == second and first.startswith("tiny 1.0\n")
        assert "cluster-reconciler/environments/" in first
