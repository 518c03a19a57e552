"""A start that gets no machine says so, and leaves the earlier results as they were."""

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from cluster_reconciler.actors.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.control.client.waiting import wait_after
from cluster_reconciler.actors.control.errors import NotReady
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
        wait_after(run, Mock(), None)
