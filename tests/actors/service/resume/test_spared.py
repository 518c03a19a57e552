"""Which successes of the runs before the last one `up --failed` keeps."""

from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.versions import command_digest
from cluster_reconciler.actors.service.resume.spared import with_spared
from cluster_reconciler.actors.shapes.shape_file import load
from cluster_reconciler.executors import code


@pytest.fixture
def shape(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("code").mkdir()
    job = "command = 'go'\nrestart = 'never'\ncopy = 'code'\n"
    Path("c.toml").write_text(
        f"[groups.t]\n{job}matrix.x = ['a', 'b', 'c']\n[groups.best]\n{job}after = ['t']"
    )
    return load("c.toml").loaded.shape


def job(name, x="", **fields):
    values, group = {"x": x} if x else {}, name.partition("-")[0]
    return NodeView(name, group, "process", "stopped", 1, is_job=True, values=values, **fields)


def success(shape, name, x="", **fields):
    group = shape.groups[0]
    digest = command_digest(group.boot, group.shape.image)
    done = job(name, x, result="succeeded", code=code.fingerprint("code"), command_digest=digest)
    return replace(done, state="succeeded", **fields)


def begun(**fields):
    return [job("t-0", "a", **fields), job("t-1", "b"), job("t-2", "c"), job("best-0")]


def spared(shape, *runs, continues=False):
    """The runs are lists of jobs, the oldest first."""
    folders = []
    for number, jobs in enumerate(runs):
        status = RunStatus(RunInfo("r", "r", "", "ended", None), datetime.now(UTC), nodes=(*jobs,))
        folders.insert(0, RunFolder(Path(f"run-{number}")))
        folders[0].path.mkdir()
        folders[0].write("results.json", msgspec.json.encode(status))
    if continues:
        folders[0].mark_continuation()
    return sorted(with_spared(folders, status, shape)[1])


def test_resuming_reuses_task_results_from_before_two_aborted_runs(
    shape,
):
    first = [success(shape, "t-0", "a"), success(shape, "t-1", "b"), success(shape, "best-0")]

    assert spared(shape, first, begun(), begun()) == ["t-0", "t-1"]


@pytest.mark.parametrize(
    "other", [{"code": "old"}, {"command_digest": "old"}, {"outputs": "/gone/t-0"}]
)
def test_a_previously_succeeded_task_reruns_if_its_code_changed_or_its_outputs_are_missing(
    shape, other
):
    first = [success(shape, "t-0", "a", **other), success(shape, "t-1", "b")]

    assert spared(shape, first, begun()) == ["t-1"]


@pytest.mark.parametrize("left", [{"result": "failed"}, {"outputs": "o"}, {"checkpoint": "c"}])
def test_resuming_ignores_a_tasks_old_success_if_a_later_attempt_failed_or_wrote_outputs(
    shape, left
):
    first = [success(shape, "t-0", "a"), success(shape, "t-1", "b")]

    assert spared(shape, first, begun(**left), begun()) == ["t-1"]


def test_resuming_does_not_reuse_results_from_an_earlier_run_that_fully_succeeded(
    shape,
):
    first = [success(shape, one.node, one.values.get("x")) for one in begun()]

    assert spared(shape, first, begun()) == []


def test_resuming_does_not_restore_a_task_result_that_an_earlier_resume_discarded(
    shape,
):
    assert spared(shape, [success(shape, "t-0", "a")], begun(), continues=True) == []


def shape_with(text):
    Path("c.toml").write_text(text.replace("JOB", "command = 'go'\nrestart = 'never'"))
    return load("c.toml").loaded.shape


def test_a_previously_succeeded_job_reruns_when_a_job_it_depends_on_has_a_new_result(shape):
    groups = "[groups.t]\nJOB\ncopy = 'code'\n[groups.u]\nJOB\ncopy = 'code'\n"
    shape = shape_with(f"{groups}[groups.best]\nJOB\ncopy = 'code'\nafter = ['t']")
    first = [success(shape, "t-0"), job("u-0", result="failed"), success(shape, "best-0")]

    assert spared(shape, first, [success(shape, "t-0"), job("u-0"), job("best-0")]) == []


def test_resuming_reruns_a_whole_gang_scheduled_job_whose_latest_run_partly_succeeded(
    shape,
):
    gang = "[groups.t]\nJOB\ncopy = 'code'\ncount = 2\ntogether = true\n"
    shape = shape_with(f"{gang}[groups.u]\nJOB\ncopy = 'code'")
    first = [success(shape, "t-0"), success(shape, "t-1"), job("u-0", result="failed")]

    assert spared(shape, first, [success(shape, "t-0"), job("t-1"), job("u-0")]) == []


def test_resuming_ignores_successes_from_older_runs_for_a_job_that_sets_its_workdir(
    shape,
):
    shape = shape_with("[groups.t]\nJOB\nworkdir = 'code'\ncount = 2")
    first = [success(shape, "t-0", code=None), job("t-1", result="failed")]

    assert spared(shape, first, [job("t-0"), job("t-1")]) == []
