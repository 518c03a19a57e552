"""A fetch looks for written outputs only where their lack suggests a mistake."""

import pytest

from cluster_reconciler.actors.runtime.expected_outputs import demand_of
from cluster_reconciler.decider import Life
from cluster_reconciler.messages import Lifecycle


@pytest.mark.parametrize(
    ("node", "together", "required"),
    [("t-0", True, ("out",)), ("t-10", True, ()), ("t-10", False, ("out",))],
)
def test_of_a_gang_only_the_first_member_is_expected_to_write(node, together, required):
    job = Lifecycle(restart="never", outputs=("out",), together=together)

    assert demand_of(node, job, Life()).required == required
