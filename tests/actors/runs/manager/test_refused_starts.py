"""A start that gets no machine says so, and leaves the earlier results as they were."""

from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from cluster_reconciler.actors.runs.control.api.reports import (
    EntryView,
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.client.waiting import wait_after_change
from cluster_reconciler.actors.runs.control.errors import NotReady
from tests.kits.control.customer import shop

__all__ = ["shop"]


@pytest.mark.process
def test_a_refused_start_hides_no_success_and_resume_repeats_none(
    user, shop, tmp_path, monkeypatch
):
    # given
    shop.write('restart = "never"\noutputs = ["model"]\ncommand = "touch model"', count=1)
    user("up")

    # when
    shop.knobs(quota=0)
    user("up", 2)

    # then
    assert "succeeded" in user("results")
    assert "the quota is used up" in user("status")
    with monkeypatch.context() as colleague:
        colleague.setenv("XDG_STATE_HOME", str(tmp_path / "other-state"))
        assert "1 of 1 job succeeded" in user("status")
    user("up --resume")
    assert shop.orders == 1


def test_a_start_does_not_wait_between_passes_for_a_job_that_never_starts():
    node = NodeView(
        "t-0", "t", "p", "starting", is_job=True, wait_kind="never_starts", waits_for="job 7"
    )
    info = RunInfo("r", "r", "", "running", None, scheduled=True)
    status = RunStatus(info, datetime.now(UTC), nodes=(node,))
    run = Mock(status=lambda: status, report_events=lambda _news: [])

    with pytest.raises(NotReady, match="t-0 waits for job 7"):
        wait_after_change(run, Mock(), None)


@pytest.mark.parametrize(
    ("last", "text"),
    [
        (EntryView("b", "resting", last_error="503"), "failed 5 times the same way"),
        (EntryView("b", "closed"), "timed out"),
        (EntryView("b", "full", waits_for="a free GPU", last_error="503"), "timed out"),
    ],
)
def test_a_start_stops_waiting_for_a_list_only_if_all_its_providers_fail(last, text):
    entries = EntryView("a", "full", last_error="503"), last
    status = RunStatus(
        RunInfo("r", "r", "", "running", None),
        datetime.now(UTC),
        groups=(GroupView("t", "a", 1, 1, 0, providers=entries),),
        nodes=(NodeView("t-0", "t", "a", "starting", is_job=True),),
    )
    retries = [Mock(node="t-0", kind="retry", cause="503")] * 5
    run = Mock(status=lambda: status, report_events=lambda _news: retries)

    with pytest.raises(NotReady, match=text):
        wait_after_change(run, Mock(), None, default=timedelta(0))
