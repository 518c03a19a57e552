"""`install` on a real Slurm and a real Kubernetes."""

import json
import re
import shutil
import subprocess

import pytest

from tests.kits.lab_project import TRAIN, models, offline, write_lab, write_wheels
from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.box import HOME, INSIDE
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


@pytest.mark.proof
def test_each_pod_installs_its_own_copy(tmp_path):
    with alice_on("kubernetes", tmp_path) as alice:
        # given a volume with packages, uv and its libraries, which the test's image lacks
        write_wheels(tools := alice.cluster.folder / "tools")
        for file in UV, *re.findall(r"=> (/\S+)", subprocess.check_output(["ldd", UV], text=True)):
            shutil.copy(file, tools)
        node = {"name": "node", "volumeMounts": [{"name": "tools", "mountPath": "/tools"}]}
        volume = {"name": "tools", "hostPath": {"path": f"{INSIDE}/tools"}}
        pod = {"spec": {"containers": [node], "volumes": [volume]}}
        (alice.folder / "pod.yaml").write_text(json.dumps(pod))
        write_lab(alice.folder / "code")
        env = (
            f"{offline('/tools')}env.PATH = '/tools:/usr/bin:/bin'\nenv.LD_LIBRARY_PATH = '/tools'"
        )
        alice.write(f"[groups.w]\nprovider = 'cluster'{SWEEP}{env}", "pod_template = 'pod.yaml'")

        assert alice.up().outer.wait() == 0

        assert models(alice.folder) == ["first 1.0"] * 2
