"""Only a job that Slurm has taken away gets its try back."""

import pytest

from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.providers.remote.machines.expiry import _ended_by_command_failure
from cluster_reconciler.messages import EndCause, LifeEnd


@pytest.mark.parametrize(
    ("code", "listing", "is_own"),
    [
        (3, {"exit_code": 3}, True),
        (137, {"exit_code": 137}, True),
        (137, {"lacked_memory": True}, True),
        (1, {"exit_code": 1, "was_taken": True}, False),
        (143, {}, False),
    ],
)
def test_the_listing_tells_a_commands_own_failure_from_a_preemption(code, listing, is_own):
    end = LifeEnd(1, EndCause.EXIT, exit_code=code)
    listed = Machine("7", "t-0", {}, alive=False, **listing)

    assert _ended_by_command_failure(end, listed) is is_own
