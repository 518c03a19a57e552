"""Which later plans the user's consent to an earlier plan covers."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import Quote, RunPlan
from cluster_reconciler.actors.runs.manager.changes.previews import ApplyPreview
from tests.kits.decider.lives_kit import job, shape

PLAN = RunPlan("cluster.toml", "token", True, "", 3, 0, 0, 0, (), (), ())
RUNNING = replace(shape(job("j", 3)), cancelled=("j-0",)).canonical()
SHOWN = ApplyPreview(PLAN, RUNNING, b"file", frozenset({"j-1"}))


@pytest.mark.parametrize(
    ("change", "is_covered"),
    [
        ({"running": replace(RUNNING, cancelled=("j-0", "j-1"))}, True),
        ({"disturbed": frozenset()}, True),
        ({"running": replace(RUNNING, cancelled=(), stopped=())}, False),
        ({"running": replace(RUNNING, stopped=("j-0", "j-1"))}, False),
        ({"disturbed": frozenset({"j-2"})}, False),
        ({"plan": replace(PLAN, repeated=("j-1",))}, False),
        ({"source": b"edited"}, False),
    ],
)
def test_a_plan_covers_only_ended_jobs_and_smaller_effects(change, is_covered):
    assert SHOWN.approval_covers(replace(SHOWN, **change)) is is_covered


@pytest.mark.parametrize(
    ("shown", "later", "is_covered"),
    [
        (None, None, True),
        (Quote(1, 0.3, ()), None, True),
        (Quote(1, 0.3, ()), Quote(2, 0.1 + 0.2, ()), True),
        (Quote(1, None, ()), Quote(1, None, ()), True),
        (None, Quote(1, 0.3, ()), False),
        (Quote(1, 0.3, ()), Quote(1, 0.31, ()), False),
        (Quote(1, 0.3, ()), Quote(1, None, ()), False),
        (Quote(1, None, ()), Quote(2, None, ()), False),
    ],
)
def test_a_plan_covers_no_higher_price(shown, later, is_covered):
    preview = replace(SHOWN, plan=replace(PLAN, quote=shown))

    assert preview.covers_price(later) is is_covered
