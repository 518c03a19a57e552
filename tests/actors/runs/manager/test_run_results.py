"""The results that a drain completes, and those of a stored run, without a cluster."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.driver.interfaces import BeforeDrain
from cluster_reconciler.actors.reports.life_events import lost_outputs_text
from cluster_reconciler.actors.runs.control.api.reports import (
    GroupView,
    NodeView,
    RunInfo,
    RunStatus,
)
from cluster_reconciler.actors.runs.control.run_dir.killed import with_stored_results
from cluster_reconciler.actors.runs.control.run_dir.results import with_job_outcomes
from cluster_reconciler.actors.runs.manager.run_results import final_results, preliminary_results
from cluster_reconciler.actors.store.file import RunStore, Stored, StoredAttempt
from cluster_reconciler.actors.testing.words import shape
from cluster_reconciler.decider import Ending, JobResult, Life, expand_shape
from cluster_reconciler.decider.transitions import fresh_node
from cluster_reconciler.messages import EndCause, Fetched, NotFetched
from cluster_reconciler.messages.accounts import JobAccount
from tests.kits.decider.lives_kit import job

NOW = datetime.now(UTC)
SHAPE = shape(job("w", outputs=("model",), restart="never"))
CHANGED = shape(job("w", outputs=("model",), restart="never", command="other"))
SPEC = expand_shape(SHAPE).nodes["w-0"]
VIEW = NodeView(node="w-0", group="w", provider="p", state="running", is_job=True)

RUNS = Life(1, may_run=True, has_run=True)
EXITED = Life(1, has_run=True, end=Ending(EndCause.EXIT, NOW, "", 0, result=JobResult.SUCCEEDED))
FETCHED = replace(EXITED, fetch=Fetched(1), fetched_to="/results/w-0")
DONE = replace(FETCHED, result=JobResult.SUCCEEDED)
LOST = replace(EXITED, fetch=NotFetched("budget.total was reached first"))
UNHEARD = replace(RUNS, tries=1, end=Ending(EndCause.LOST, NOW, "lost", result=JobResult.FAILED))


def nodes_with(life):
    return {"w-0": replace(fresh_node(1, SPEC, NOW), life=life)}


def drained(first, last, *, wanted=SHAPE, view=VIEW, left=(), recorded=None):
    group = GroupView("w", "p", 1, 1, 0, outputs_to="/results")
    run = RunInfo("job", "1", "", "stopping", None)
    before = BeforeDrain(expand_shape(wanted), nodes_with(first), NOW)
    status = preliminary_results(RunStatus(run, NOW, groups=(group,), nodes=(view,)), before)
    return final_results(status, before, nodes_with(last), left, recorded or {})


@pytest.mark.parametrize(
    ("first", "last", "state", "unfetched"),
    [
        (EXITED, FETCHED, "succeeded", ()),
        (RUNS, FETCHED, "succeeded", ()),
        (UNHEARD, FETCHED, "succeeded", ()),
        (EXITED, LOST, "failed", (f"w-0: {lost_outputs_text(LOST.fetch.reason)}",)),
        (LOST, LOST, "failed", ()),
    ],
)
def test_the_final_run_status_includes_changes_to_a_jobs_state_during_shutdown(
    first, last, state, unfetched
):
    status = drained(first, last)

    assert (status.nodes[0].state, status.unfetched, status.finished) == (state, unfetched, True)


def test_a_job_is_not_reported_finished_when_only_its_checkpoint_and_not_its_final_output_was_fetched():
    first, last = (replace(life, resumes="/results/w-0") for life in (RUNS, EXITED))

    status = drained(first, last, view=replace(VIEW, outputs="/results/w-0"), left={"w-0"})

    assert (status.nodes[0].state, status.finished) == ("finishing", False)


def test_the_final_status_shows_what_a_jobs_record_says():
    recorded = {("w", "w-0"): JobAccount(outcome="failed", cause="no space", exit_code=3, cost=0.5)}

    status = drained(RUNS, RUNS, recorded=recorded)

    (node,) = status.nodes
    assert (node.state, node.result, node.exit_code, node.cost) == ("failed", "failed", 3, 0.5)
    assert (status.failure, status.finished, status.run.failed) == ("w-0: no space", True, 1)


def test_a_failure_that_the_record_blames_on_an_earlier_shutdown_is_shown_as_stopped():
    failed = replace(RUNS, tries=1, end=UNHEARD.end, fetch=Fetched(1))

    status = drained(RUNS, failed, recorded={("w", "w-0"): JobAccount(outcome="stopped")})

    assert (status.nodes[0].state, status.failure) == ("stopped", None)


def test_the_cause_of_a_run_is_that_of_the_job_that_failed_first():
    views = tuple(replace(VIEW, node=f"w-{number}") for number in range(3))
    ends = (0, "lost outputs", -9), (1, "late", 0), (1, "early", -5)
    accounts = {
        ("w", view.node): JobAccount(
            outcome="failed", exit_code=code, cause=cause, ended_at=NOW + timedelta(seconds=seconds)
        )
        for view, (code, cause, seconds) in zip(views, ends, strict=True)
    }
    status = RunStatus(RunInfo("job", "1", "", "ended", None), NOW, nodes=views)

    assert with_job_outcomes(status, accounts).failure == "w-2: early"


@pytest.mark.parametrize(("seen", "shown"), [("failed", "failed"), ("succeeded", "stopped")])
def test_a_record_without_a_result_undoes_a_success_but_hides_no_failure(seen, shown):
    view = replace(VIEW, state=seen, result=seen)
    status = RunStatus(RunInfo("job", "1", "", "ended", None), NOW, nodes=(view,))

    (node,) = with_job_outcomes(status, {("w", "w-0"): JobAccount(outcome="stopped")}).nodes

    assert node.state == shown


def test_an_edited_job_waiting_to_rerun_does_not_show_its_old_result_after_shutdown():
    queued = replace(VIEW, state="queued", outputs=DONE.fetched_to)

    (node,) = drained(DONE, DONE, wanted=CHANGED, view=queued).nodes

    assert (node.state, node.result, node.outputs) == ("stopped", None, None)


@pytest.mark.parametrize(
    ("seen", "wanted", "where", "life", "result"),
    [
        (None, SHAPE, "resting", DONE, "succeeded"),
        ("failed", SHAPE, "resting", DONE, "succeeded"),
        (None, SHAPE, "attempts", DONE, "succeeded"),
        (None, SHAPE, "attempts", EXITED, None),
        ("succeeded", SHAPE, "attempts", DONE, "succeeded"),
        ("succeeded", SHAPE, "attempts", RUNS, None),
        ("succeeded", CHANGED, "resting", DONE, None),
    ],
)
def test_a_jobs_result_in_the_state_file_takes_precedence_over_the_last_status_snapshot(
    tmp_path, seen, wanted, where, life, result
):
    attempts = {where: (StoredAttempt("w-0", 1, 1, life=life),)}
    RunStore(store := tmp_path / "store.json").write(Stored(wanted, specs={1: SPEC}, **attempts))

    (node,) = with_stored_results((replace(VIEW, state=seen or "unknown", result=seen),), store)

    assert (node.state, node.result) == (result or "unknown", result)
