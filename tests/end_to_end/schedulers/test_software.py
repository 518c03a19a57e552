"""A Slurm job that no reconciler has watched still reports its software."""

import shutil

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.waiting import until
from tests.kits.wheels import UV, write_requirements

pytestmark = [pytest.mark.server, pytest.mark.proof]

JOB = """
[groups.w]
provider = "cluster"
requirements = "requirements.txt"
setup = '''
touch ~/begun; until [ -e ~/go ]; do sleep 0.1; done
uv pip install --no-index -f ~/project/wheels tiny==2.0
'''
command = "tiny >seen"
restart = "never"
outputs = ["seen"]
"""


def test_a_job_that_has_left_the_queue_unseen_has_the_software_of_its_setup(tmp_path):
    with alice_on("slurm", tmp_path) as alice:
        write_requirements(alice.folder)
        shutil.copy(UV, alice.own_programs / "uv")
        alice.write(JOB)
        up = alice.up()
        until((alice.cluster.home / "begun").exists)

        up.kill()
        (alice.cluster.home / "go").touch()
        until(lambda: not alice.machines())
        alice("up")

        assert (alice.folder / "outputs/w-0/seen").read_text() == "tiny 2.0\n"
        assert "tiny==2.0" in alice("origin --pins outputs/w-0")
