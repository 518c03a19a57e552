"""The test kit `SteppingCluster`: it fails if something is wrong, and refuses wrong arguments."""

from datetime import datetime, timedelta

import pytest

from cluster_reconciler.actors import DriverDied
from cluster_reconciler.actors.testing.cluster import InvariantBroken
from cluster_reconciler.actors.testing.words import T0, group, shape
from tests.kits.driver.driver_kit import Stepped, Submitting

CHECKS = "cluster_reconciler.decider.invariants"


STATE_CHECKS = ["observation_is_current", "driver_is_only_writer"]


@pytest.mark.parametrize(
    "check", ["change", "converged", "dispatch", "node", "plan", "state", *STATE_CHECKS]
)
def test_the_simulated_cluster_raises_on_a_broken_invariant_only_if_invariant_checks_are_enabled(
    check, monkeypatch
):
    def finds(*_values, **_named):
        raise AssertionError("g-0: two leases")

    module = f"{CHECKS}.state" if check in STATE_CHECKS else CHECKS
    monkeypatch.setattr(f"{module}.check_{check}", finds)
    with pytest.raises(InvariantBroken, match="g-0: two leases"):
        Stepped().ready()
    Stepped(check_invariants=False).ready()


@pytest.mark.parametrize("end", [SystemExit(3), GeneratorExit(), BaseException("a thread's end")])
def test_the_cluster_simulator_keeps_raising_after_the_reconcile_loop_has_died(end):
    def kill(_effect):
        raise end

    c = Stepped(executor=Submitting(kill))
    for _ in range(2):
        with pytest.raises(DriverDied, match="actor driver died"):
            c.drive()


@pytest.mark.parametrize(
    ("wait", "said"),
    [
        *[
            (wait, "the clock cannot go back: asked to advance by")
            for wait in (-1, timedelta.min, timedelta(microseconds=-1))
        ],
        (float("nan"), "found nan"),
    ],
)
def test_the_simulated_cluster_refuses_to_advance_its_clock_by_a_negative_duration_or_nan(
    wait, said
):
    c = Stepped()
    with pytest.raises(ValueError, match=said):
        c.advance(wait)
    assert c.now == T0


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"safety_tick": timedelta(-1)}, r"above 0, found datetime.timedelta\(days=-1\)"),
        ({"first_attempt": 0}, "first_attempt must be at least 1, found 0"),
        (
            {"start": datetime(2026, 1, 1)},
            "start must be a timezone-aware datetime, found the naive 2026",
        ),
    ],
)
def test_the_simulated_cluster_refuses_invalid_constructor_arguments(wrong, said):
    with pytest.raises(ValueError, match=said):
        Stepped(**wrong)


def test_after_a_message_about_one_node_the_simulated_cluster_checks_only_that_nodes_invariants(
    monkeypatch,
):
    c = Stepped(shape(group(count=50)))
    creates, checked = c.drive(), []
    monkeypatch.setattr(
        f"{CHECKS}.check_node", lambda node_id, _node, _next: checked.append(node_id)
    )
    c.fail(creates[0], "sold out")
    c.step()
    assert (checked, c._driver.touched) == (["g-0"], {"g-0"})
