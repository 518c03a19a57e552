"""The laws of a provider on a real Slurm cluster.  Each waits for Slurm to start its jobs."""

import pytest

from cluster_reconciler import SlurmProvider
from cluster_reconciler.executors.conformance import Subject, check
from cluster_reconciler.executors.providers.slurm.clients import SlurmCommands
from cluster_reconciler.executors.providers.slurm.machines import SlurmMachines
from tests.kits.conformance.shares import OF_THE_NODE, others
from tests.kits.variants import proofs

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
