"""Decides whether a member that leaves its gang cancels their shared Slurm job."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.providers.slurm.gangs import Gangs


def member(machine, *, alive=True, exits=False, is_ending=True):
    listed = SimpleNamespace(alive=alive)
    return SimpleNamespace(machine=machine, listed=listed, exits=exits, is_ending=is_ending)


CASES = {
    "the other still runs": (member("7-0"), member("7-1", is_ending=False), True),
    "the other is exiting": (member("7-0", alive=False), member("7-1", exits=True), True),
    "the other will not exit": (member("7-0", alive=False), member("7-1"), False),
    "both have failed to exit": (member("7-0", exits=True), member("7-1", exits=True), False),
    "the job outlives both": (
        member("7-0", alive=False, exits=True),
        member("7-1", alive=False, exits=True),
        False,
    ),
    "another job is exiting": (member("7-0", alive=False), member("8-1", exits=True), False),
}


@pytest.mark.parametrize(("leaving", "other", "is_spared"), CASES.values(), ids=CASES)
def test_removing_a_node_cancels_its_shared_slurm_job_unless_the_job_is_still_in_use_or_about_to_exit(
    leaving, other, is_spared
):
    leases = Mock()
    leases.records.copy.return_value = {0: leaving, 1: other}
    leases.records.active_records.return_value = [] if other.is_ending else [other]

    assert Gangs(leases).should_skip_cancel(leaving.machine) is is_spared
