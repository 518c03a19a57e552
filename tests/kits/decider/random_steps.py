"""The steps of random scenarios."""

from hypothesis import strategies as st

from tests.kits.decider.decider_world import Step

STEPS = st.tuples(
    st.sampled_from(
        [*Step, Step.CYCLE, Step.CYCLE, Step.CYCLE, Step.ANSWER, Step.ANSWER, Step.JOIN]
    ),
    st.integers(0, 11),
)
