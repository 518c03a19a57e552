"""The laws of a provider on a real Slurm cluster.  Each waits for Slurm to start its jobs."""

import pytest

from cluster_reconciler import SlurmProvider
from cluster_reconciler.executors.conformance import LAWS, Subject, check

IN_CI = {
    "a_lost_reply_is_adopted",
}


def marked(law):
    return pytest.param(law, marks=pytest.mark.slow if law in IN_CI else pytest.mark.proof)


@pytest.mark.parametrize("law", [*map(marked, LAWS)])
def test_the_law_holds(slurm, law):
    check(law, Subject(SlurmProvider))
