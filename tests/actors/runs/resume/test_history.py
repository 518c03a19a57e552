"""Which record stands for a task after several starts, and which number its row gets."""

from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.results.records.format import GroupRecord, StartRecord
from cluster_reconciler.actors.results.records.reader import RecordedStart
from cluster_reconciler.actors.results.records.spend import recorded_spend
from cluster_reconciler.actors.runs.resume.history import (
    reusable_jobs,
    tasks_of,
    with_stable_row_numbers,
)
from cluster_reconciler.actors.runs.resume.progress import trusted_records
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.messages.freshness import FreshnessAssessment
from cluster_reconciler.messages.records import JobRecord
from cluster_reconciler.messages.verdicts import CodeChanged, Done, OutputsGone, Stale

DONE, FAILED, STOPPED = ({"outcome": word} for word in ("succeeded", "failed", "stopped"))


def start(values, *, resumed=False, has_matrix=True, **ends):
    """Return a start with a task for each letter, and a record for each keyword."""
    tasks = {f"t-{n}": {"x": x} if has_matrix else {} for n, x in enumerate(values)}
    group = GroupRecord(name="t", tasks=tasks, rows=tuple(filter(None, tasks.values())))
    record = StartRecord(
        id="s", run="r", began_at=datetime.now(UTC), is_continuation=resumed, groups=(group,)
    )
    jobs = {
        x: JobRecord(id=x, group="t", node=node, values=tasks[node], **ends[x])
        for x, node in zip(values, tasks, strict=True)
        if x in ends
    }
    return RecordedStart(record, "/project", jobs)


def successes(records):
    return "".join(sorted(job.id for job in records.values() if job.outcome == "succeeded"))


FINISHED = start("ab", a=DONE, b=DONE)


@pytest.mark.parametrize(
    ("later", "kept"),
    [
        pytest.param([start("abc", a=STOPPED), start("abc")], "ab", id="starts by mistake"),
        pytest.param([start("abc", a=FAILED), start("abc")], "b", id="a later failure"),
        pytest.param([start("abc", a=STOPPED | {"outputs": "t-0"})], "b", id="later outputs"),
        pytest.param([start("abc", a=STOPPED | {"checkpoint": "c"})], "b", id="a later checkpoint"),
        pytest.param([start("abc", a=STOPPED | {"replaces": "a"})], "b", id="a later restart"),
        pytest.param([start("ab", a=DONE)], "a", id="a repeat of a finished sweep"),
        pytest.param([start("ab"), start("ab", resumed=True)], "", id="that repeat, resumed"),
        pytest.param([start("c", c=DONE)], "abc", id="other rows"),
        pytest.param([start("ab", resumed=True, a=DONE)], "ab", id="a damaged line"),
    ],
)
def test_a_tasks_success_is_remembered_across_runs_until_a_rerun_supersedes_it(later, kept):
    assert successes(reusable_jobs([FINISHED, *later]).records) == kept


def test_starting_all_jobs_anew_discards_earlier_successes_if_there_is_no_matrix():
    starts = [start("ab", has_matrix=False, a=DONE), start("ab", has_matrix=False)]

    assert reusable_jobs(starts).records == {}


@pytest.mark.parametrize(
    ("verdict", "kept"),
    [
        (Done(), "ab"),
        (Done(unknown=("code",)), "b"),
        (Stale((CodeChanged(),)), "b"),
        (Stale((OutputsGone(),)), "b"),
    ],
)
def test_an_interrupted_rerun_keeps_a_tasks_earlier_success_only_if_still_up_to_date(verdict, kept):
    standing = reusable_jobs([FINISHED, start("ac")])
    assessment = FreshnessAssessment({}, dict.fromkeys(standing.records, verdict))

    assert successes(trusted_records(standing, assessment)) == kept


@pytest.mark.parametrize(
    ("later", "values", "rows"),
    [
        ([], "cb", "abc"),
        ([start("cab")], "cab", "abc"),
        ([start("c", c=DONE)], "abcd", "cbad"),
        ([start("c", c=DONE)], "cd", "cd"),
    ],
)
def test_a_matrix_task_keeps_its_index_across_runs_unless_another_task_took_that_index(
    tmp_path, later, values, rows
):
    file = tmp_path / "c.toml"
    file.write_text(f"[groups.t]\ncommand = 'go'\nrestart = 'never'\nmatrix.x = {list(values)}")
    starts, wanted = [FINISHED, *later], tasks_of(start(values))

    shape = with_stable_row_numbers(
        load(str(file)).loaded.shape, starts, reusable_jobs(starts).records, wanted
    )

    assert "".join(row["x"] for row in shape.rows["t"]) == rows


@pytest.mark.parametrize(("resumed", "total"), [(True, 12), (False, 2)])
def test_the_jobs_of_a_killed_run_count_against_the_budget(resumed, total):
    ended = start("a")
    ended.record = replace(ended.record, ended_at=datetime.now(UTC), spent=10)
    kept, own = DONE | {"start": "earlier", "cost": 5}, DONE | {"start": "s", "cost": 2}

    assert recorded_spend([ended, start("ab", resumed=resumed, a=kept, b=own)]) == total


@pytest.mark.parametrize(("noted", "total"), [(1, 2), (3, 3)])
def test_a_killed_run_counts_the_higher_of_its_noted_spend_and_its_jobs_costs(noted, total):
    killed = start("a", a=DONE | {"start": "s", "cost": 2})
    killed.record = replace(killed.record, spent=noted)

    assert recorded_spend([killed]) == total


NEVER_RAN = FAILED | {"never_ran": True}
AT_ONCE = FAILED | {"earlier_success": "kept"}


@pytest.mark.parametrize(
    ("end", "verdict", "outcome"),
    [
        (NEVER_RAN, Done(), "succeeded"),
        (NEVER_RAN, Done(unknown=("code",)), "failed"),
        (NEVER_RAN, Stale((CodeChanged(),)), "failed"),
        (NEVER_RAN | {"outputs": "t-0"}, Done(), "failed"),
        (NEVER_RAN | {"outcome": "cancelled"}, Done(), "cancelled"),
        (FAILED, Done(), "failed"),
        (NEVER_RAN | {"replaces": "a"}, Done(), "succeeded"),
        (NEVER_RAN | {"earlier_success": "withdrawn"}, Done(), "failed"),
        (STOPPED | {"replaces": "a"}, Done(), "stopped"),
        (AT_ONCE, Done(), "succeeded"),
        (AT_ONCE, Stale((OutputsGone(),)), "failed"),
        (AT_ONCE | {"checkpoint": "c"}, Done(), "failed"),
        (FAILED | {"earlier_success": "awaits_fetch"}, Done(), "failed"),
    ],
)
def test_a_false_start_gives_way_only_to_a_current_success(end, verdict, outcome):
    again = start("a", resumed=True, a=end)
    standing = reusable_jobs([FINISHED, again, again], past_false_starts=True)
    assessment = FreshnessAssessment({}, dict.fromkeys(standing.records, verdict))

    records = trusted_records(standing, assessment)

    assert {job.id: job.outcome for job in records.values()} == {"a": outcome, "b": "succeeded"}


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(start("a", resumed=True, a=FAILED), id="a real failure"),
        pytest.param(start("ac", a=AT_ONCE), id="a plain up of a grown sweep"),
        pytest.param(start("a"), id="an interrupted plain up"),
        pytest.param(
            start("a", resumed=True, a=STOPPED | {"earlier_success": "at_risk"}),
            id="an interrupted try",
        ),
    ],
)
def test_one_other_try_among_false_starts_withdraws_the_success(other):
    false_start = start("a", resumed=True, a=AT_ONCE)

    for later in [other, false_start], [false_start, other]:
        assert successes(reusable_jobs([FINISHED, *later], past_false_starts=True).records) == "b"
