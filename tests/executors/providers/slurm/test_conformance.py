"""The laws of a provider on a real Slurm cluster.  Each waits for Slurm to start its jobs."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from cluster_reconciler import SlurmProvider
from cluster_reconciler.executors.conformance import Subject, check
from cluster_reconciler.executors.providers.common.ownership import Ownership
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.machines import SlurmMachines
from cluster_reconciler.messages import AttemptIdentity, DesiredNodeShape
from tests.kits.conformance.hung_agent import check_destroy_beside_hung_calls
from tests.kits.conformance.shares import OF_THE_NODE, others
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server


def provider():
    return SlurmProvider(settle_time=5, unattended=120)


def machines():
    return SlurmMachines(
        SlurmCommands(None, "python3", None), python="python3", poll_s=0, timeout=120
    )


@pytest.mark.parametrize("law", [*others(OF_THE_NODE), *proofs(*OF_THE_NODE)])
def test_slurm_provider_passes_the_checks_required_of_every_provider(slurm, law):
    check(law, Subject(machines if law == "list_compares_every_tag" else provider))


def test_a_machine_is_destroyed_although_a_stop_and_an_earlier_destroy_hang(slurm):
    check_destroy_beside_hung_calls(Subject(provider))


def test_a_job_is_cancelled_while_a_query_of_the_scheduler_hangs(slurm):
    with closing(machines()) as jobs:
        owner, identity = Ownership("slurm", ""), AttemptIdentity(1, "w-0", 1)
        job = jobs.create(owner.name(identity), owner.tags(identity), DesiredNodeShape())
        with ThreadPoolExecutor(1) as pool, jobs._asking:
            pool.submit(jobs.destroy, job).result(DEADLINE_S)

        until(lambda: not any(one.alive for one in jobs.list({})), "the job has ended")
