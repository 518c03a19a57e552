"""A job that starts by itself stays off a host on which its earlier machines have failed."""

import pytest

from cluster_reconciler.executors.providers.remote.machines.blame import STRIKES
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.slurm_kit import project
from tests.kits.variants import proofs
from tests.kits.waiting import until

__all__ = ["project"]
pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SLURM = {"hosts": 2}
PYTHON = """#!/bin/sh
if [ "$SLURM_JOB_ID" ] && [ "$(uname -n)" = n1 ] && [ ! -e ~/repaired ]; then
    echo $SLURM_JOB_ID >>~/on-bad-host
    scancel $SLURM_JOB_ID
    exec sleep 600
fi
exec python3 "$@"
"""
"""Slurm fills its hosts in order, and something on the first one cancels each job."""
STEPPED_HOUR = """
import os
from cluster_reconciler.executors.providers.slurm import exclusions, machines
machines.HOSTS_S = 0.0

def is_overdue(job):
    if is_late := os.path.exists("hour-has-passed"):
        open("checked", "w").close()
    return is_late
exclusions.is_overdue = is_overdue
"""
"""A file lets the hour of a suspicion pass, and another says that the job was checked after that."""
NO_EDITS = """
def run(self, *words, real=machines.SlurmCommands.run, **others):
    if words[:2] == ("scontrol", "update"):
        with open("refusals", "a") as file:
            file.write("x")
        words = "sh", "-c", "echo Access/permission denied for job >&2; exit 1"
    return real(self, *words, **others)
machines.SlurmCommands.run = run
"""


def write_job(project, slurm, top=""):
    (slurm.home / "python").write_text(PYTHON)
    (slurm.home / "python").chmod(0o755)
    job = 'command = "uname -n >>~/ran; uname -n >host"\noutputs = ["host"]\nretries = 5'
    keys = f'python = "{HOME}/python"\npoll_interval = "1s"\n{project.through_login()}'
    project.write(job, keys, f'{top}\nretry.initial_delay = "20ms"')


def jobs_on_bad_host(slurm):
    return {*(slurm.home / "on-bad-host").read_text().split()}


def test_a_job_leaves_a_host_that_cancels_its_machines(project, slurm):
    write_job(project, slurm)

    project.run("up")

    assert (project.folder / "outputs/w-0/host").read_text() == "n2\n"
    assert (slurm.home / "ran").read_text() == "n2\n"
    assert len(jobs_on_bad_host(slurm)) <= STRIKES


@pytest.mark.parametrize("top", ["", *proofs("unattended = 0")], ids=["alone", "watched"])
def test_a_job_keeps_its_place_while_the_other_host_is_promised(project, slurm, top):
    # given that the only good host is reserved from a time before the job's limit
    promise = "ReservationName=r", "Users=root", "Nodes=n2", "StartTime=now+1800", "Duration=60"
    slurm.admin("scontrol", "create", "reservation", *promise)
    before = slurm.jobs("all")
    write_job(project, slurm, top)
    try:
        # when it has waited for more than the hour of the suspicion
        project.start("up", patch=STEPPED_HOUR)
        project.until_waiting("it avoids n1")
        until(lambda: "reserved" in slurm.admin("squeue", "-ho%r"), "Slurm gives its reason")
        [queued] = slurm.jobs("PENDING")
        (project.folder / "hour-has-passed").touch()
        until((project.folder / "checked").exists, "the job has been checked since")
    finally:
        slurm.admin("scontrol", "delete", "ReservationName=r")

    # then
    until((project.folder / "outputs/w-0/host").exists, "it has run")
    assert (slurm.home / "ran").read_text() == "n2\n"
    assert slurm.jobs("all").keys() - before.keys() == {*jobs_on_bad_host(slurm), queued}
    assert len(jobs_on_bad_host(slurm)) == STRIKES


def queue_behind_other_job(project, slurm, patch=""):
    """Return `up` and its job, which waits for n2 and avoids n1, although n1 has been repaired."""
    write_job(project, slurm)
    slurm.admin("sbatch", "--nodelist=n2", "--exclusive", "--output=/dev/null", "--wrap=sleep 600")
    up = project.start("up", patch=STEPPED_HOUR + patch)
    project.until_waiting("it avoids n1")
    (slurm.home / "repaired").touch()
    [queued] = slurm.jobs("PENDING")
    return up, queued


@pytest.mark.own_slurm
def test_a_job_returns_to_the_suspected_host_in_place_even_after_a_takeover(project, slurm):
    # given
    up, queued = queue_behind_other_job(project, slurm)
    up.kill()
    project.start("up", patch=STEPPED_HOUR)

    # when
    slurm.fail_host("n2")

    # then
    until((project.folder / "outputs/w-0/host").exists, "it has run")
    assert (slurm.home / "ran").read_text() == "n1\n"
    assert max(slurm.jobs("all"), key=int) == queued


@pytest.mark.own_slurm
def test_an_overdue_job_is_submitted_again_if_the_site_forbids_edits(project, slurm):
    # given
    _, queued = queue_behind_other_job(project, slurm, NO_EDITS)
    slurm.fail_host("n2")
    until((project.folder / "refusals").exists, "the edit is refused")
    assert queued in slurm.jobs("PENDING")

    # when
    (project.folder / "hour-has-passed").touch()

    # then
    until((project.folder / "outputs/w-0/host").exists, "it has run")
    assert (slurm.home / "ran").read_text() == "n1\n"
    assert (project.folder / "refusals").read_text() == "x"
