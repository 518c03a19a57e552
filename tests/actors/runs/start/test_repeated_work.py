"""Counts the passes over all jobs that `up --stale` makes, and checks when it must judge again."""

import shutil
from pathlib import Path
from unittest.mock import patch

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.results.records.judge import FreshnessJudge
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.runs.start.all_done import check_ended_run_staleness
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.messages.start_mode import Mode

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def _after_an_edit(user):
    Path("a.txt").write_text("old")
    Path("cluster.toml").write_text(
        'name = "job"\n[groups.t]\nmatrix.text = { files = "*.txt" }\nrestart = "never"\n'
        'command = "cat $text > out"\noutputs = ["out"]\n'
    )
    assert main(["up"]) == 0
    Path("a.txt").write_text("edited")


def counted(owner, name):
    return patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def test_a_stale_start_judges_once_before_and_once_after_and_asks_for_no_unused_status():
    with (
        counted(FreshnessJudge, "assess") as judgements,
        counted(RunningCluster, "rerun_failed") as reruns,
        counted(RunningCluster, "status") as statuses,
    ):
        assert main(["up", "--stale"]) == 0

    assert Path("outputs/t-0/out").read_text() == "edited"
    assert (judgements.call_count, reruns.call_count) == (2, 0)
    # The only status with details is asked of the closed cluster, to learn why it has ended.
    assert [call.kwargs for call in statuses.call_args_list].count({}) == 1


def test_the_json_report_still_has_the_nodes(user):
    report = user.json("up --stale")

    assert [node["node"] for node in report["nodes"]] == ["t-0"]


def test_a_judgement_is_out_of_date_once_the_records_or_the_ended_runs_have_changed():
    def judge():
        judgement = check_ended_run_staleness(load("cluster.toml").loaded, Mode.STALE, print)
        assert judgement.is_current()
        return judgement

    before = judge()
    [records] = Path("outputs/.results").glob("*.jsonl")
    records.write_text(records.read_text() + "\n")
    assert not before.is_current()

    before = judge()
    [past] = ended_runs()
    shutil.copytree(past.path, past.path.with_name(past.path.name + "0"))
    assert not before.is_current()
