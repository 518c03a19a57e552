"""Every assertion of the checks has a test in which it fails."""

import ast
from pathlib import Path

import pytest

from cluster_reconciler.decider.invariants import state as invariants
from tests.kits.decider.broken.addresses import BROKEN_ADDRESSES
from tests.kits.decider.broken.budget import BROKEN_BUDGET
from tests.kits.decider.broken.gatherings import BROKEN_GATHERINGS
from tests.kits.decider.broken.limits import BROKEN_OTHERS
from tests.kits.decider.broken.lives import BROKEN_LIVES
from tests.kits.decider.broken.nodes import BROKEN_NODES
from tests.kits.decider.broken.plans import BROKEN_PLANS
from tests.kits.decider.broken.provider_lists import BROKEN_LISTS
from tests.kits.decider.broken.shape_changes import BROKEN_CHANGES
from tests.kits.decider.broken.steps import BROKEN_STEPS
from tests.kits.decider.broken.stop_order import BROKEN_ORDER


def raised_at(check):
    """The file and line of the assertion that failed."""
    try:
        check()
    except AssertionError as error:
        trace = error.__traceback__
        while trace.tb_next is not None:
            trace = trace.tb_next
        return Path(trace.tb_frame.f_code.co_filename).name, trace.tb_lineno
    raise AssertionError(f"nothing was raised by {check}")


@pytest.mark.slow
def test_every_invariant_assertion_is_triggered_by_some_test_case():
    can_raise = {
        (path.name, node.lineno)
        for path in Path(invariants.__file__).parent.glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Assert | ast.Raise)
    }

    assert len(can_raise) > 150
    broken = BROKEN_NODES + BROKEN_STEPS + BROKEN_PLANS + BROKEN_OTHERS + BROKEN_ADDRESSES
    broken += BROKEN_CHANGES + BROKEN_LIVES + BROKEN_BUDGET + BROKEN_ORDER + BROKEN_GATHERINGS
    broken += BROKEN_LISTS
    assert can_raise - {raised_at(check) for _, check in broken} == set()
