"""How long to wait before a retry, and which retry policies are refused."""

import math
from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster_reconciler.decider import ATTEMPT_ID_MAX, END_OF_TIME, RetryPolicy, backoff, later
from cluster_reconciler.decider.retry import deadline_after, jitter_for_wait
from cluster_reconciler.messages import EffectError
from tests.kits.decider.decider_words import G0, T0, answered, at, bootstrapping, creating, lost

SECOND = timedelta(seconds=1)
FULL = RetryPolicy(jitter=1.0, seed=5)
PLAIN = RetryPolicy(jitter=0.0)


def wait(policy, failures, *, node="g-0", run=7, attempt=1):
    return backoff(policy, run, node, attempt, failures)


def test_the_retry_policy_has_the_expected_default_values():
    assert RetryPolicy() == RetryPolicy(
        initial_delay=SECOND,
        max_delay=60 * SECOND,
        jitter=0.5,
        operation_timeout=120 * SECOND,
        endpoint_probe_interval=2 * SECOND,
        endpoint_timeout=600 * SECOND,
        join_timeout=600 * SECOND,
        cancel_timeout=60 * SECOND,
        stable_after=60 * SECOND,
        least_delay=timedelta(milliseconds=10),
        seed=0,
    )
    assert ATTEMPT_ID_MAX == 0xFFFF_FFFF_FFFF_FFFF


# -- the backoff ----------------------------------------------------------------------------------


def test_backoff_without_jitter_doubles_up_to_max_delay():
    waits = [wait(PLAIN, failures) / SECOND for failures in (-5, 0, *range(1, 10), 10**18)]

    assert waits == [1, 1, 1, 2, 4, 8, 16, 32, 60, 60, 60, 60]


@pytest.mark.parametrize("initial", [timedelta(microseconds=1), timedelta.max])
def test_backoff_does_not_overflow_when_max_delay_is_the_largest_possible_duration(initial):
    policy = RetryPolicy(initial_delay=initial, max_delay=timedelta.max, jitter=0.0)

    assert wait(policy, 1000) == wait(policy, 10**9) == timedelta.max


@pytest.mark.slow
@given(st.floats(0, 1), st.integers(1, 200), st.integers(0, 2**64), st.text(max_size=8))
def test_jitter_shortens_a_delay_by_at_most_the_jitter_fraction(jitter, failures, seed, node):
    whole = wait(PLAIN, failures)

    found = wait(RetryPolicy(jitter=jitter, seed=seed), failures, node=node)

    shortest = whole * (1 - jitter) - timedelta(microseconds=1)  # a delay is whole microseconds
    assert max(shortest, timedelta(milliseconds=10)) <= found <= whole


def test_retry_jitter_is_repeatable_for_the_same_inputs_and_changes_when_any_input_changes():
    others = [
        wait(FULL, 7, node="g-1"),
        wait(FULL, 7, node="\ud800"),  # no encoding takes this name
        wait(FULL, 7, run=8),
        wait(FULL, 7, attempt=2),
        wait(FULL, 8),
        wait(RetryPolicy(jitter=1.0, seed=2), 7),
    ]

    assert wait(FULL, 7) == wait(FULL, 7)
    assert len({wait(FULL, 7), *others}) == 7
    # the trace of an older version must replay with the same deadlines
    assert wait(RetryPolicy(seed=5), 3) == timedelta(microseconds=2555413)


def test_nodes_that_fail_together_do_not_retry_together():
    waits = [wait(RetryPolicy(), 5, node=f"g-{i}") for i in range(300)]

    # they fill the second half of the 16 s evenly: no second has twice its share
    seconds = [int(one / SECOND) for one in waits]
    assert set(seconds) == set(range(8, 16))
    assert max(map(seconds.count, range(8, 16))) < 2 * 300 / 8


def test_a_failure_schedules_its_retry_after_the_computed_backoff():
    due = T0 + backoff(FULL, 7, G0, 1, 1)

    assert answered(creating(), EffectError("full"), T0, FULL).retry.next_effect_at == due
    assert lost(bootstrapping(), T0, FULL).retry.restart_at == due


# -- the provider's retry_after -------------------------------------------------------------------


def spreads(span, policy=FULL):
    """What is added for a hundred nodes with the same `retry_after`."""
    return [jitter_for_wait(policy, 7, f"g-{number}", 1, 1, span) for number in range(100)]


@pytest.mark.parametrize(("asked", "most"), [(20, 20), (3600, 60)])
def test_a_bounded_random_delay_is_added_to_the_retry_delay_that_a_provider_asks_for(asked, most):
    error = EffectError("full", retry_after=asked * SECOND)

    due = answered(creating(), error, T0, FULL).retry.next_effect_at

    assert due == at(asked) + jitter_for_wait(FULL, 7, G0, 1, 1, most * SECOND)
    assert at(asked) < due < at(asked + most)


def test_the_random_extra_retry_delay_differs_per_node_and_is_proportional_to_the_jitter_setting():
    found = spreads(60 * SECOND)

    assert len(set(found)) == 100
    assert min(found) >= timedelta(0)
    assert 50 * SECOND < max(found) < 60 * SECOND
    halved = spreads(60 * SECOND, RetryPolicy(jitter=0.5, seed=5))
    assert [2 * one for one in halved] == pytest.approx(found, abs=timedelta(microseconds=2))


# -- bounds ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("failures", [1, 2, 50])
@pytest.mark.parametrize("field", ["initial_delay", "max_delay"])
def test_a_retry_waits_at_least_ten_milliseconds_even_if_the_policys_delay_is_zero(field, failures):
    policy = RetryPolicy(jitter=1.0, **{field: timedelta(0)})

    assert wait(policy, failures) == timedelta(milliseconds=10)
    assert deadline_after(T0, timedelta(0), policy) == at(0.01)
    assert deadline_after(T0, 3 * SECOND, policy) == at(3)


def test_deadline_arithmetic_saturates_at_the_maximum_datetime():
    assert later(T0, SECOND) == at(1)
    assert later(T0, timedelta.max) == later(END_OF_TIME, SECOND) == END_OF_TIME
    assert END_OF_TIME.isoformat() == "9999-12-31T23:59:59.999999+00:00"


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        *(
            ({"jitter": value}, f"jitter must be between 0 and 1, found {value!r}")
            for value in (-0.1, 1.1, math.nan, math.inf, -math.inf, True, "0.5")
        ),
        *(
            ({field: -SECOND}, f"{field} must not be negative, found -1 day")
            for field in (
                "initial_delay",
                "max_delay",
                "operation_timeout",
                "endpoint_probe_interval",
                "endpoint_timeout",
                "join_timeout",
                "cancel_timeout",
                "stable_after",
            )
        ),
        ({"least_delay": timedelta(0)}, "least_delay must be greater than 0"),
        ({"least_delay": -SECOND}, "least_delay must be greater than 0"),
        ({"seed": "x"}, "seed must be a whole number, found 'x'"),
        ({"seed": True}, "seed must be a whole number, found True"),
        ({"max_delay": 60}, "max_delay must be a timedelta, found 60"),
        ({"least_delay": 0.01}, "least_delay must be a timedelta, found 0.01"),
    ],
)
def test_an_invalid_retry_policy_value_is_refused_with_its_field_name(wrong, said):
    with pytest.raises(ValueError, match=said):
        RetryPolicy(**wrong)


def test_the_retry_policy_treats_an_integer_jitter_like_the_equal_float():
    assert [RetryPolicy(jitter=n) for n in (0, 1)] == [RetryPolicy(jitter=n) for n in (0.0, 1.0)]
