"""The result of a job or a gang, whenever its run ends."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.testing.words import group, shape
from cluster_reconciler.decider import Ending, JobResult, Life, expand_shape
from cluster_reconciler.decider.lives.results import Result, results_of
from cluster_reconciler.decider.transitions import fresh_node
from cluster_reconciler.messages import EndCause, NotFetched
from tests.kits.decider.lives_kit import gang, job, service

DRAIN = datetime(2026, 1, 1, tzinfo=UTC)
MORE_GPUS = replace(job().shape, min_gpu_ram_mb=80_000)
SECOND, HOUR = timedelta(seconds=1), timedelta(hours=1)
SUCCEEDED, FAILED = JobResult.SUCCEEDED, JobResult.FAILED
LOST = NotFetched("its machine is gone")
SUCCESS = Result(SUCCEEDED)
JOB, GANG = job(retries=1), gang(count=2, retries=1)


def exited(code, at=DRAIN - SECOND, **more):
    end = Ending(EndCause.EXIT, at, f"code {code}", code, result=FAILED if code else SUCCEEDED)
    return Life(**{"number": 1, "size": 2, "end": end, "tries": 2 if code else 0, **more})


RUNS = Life(1, may_run=True, size=2)
STOPPED = Life(1, size=2, end=Ending(EndCause.STOPPED, DRAIN))
DONE, GIVEN_UP = exited(0, result=SUCCEEDED), exited(3, result=FAILED, verdict="why")


def results(spec, lives, wanted=None):
    """For each life, in order."""
    specs = expand_shape(shape(replace(spec, count=len(lives)))).nodes
    nodes = [
        replace(fresh_node(1, one, DRAIN), life=life)
        for one, life in zip(specs.values(), lives, strict=True)
    ]
    found = results_of(nodes, expand_shape(wanted or shape(spec)), DRAIN)
    return [found.get(name) for name in specs]


@pytest.mark.parametrize(
    ("life", "result"),
    [
        pytest.param(Life(), None, id="has not begun"),
        pytest.param(RUNS, None, id="runs"),
        pytest.param(STOPPED, None, id="was stopped"),
        pytest.param(replace(STOPPED, tries=2), None, id="was stopped after retries were lowered"),
        pytest.param(DONE, SUCCESS, id="is concluded"),
        pytest.param(exited(0, may_run=True), SUCCESS, id="has exited with 0"),
        pytest.param(exited(0, DRAIN + SECOND), SUCCESS, id="exits with 0 in the drain"),
        pytest.param(exited(0, is_setup=True), None, id="only its setup has succeeded"),
        pytest.param(replace(DONE, fetch=LOST), Result(FAILED, LOST), id="its outputs are lost"),
        pytest.param(exited(0, fetch=LOST), Result(FAILED, LOST), id="they are lost in the drain"),
        pytest.param(GIVEN_UP, Result(FAILED, "why"), id="is given up"),
        pytest.param(replace(GIVEN_UP, fetch=LOST), Result(FAILED, "why"), id="both have failed"),
        pytest.param(exited(3), Result(FAILED, "code 3"), id="has no try left"),
        pytest.param(exited(3, is_setup=True), Result(FAILED, "code 3"), id="nor has its setup"),
        pytest.param(exited(3, tries=1), None, id="has a try left"),
        pytest.param(exited(3, DRAIN + SECOND), None, id="fails in the drain"),
    ],
)
def test_each_way_that_a_jobs_command_can_end_maps_to_the_expected_job_result(life, result):
    assert results(JOB, [life]) == [result]


BLAMED = Result(FAILED, "g-1 failed first: code 4")


@pytest.mark.parametrize(
    ("lives", "expected"),
    [
        pytest.param([DONE, DONE], [SUCCESS] * 2, id="is concluded"),
        pytest.param([exited(0), exited(0)], [SUCCESS] * 2, id="all have exited with 0"),
        pytest.param([exited(0), RUNS], [None] * 2, id="one runs"),
        pytest.param([exited(0), STOPPED], [None] * 2, id="one was stopped"),
        pytest.param([exited(0)], [None], id="one is missing"),
        pytest.param([exited(0), exited(0, number=2)], [None] * 2, id="in different starts"),
        pytest.param([exited(0), exited(0), RUNS], [SUCCESS, SUCCESS, None], id="it was larger"),
        pytest.param(
            [exited(0), exited(0, fetch=LOST)], [SUCCESS, Result(FAILED, LOST)], id="lost outputs"
        ),
        pytest.param([exited(0), exited(4)], [BLAMED] * 2, id="one has no try left"),
        pytest.param([exited(3), exited(4, DRAIN - HOUR, tries=1)], [BLAMED] * 2, id="two fail"),
        pytest.param([exited(0), exited(4, tries=1)], [None] * 2, id="a try is left"),
        pytest.param([STOPPED, exited(4, DRAIN + SECOND)], [None] * 2, id="one loses its peer"),
    ],
)
def test_each_combination_of_node_outcomes_gives_the_expected_results_for_a_gang_scheduled_job(
    lives, expected
):
    assert results(GANG, lives) == expected


@pytest.mark.parametrize("success", [DONE, exited(0)], ids=["concluded", "exited"])
@pytest.mark.parametrize(
    ("wanted", "holds"),
    [
        pytest.param(shape(job(retries=1, command="other")), False, id="another command"),
        pytest.param(
            replace(shape(JOB), restarts={"g-0": 1}, restart_lives={"g-0": 1}), False, id="restart"
        ),
        pytest.param(shape(job("other")), False, id="removed"),
        pytest.param(shape(replace(JOB, shape=MORE_GPUS)), True, id="other resources"),
        pytest.param(replace(shape(JOB), stopped=("g-0",)), True, id="stopped"),
        pytest.param(replace(shape(), groups=()), True, id="the shape of a drain"),
    ],
)
def test_a_jobs_success_stays_valid_until_a_configuration_change_requires_running_it_again(
    success, wanted, holds
):
    assert results(JOB, [success], wanted) == [SUCCESS if holds else None]


@pytest.mark.parametrize("failure", [GIVEN_UP, exited(3)], ids=["concluded", "exited"])
def test_a_job_no_longer_counts_as_failed_after_its_resources_are_changed(failure):
    assert results(JOB, [failure], shape(replace(JOB, shape=MORE_GPUS))) == [None]


@pytest.mark.parametrize("life", [DONE, exited(0), exited(3)])
def test_the_results_of_a_finished_gang_are_discarded_when_its_member_count_is_increased(life):
    assert results(GANG, [life, life], shape(replace(GANG, count=3))) == [None] * 2


def test_a_node_that_is_not_a_job_has_no_success_or_failure_result():
    assert results(service(), [exited(3, tries=100)]) == results(group("g"), [None]) == [None]


@pytest.mark.parametrize(
    ("life", "duration", "exit_code"),
    [
        (RUNS, None, None),
        (exited(0, DRAIN, began_at=DRAIN - HOUR), HOUR, 0),
        (exited(0, began_at=DRAIN, is_setup=True, set_up="make"), None, None),
        (exited(3, began_at=DRAIN, is_setup=True), None, 3),
    ],
)
def test_the_setup_step_reports_no_duration_and_reports_an_exit_code_only_if_it_failed(
    life, duration, exit_code
):
    assert (life.duration, life.exit_code) == (duration, exit_code)


@pytest.mark.parametrize(
    ("life", "outputs"),
    [
        (RUNS, "/earlier"),
        (replace(STOPPED, fetched_to="/new"), "/new"),
        (replace(GIVEN_UP, has_run=True, fetch=LOST), "/earlier"),
        (replace(GIVEN_UP, has_run=True), ""),
        (DONE, ""),
    ],
)
def test_a_resumed_job_reports_its_previous_output_folder_until_new_outputs_are_fetched(
    life, outputs
):
    assert replace(life, resumes="/earlier").outputs == outputs
