"""Jobs that start by themselves, from a reconciler that is not on the cluster."""

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.slurm_kit import project
from tests.kits.variants import proofs
from tests.kits.waiting import until

__all__ = ["project"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

FINISH = 'unattended = "finish"'
JOB = """
sbatch = "--hold"
copy = "code"
env.WORD = "a 'b'"
setup = "cp data made"
command = 'echo "$(cat made) $WORD" >result'
restart = "never"
outputs = ["result"]
"""


def queued(project, provider):
    (project.folder / "code").mkdir()
    (project.folder / "code/data").write_text("data")
    project.write(JOB, provider, FINISH)
    up = project.start("up")
    project.until(lambda nodes: nodes[0]["starts_alone"])
    return up


def release(slurm):
    slurm.admin("scontrol", "release", *slurm.jobs())


@pytest.mark.parametrize("keys", [*proofs(""), 'poll_interval = "20s"'])
def test_a_slurm_job_queued_through_a_login_host_runs_without_the_reconciler(project, slurm, keys):
    # given
    queued(project, project.through_login() + keys)
    project.kill()

    # when
    release(slurm)
    until(lambda: not slurm.jobs(), "it has ended")

    # then
    assert [node["exit_code"] for node in project.nodes()] == [0]
    project.run("wait")
    assert (project.folder / "outputs/w-0/result").read_text() == "data a 'b'\n"
    assert paths_under(slurm.home, "cr-*") == []


def test_a_job_that_no_listing_has_shown_starts_and_is_stopped_in_good_order(project, slurm):
    # given
    command = 'trap "sleep 1; echo saved >result; exit" TERM; touch ~/began; sleep 600 & wait'
    job = f"command = '{command}'\nrestart = 'never'\noutputs = ['result']"
    project.write(job, project.through_login() + 'poll_interval = "1h"', FINISH)
    project.start("up")
    until((slurm.home / "began").exists, "the command runs")

    # when
    project.run("down")

    # then
    assert (project.folder / "outputs/w-0/result").read_text() == "saved\n"
    until(lambda: not slurm.jobs(), "the job has ended")


def test_the_reconciler_starts_a_queued_slurm_jobs_command_itself_if_no_disk_is_shared(
    project, slurm
):
    # given a state directory that the cluster does not see
    queued(project, "")

    # when
    release(slurm)
    until(lambda: not project.processes("cluster_reconciler"), "the run has ended")

    # then
    assert (project.folder / "outputs/w-0/result").read_text() == "data a 'b'\n"
    assert "do not see the `state_dir` of the login host" in project.run("events")
    assert paths_under(slurm.home, "cr-*") + paths_under(project.folder, "cr-*") == []
