"""A job whose machine a real Slurm or Kubernetes, or the fake EC2, takes away during a save."""

import pytest

from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.schedulers.alice import alice_on
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

JOB = """
[groups.job]
restart = "on-failure"
retries = 0
outputs = ["model"]
checkpoints = ["ckpt"]
command = '''
test -f ckpt && exec cp ckpt model
echo whole >ckpt; until test -f go; do sleep 0.1; done
exec 3>ckpt; echo saving; sleep 1000
'''
"""


@pytest.mark.parametrize("kind", ["slurm", *proofs("kubernetes")])
def test_a_job_cancelled_during_a_save_resumes_from_its_last_complete_checkpoint(kind, tmp_path):
    with alice_on(kind, tmp_path) as alice:
        alice.write(f"{JOB}provider = 'cluster'")
        up = alice.up("--logs")
        until(lambda: "copied its checkpoints" in alice.log.read_text(), "a copy")
        alice("exec job-0 -- touch go")
        until(lambda: "| saving" in alice.log.read_text(), "it saves")

        remove = ["scancel"] if alice.is_slurm else ["kubectl", "delete", "--wait=false", "pod"]
        alice.run(*remove, *alice.machines())

        assert up.outer.wait(120) == 0
        assert (alice.folder / "outputs/job-0/model").read_text() == "whole\n"
        assert not alice.left()


def test_an_ec2_job_preempted_during_a_save_resumes_from_its_last_complete_checkpoint(tmp_path):
    with project_at_ec2(tmp_path) as project:
        project.write(f"{JOB}spot = true")
        project.up()
        project.until(lambda: "copied its checkpoints" in project.said(), "a copy")
        assert project.run("exec", "job-0", "--", "touch", "go")[0] == 0
        project.until(lambda: "| saving" in project.said(), "it saves")

        project.cloud.preempt(*project.cloud.instances)

        assert project.process.wait(120) == 0
        assert (project.folder / "outputs/job-0/model").read_text() == "whole\n"
        assert not project.cloud.billing()


TEARS = """
[groups.job]
restart = "on-failure"
retries = 2
outputs = ["model"]
checkpoints = ["ckpt"]
command = '''
test -f ckpt && exec grep whole ckpt >model
echo whole >ckpt; until test -f go; do sleep 0.1; done
sh -c 'echo half >ckpt; kill -9 $$' || exit 1
'''
"""
"""A job that exits with 1 when its worker is killed during a save, as torchrun does."""


@pytest.mark.parametrize("keys", [*proofs(""), "reuse = true"])
def test_a_slurm_job_that_cannot_load_a_half_written_checkpoint_gets_its_copy(tmp_path, keys):
    with alice_on("slurm", tmp_path) as alice:
        alice.write(f"{TEARS}provider = 'cluster'\n{keys}")
        up = alice.up("--logs")
        until(lambda: "copied its checkpoints" in alice.log.read_text(), "a copy")

        alice("exec job-0 -- touch go")

        assert up.outer.wait(120) == 0
        assert (alice.folder / "outputs/job-0/model").read_text() == "whole\n"
        assert not alice.left()


def test_going_back_to_a_checkpoint_copy_rents_one_more_machine_and_leaves_none_billing(tmp_path):
    with project_at_ec2(tmp_path) as project:
        project.write(TEARS)
        project.up()
        project.until(lambda: "copied its checkpoints" in project.said(), "a copy")

        assert project.run("exec", "job-0", "--", "touch", "go")[0] == 0

        assert project.process.wait(120) == 0
        assert (project.folder / "outputs/job-0/model").read_text() == "whole\n"
        assert len(project.cloud.instances) == 2 and not project.cloud.billing()
