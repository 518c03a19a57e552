"""`requirements` on a real Slurm."""

import shutil

import pytest

from tests.kits.schedulers.alice import alice_on
from tests.kits.waiting import until
from tests.kits.wheels import UV, write_requirements

pytestmark = pytest.mark.server

HELD_UV = '#!/bin/sh\nuntil [ -e ~/bin/go ]; do sleep 0.1; done\nexec ~/bin/real-uv "$@"\n'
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
        shutil.copy(UV, alice.own_programs / "real-uv")
        (alice.own_programs / "uv").write_text(HELD_UV)
        (alice.own_programs / "uv").chmod(0o755)
        alice.write(SWEEP, "requirements = 'requirements.txt'")

        alice("up -d --no-wait")
        until(lambda: "so far: building the Python" in alice("status"), lambda: alice("status"))
        (alice.own_programs / "go").touch()
        alice("wait")

        first, second = (file.read_text() for file in alice.folder.glob("outputs/w-*/seen"))
        assert first == second and first.startswith("tiny 1.0\n")
        assert "cluster-reconciler/environments/" in first
