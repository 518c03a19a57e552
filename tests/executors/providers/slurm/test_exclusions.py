"""Whether a queued job that excludes the host n1 has another host left in service."""

from contextlib import closing

import pytest

from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.exclusions import ExcludingJobs

pytestmark = pytest.mark.server

SLURM = {"hosts": 3}
RESERVE = "create reservation ReservationName=r Users=root Nodes=n3 Duration=60 StartTime="


@pytest.fixture
def needs_n1(slurm):
    """Only n1 and n2 have the feature `ib`, and n2 is drained."""

    def ask(*options, is_overdue=False):
        jobs.options["1"] = *options, "--exclude=n1"
        return jobs.needs_hosts("1", {"n1"}, is_overdue=is_overdue)

    for change in "AvailableFeatures=ib", "ActiveFeatures=ib":
        slurm.admin("scontrol", "update", "NodeName=n[1-2]", change)
    slurm.admin("scontrol", "update", "NodeName=n2", "State=DRAIN", "Reason=test")
    with closing(SlurmCommands(None, "python3", None)) as clients:
        jobs = ExcludingJobs(clients, gap_s=0)
        yield ask
    slurm.admin("scontrol", "delete", "ReservationName=r", check=False)
    slurm.admin("scontrol", "update", "NodeName=n[1-2]", "State=UNDRAIN", check=False)


def test_a_host_in_service_counts_only_if_the_job_fits_it(slurm, needs_n1):
    slurm.admin("sbatch", "--nodelist=n3", "--exclusive", "--output=/dev/null", "--wrap=sleep 600")
    slurm.until(lambda: slurm.jobs("RUNNING"))

    assert not needs_n1("--gres=gpu:a100:4")
    assert needs_n1("--constraint=ib")
    assert needs_n1("--constraint=ib", "--hold")
    assert needs_n1("--nodes=2")


def test_a_host_with_a_later_reservation_counts_and_is_tried_only_once(slurm, needs_n1):
    slurm.admin("scontrol", *f"{RESERVE}now+1800".split())
    before = slurm.jobs("all")

    assert not needs_n1()
    assert not needs_n1(is_overdue=True)
    assert len(slurm.jobs("all").keys() - before.keys()) == 1
    assert not slurm.jobs()


def test_a_host_that_is_reserved_now_counts_until_the_job_is_overdue(slurm, needs_n1):
    slurm.admin("scontrol", *f"{RESERVE}now".split())
    slurm.until(lambda: "resv" in slurm.admin("sinfo", "-ho%t"))

    assert not needs_n1()
    assert needs_n1(is_overdue=True)


def test_a_suspect_that_is_out_of_service_too_is_not_needed(slurm, needs_n1):
    slurm.admin("scontrol", "update", "NodeName=n1", "State=DRAIN", "Reason=test")

    assert not needs_n1("--constraint=ib")


def test_a_refusal_for_another_cause_proves_nothing(needs_n1):
    assert not needs_n1("--constraint=ib", "--reservation=deleted")
