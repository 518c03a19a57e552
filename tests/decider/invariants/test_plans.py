"""Each check of a plan fails for a plan that breaks it.

The plans are written by hand, as a faulty decider could make them.
"""

import pytest

from tests.kits.decider.broken.plans import BROKEN_PLANS
from tests.kits.decider.invariants_kit import assert_reported


@pytest.mark.parametrize(("says", "check"), BROKEN_PLANS)
def test_invariant_checks_report_each_invalid_plan(says, check):
    assert_reported(says, check)
