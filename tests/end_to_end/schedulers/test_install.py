"""`install` on a real Slurm and a real Kubernetes."""

import shutil

import pytest

from tests.kits.lab_project import TRAIN, models, offline, write_lab, write_wheels
from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.queued_jobs import HELD, run_to_the_end, submit_and_leave, write
from tests.kits.wheels import UV

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SWEEP = f"""
count = 2
copy = "code"
install = "."
setup = "lab-train"
command = "{TRAIN}"
restart = "never"
outputs = ["model.pt"]
"""


def test_queued_jobs_install_the_code_of_their_submission_without_a_reconciler(tmp_path):
    with alice_on("slurm", tmp_path, hosts=1) as alice:
        # given two jobs in the queue
        shutil.copy(UV, alice.own_programs)
        write_lab(alice.folder / "code")
        write_wheels(alice.folder / "wheels")
        write(alice, HELD + SWEEP + offline(f"{HOME}/project/wheels"))
        jobs = submit_and_leave(alice, 2)

        # when the code is edited before they start
        write_lab(alice.folder / "code", "second")
        assert run_to_the_end(alice, jobs) == [("COMPLETED", "0:0")] * 2

        # then
        assert alice.up().outer.wait() == 0
        assert models(alice.folder) == ["first 1.0"] * 2
        assert "speed.so" not in alice.log.read_text()
        assert alice.left() == []
