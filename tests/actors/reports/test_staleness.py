"""The words for stale results."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.reports.staleness import stale_reason_text, verdicts_text
from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.api.stale_jobs import (
    result_notes,
    stale_summary_lines,
    with_staleness_verdict,
)
from cluster_reconciler.messages.verdicts import (
    CodeChanged,
    Done,
    EnvFileChanged,
    FolderDiff,
    InputChanged,
    NotDone,
    OldCheckpoint,
    Stale,
)

JOB = NodeView("t-0", "t", "local", "succeeded", is_job=True, result="succeeded")


@pytest.mark.parametrize(
    ("reason", "text"),
    [
        (CodeChanged(), "the code has changed"),
        (CodeChanged(FolderDiff(("a", "b"), ("c",), ("d",))), "a, b, d have changed"),
        (InputChanged("data"), "data has changed"),
        (InputChanged("rows.csv", FolderDiff(("",))), "rows.csv has changed"),
        (
            OldCheckpoint((EnvFileChanged(),)),
            "continued from a checkpoint, since which env_file has changed",
        ),
    ],
)
def test_the_explanation_of_a_stale_result_says_what_has_changed(reason, text):
    assert stale_reason_text(reason) == text


def test_a_groups_summary_counts_its_jobs_by_state_without_repeating_why_they_are_stale():
    stale = Stale((InputChanged("data", FolderDiff(("train.csv",))),))
    text = verdicts_text(
        [(Done(), "succeeded")] * 9 + [(stale, "succeeded")] * 3 + [(NotDone(), None)] * 4
    )
    assert text == "9 done, 3 stale (data/train.csv has changed), 4 not run"


def test_status_mentions_skipped_staleness_checks_and_files_added_since_a_job_ran():
    job = with_staleness_verdict(JOB, Done(("inputs",), ("table.csv",)))
    assert [*stale_summary_lines([job], with_remarks=True)] == [
        "1 done (not checked for changes: inputs): t-0",
        "1 done (added to the code since: table.csv): t-0",
    ]


def test_the_older_code_warning_is_hidden_for_a_job_verified_as_up_to_date():
    unjudged = replace(JOB, has_old_code=True)
    done = with_staleness_verdict(unjudged, Done())
    assert [*stale_summary_lines([unjudged, done])] == ["1 succeeded with older code: t-0"]
    assert (result_notes(unjudged), result_notes(done)) == (["ran with older code"], [])


def test_the_older_code_warning_stays_if_a_jobs_code_cannot_be_checked_for_changes():
    job = with_staleness_verdict(replace(JOB, has_old_code=True), Done(("code",)))
    assert result_notes(job) == ["ran with older code"]


def test_status_says_when_a_succeeded_job_was_not_checked_for_staleness():
    lines = stale_summary_lines([with_staleness_verdict(JOB, None)], with_remarks=True)
    assert [*lines] == ["1 done (not checked for changes): t-0"]


def test_the_reason_for_a_stale_result_replaces_the_note_about_older_code():
    job = replace(JOB, has_old_code=True, stale=("train.sh has changed",))
    assert result_notes(job) == ["stale: train.sh has changed"]


def test_one_line_counts_each_stale_job_once_and_names_the_cause_behind_later_steps():
    first = replace(JOB, node="prep-0", group="prep", stale=("data has changed",))
    later = [replace(JOB, node=f"t-{n}", stale=("after prep, which is stale",)) for n in (0, 1)]
    edited = [replace(job, stale=("t.py has changed", *job.stale)) for job in later]

    assert [*stale_summary_lines([first, *later]), *stale_summary_lines([first, *edited])] == [
        "3 stale (data has changed): prep-0, t-0, t-1; see `plan --stale`",
        "3 stale (t.py has changed, among other causes): prep-0, t-0, t-1; see `plan --stale`",
    ]
