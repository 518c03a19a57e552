"""Every source is read in the same way, and the dashboard shows what the records say."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.interfaces.dashboard.runs import (
    _merge_staleness_check,
    _StalenessCheck,
)
from cluster_reconciler.actors.reports.staleness import UNCHECKED
from cluster_reconciler.actors.runs.control.api.jobs import with_job_counts
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.client.reader import RunReader
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.stored import StoredSource


def status_with(result, **fields):
    nodes = (NodeView("t-0", "t", "local", result, 1, is_job=True, result=result, **fields),)
    run = with_job_counts(RunInfo("sweep", "1-a", "", "ended", None), nodes)
    return RunStatus(run, datetime.now(UTC), nodes=nodes)


def test_the_dashboard_shows_the_state_and_outputs_that_the_records_give():
    stored = status_with("failed", outputs="old/t-0")
    judged = status_with("cancelled", outputs="new/t-0")

    shown = _merge_staleness_check(stored, _StalenessCheck(stored.nodes, judged))

    assert shown.nodes == judged.nodes
    assert (shown.run.failed, shown.run.cancelled) == (0, 1)


def test_the_dashboard_does_not_show_the_verdict_on_an_earlier_result_for_a_later_one():
    earlier = status_with("succeeded", stale=())
    later = replace(earlier, nodes=(replace(earlier.nodes[0], attempt=2),))

    [job] = _merge_staleness_check(later, _StalenessCheck(earlier.nodes, earlier)).nodes

    assert (job.attempt, job.stale, job.remarks) == (2, None, (UNCHECKED,))


def test_following_the_logs_of_a_run_pauses_until_it_has_ended(tmp_path, monkeypatch):
    source = StoredSource(RunFolder(tmp_path / "runs" / "1-a"))
    lines = RunReader(source).logs_without_blocking(
        tail=None, previous=False, all=False, follow=True
    )
    assert [next(lines), next(lines)] == [None, None]

    monkeypatch.setattr(source, "has_ended", lambda: True)

    assert [*lines] == []


def test_an_unknown_name_is_refused_before_the_first_line_is_asked_for(tmp_path):
    reader = RunReader(StoredSource(RunFolder(tmp_path / "runs" / "1-a")))

    with pytest.raises(RequestRefused, match="there is no node or group typo"):
        reader.logs("typo", tail=None, previous=False, all=False, follow=True, idle=print)
