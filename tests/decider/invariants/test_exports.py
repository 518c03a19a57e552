"""The package `decider` offers the checks, although it imports them only on demand."""

from cluster_reconciler import decider
from cluster_reconciler.decider import invariants


def test_the_decider_offers_all_of_its_public_names_and_no_other_name_of_the_checks():
    assert [name for name in decider.__all__ if not hasattr(decider, name)] == []
    assert decider.check_plan is invariants.check_plan
    assert not hasattr(decider, "paced")
