"""A fetch looks for written outputs only where their lack suggests a mistake."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.runtime.expected_outputs import expected_outputs_of
from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.messages import Lifecycle

FIRST = origins.Origin(
    ids=("a",),
    run="r",
    run_id=1,
    node="t-0",
    attempt=1,
    fetched_at=datetime(2026, 1, 1, tzinfo=UTC),
    env={"LR": "1"},
    written=("out",),
)


@pytest.mark.parametrize(
    ("node", "together", "is_follower"),
    [("t-0", True, False), ("t-10", True, True), ("t-10", False, False)],
)
def test_each_member_of_a_gang_is_checked_but_only_the_first_is_expected_to_write(
    node, together, is_follower
):
    job = Lifecycle(restart="never", outputs=("out",), together=together)

    expected = expected_outputs_of(node, job, Life(), lambda: FIRST)

    assert (expected.required, expected.is_follower) == (("out",), is_follower)


@pytest.mark.parametrize(
    ("change", "carried"),
    [
        ({"attempt": 2}, ("out",)),
        ({"provider": "other", "env": {}}, ("out",)),
        ({"env": {"LR": "plain-env:LR"}}, ("out",)),
        ({"env": {"LR": "2"}}, ()),
        ({"command": "other"}, ()),
        ({"code": "other"}, ()),
    ],
)
def test_the_files_of_an_earlier_machine_count_until_an_edit(tmp_path, change, carried):
    (tmp_path / "out").touch()
    origins.write(str(tmp_path), FIRST)
    job = Lifecycle(restart="never", outputs=("out",))

    demand = expected_outputs_of(
        "t-0", job, Life(resumes=str(tmp_path)), lambda: replace(FIRST, **change)
    )

    assert (demand.carried, demand.carried_files) == (carried, {"out"})
