"""The plan of what has changed always equals the plan of all nodes.

Both are compared over random histories, and over nodes in any consistent state.  What is kept for
later plans is compared as well.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster_reconciler.decider import incremental
from cluster_reconciler.decider.state import ATTEMPT_ID_MAX
from tests.kits.decider.incremental_worlds import (
    GROUPS,
    NAMES,
    Judge,
    Lose,
    MadeStates,
    Plan,
    Put,
    Reload,
    Take,
    Wait,
    Want,
    WatchedWorld,
)
from tests.kits.decider.product import cases
from tests.kits.decider.random_steps import STEPS

ASKED = st.sets(st.integers(0, 119))
"""The steps after which a plan is made that nobody applies."""
CLEARED_OUT = st.sampled_from((incremental.HEAP_SLACK, 1, -4))
"""How early a heap is cleared out; below 0 at nearly every change."""
FIRST_ATTEMPTS = st.sampled_from((1, 1, ATTEMPT_ID_MAX - 1, ATTEMPT_ID_MAX - 4))
"""The last two leave only a few attempt ids."""


@pytest.mark.slow
@settings(max_examples=120)
@given(st.lists(STEPS, min_size=15, max_size=120), ASKED, FIRST_ATTEMPTS, CLEARED_OUT)
def test_incremental_planning_matches_planning_from_scratch_for_random_sequences_of_events(
    trace, asked, first_attempt, stale_min
):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(incremental, "HEAP_SLACK", stale_min)
        world = WatchedWorld(asked, first_attempt)
        world.run(trace)
        world.compare()


# -- any state at all -----------------------------------------------------------------------------

MOMENTS = (0, 1, 50, 51, 1_000)
"""Seconds to wait; the nodes have deadlines at 99, 100, 101 and 150."""


NODES = st.sampled_from(NAMES)
COUNTS = st.sampled_from(((2, 2), (2, 2), (3, 1), (1, 3), (0, 0)))
LIMITS = st.tuples(st.integers(1, 3), st.integers(1, 2))
SHARES = st.sampled_from((1 / 3, 1 / 3, 0.5))
LOSSES = st.builds(Lose, st.sampled_from([*GROUPS]), st.frozensets(st.integers(0, 2)))
ACTS = st.one_of(
    st.builds(Put, NODES, st.integers(0, len(cases()) - 1), st.integers(0, 2)),
    st.builds(Put, NODES, st.integers(0, len(cases()) - 1), st.integers(0, 2)),
    st.builds(Take, NODES),
    st.builds(Wait, st.sampled_from(MOMENTS)),
    st.builds(Want, COUNTS, st.sampled_from(("", "another command")), LIMITS, SHARES),
    LOSSES,
    st.builds(Reload),
    st.builds(Judge),
    st.builds(Plan),
    st.builds(Plan),
)


@pytest.mark.slow
@settings(max_examples=150)
@given(st.lists(ACTS, min_size=10, max_size=60), FIRST_ATTEMPTS, CLEARED_OUT)
def test_incremental_and_full_plans_match_on_arbitrary_node_states(acts, next_attempt, stale_min):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(incremental, "HEAP_SLACK", stale_min)
        states = MadeStates()
        for act in acts:
            states.take(act, next_attempt)
        states.take(Plan(), next_attempt)


@pytest.mark.slow
@settings(max_examples=60)
@given(st.lists(LOSSES | st.builds(Want, COUNTS, st.just(""), LIMITS, SHARES), min_size=8))
def test_incremental_and_full_plans_match_as_losses_are_confirmed_and_the_share_changes(acts):
    states = MadeStates()
    for act in acts:
        states.take(act, 9)
        states.take(Plan(), 9)
