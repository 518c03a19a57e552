"""A job with the user's own comment is identified only by our record of its submission."""

import time

import pytest

from cluster_reconciler import ProviderError
from cluster_reconciler.executors.providers.common.ownership import RUN
from cluster_reconciler.executors.providers.slurm.jobs import Job
from cluster_reconciler.executors.providers.slurm.records import UNLISTED_S, Submissions


def test_a_submission_is_refused_if_its_only_record_cannot_be_saved(tmp_path):
    (tmp_path / "file").touch()
    records = Submissions(tmp_path / "file/records")

    with pytest.raises(ProviderError, match="cannot write to"):
        records.begin("t-0", {RUN: "1"}, frozenset(), must_save=True)

    assert not records.has_unanswered_sbatch(1)
    assert Submissions(tmp_path).begin("t-0", {RUN: "1"}, frozenset(), must_save=True)


def test_a_record_outlasts_the_listings_of_other_clusters_and_processes(tmp_path, monkeypatch):
    now, records = int(time.time()), Submissions(tmp_path)
    monkeypatch.setattr(time, "time", lambda: now)
    records.record_job_id(records.begin("t-0", {RUN: "1"}, frozenset(), must_save=True), "7")
    ended = Job.from_squeue_line(
        f"7|COMPLETED|n1|1:00|1:00|1|2|N/A|0|0|p|{now}|u|q|a|node=1|None|t-0|mine|"
    )

    now += 2 * UNLISTED_S
    for listing in [], [ended], []:
        Submissions(tmp_path).recognise_our_jobs(listing)

    assert Submissions(tmp_path).recognise_our_jobs([ended])["7"].tags == {RUN: "1"}
    now += UNLISTED_S
    Submissions(tmp_path).recognise_our_jobs([])
    assert [*tmp_path.glob("*.json")] == []
