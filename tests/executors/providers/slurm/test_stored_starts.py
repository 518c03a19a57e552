"""Jobs that start by themselves, from a reconciler that is not on the cluster."""

import pytest

from tests.kits.process.process_kit import paths_under
from tests.kits.schedulers.slurm_kit import project
from tests.kits.variants import proofs
from tests.kits.waiting import until

__all__ = ["project"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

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
    project.write(JOB, provider)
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
    project.write(job, project.through_login() + 'poll_interval = "1h"')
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


def test_up_shows_the_output_of_a_job_that_has_ended_between_two_polls(project):
    job = 'command = "echo brief"\nrestart = "never"'
    project.write(job, project.through_login() + 'poll_interval = "20s"')

    assert project.run("up", "--logs").count("| brief") == 1
    assert project.run("logs", "w-0").count("brief") == 1


SWEEP = """
name = "t"
providers.hpc = {{ kind = "slurm", sbatch = "--hold", {login} }}
[groups.w]
provider = {provider}
count = 2
command = "echo ${{SLURM_JOB_ID:-here}} >>ran; cp ran result"
restart = "never"
outputs = ["result"]
[groups.local]
provider = "process"
command = "true"
restart = "never"
"""
LISTED = '[{ name = "hpc", parallel = 2 }, { name = "process", parallel = 1, wait = "WAIT" }]'


def write_sweep(project, provider):
    login = ", ".join(project.through_login().splitlines())
    (project.folder / "cluster.toml").write_text(SWEEP.format(provider=provider, login=login))


def results(project):
    return [path.read_text() for path in sorted(project.folder.glob("outputs/w-*/result"))]


@pytest.mark.parametrize("change", ["apply --yes", *proofs("up -d")])
def test_tasks_that_would_start_by_themselves_leave_the_queue_for_a_provider_that_is_added(
    project, slurm, change
):
    # given
    write_sweep(project, '"hpc"')
    project.run("up", "-d")
    project.until(lambda nodes: sum(node["starts_alone"] for node in nodes) == 2)

    # when
    write_sweep(project, LISTED.replace("WAIT", "0s"))
    if change == "up -d":
        project.kill()
    project.run(*change.split())
    project.run("wait")

    # then
    assert results(project) == ["here\n", "here\n"]
    until(lambda: not slurm.jobs(), "the queued jobs are gone")


def test_a_task_with_a_list_of_providers_stores_no_start_and_runs_under_the_reconciler(
    project, slurm
):
    # given
    write_sweep(project, LISTED.replace("WAIT", "1h"))
    project.run("up", "-d")
    listed = project.until(lambda nodes: str(nodes).count("JobHeldUser") >= 2)
    nodes = [node for node in listed if node["group"] == "w"]
    assert not any(node["starts_alone"] for node in nodes)
    assert paths_under(slurm.home, "stored-start*") == []

    # when
    release(slurm)
    project.run("wait")

    # then
    assert results(project) == [f"{node['machine']}\n" for node in nodes]
