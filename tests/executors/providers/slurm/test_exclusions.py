"""When a queued job that excludes the suspected host n1 is allowed to use it again."""

import time
from contextlib import closing

import pytest

from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import UNFIT_S
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.exclusions import lift_suspicions
from cluster_reconciler.executors.providers.slurm.jobs import BLANK

pytestmark = pytest.mark.server

SLURM = {"hosts": 3}
RESERVE = "create reservation ReservationName=r Users=root Nodes=n3 StartTime=now Duration=infinite"


@pytest.fixture
def clients(slurm):
    with closing(SlurmCommands(None, "python3", None)) as clients:
        yield clients
    slurm.admin("scontrol", "delete", "ReservationName=r", check=False)
    slurm.admin("scontrol", "update", "NodeName=n3", "State=UNDRAIN", check=False)


def submit(clients, excluded):
    return clients.submit(["--begin=now+600", f"--exclude={excluded}"], "#!/bin/sh\n")


def excluded_after_check(clients, job_id, age=0.0):
    submitted = str(int(time.time() - age))
    job = BLANK._replace(id=job_id, partitions="p", submitted=submitted, suspects={"n1"})
    assert all(is_lifted for _, is_lifted in lift_suspicions(clients, {job_id: job}))
    return clients.output("squeue", "-ho%x", f"--jobs={job_id}").strip()


def test_only_the_suspect_is_lifted_and_no_further_job_is_submitted(slurm, clients):
    job = submit(clients, "n[1-2]")
    assert excluded_after_check(clients, job, age=2 * UNFIT_S) == "n[1-2]"

    slurm.admin("scontrol", "update", "NodeName=n3", "State=DRAIN", "Reason=test")

    assert excluded_after_check(clients, job) == "n2"
    assert max(slurm.jobs("all"), key=int) == job


def test_a_host_in_service_that_may_not_fit_counts_until_the_job_is_overdue(slurm, clients):
    job = submit(clients, "n1")

    slurm.admin("scontrol", "update", "NodeName=n3", "State=DRAIN", "Reason=test")

    assert excluded_after_check(clients, job) == "n1"
    assert excluded_after_check(clients, job, age=2 * UNFIT_S) == ""


@pytest.mark.parametrize("flags", ["MAINT,IGNORE_JOBS", "IGNORE_JOBS"])
def test_a_busy_host_that_is_reserved_counts_until_the_job_is_overdue(slurm, clients, flags):
    slurm.admin("sbatch", "--nodelist=n3", "--exclusive", "--output=/dev/null", "--wrap=sleep 600")
    slurm.until(lambda: slurm.jobs("RUNNING"))
    job = submit(clients, "n[1-2]")

    slurm.admin("scontrol", *RESERVE.split(), f"Flags={flags}")
    slurm.until(lambda: "RESERVED" in slurm.admin("scontrol", "show", "node", "n3"))

    assert excluded_after_check(clients, job) == "n[1-2]"
    assert excluded_after_check(clients, job, age=2 * UNFIT_S) == "n2"
