"""The words for stale results."""

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.actors.control.api.stale_jobs import notes_of, stale_lines, with_verdict
from cluster_reconciler.actors.reports.staleness import reason_text, verdicts_text
from cluster_reconciler.messages.verdicts import (
    CodeChanged,
    Difference,
    Done,
    EnvFileChanged,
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
        (CodeChanged(Difference(("a", "b"), ("c",), ("d",))), "a, b, d and 1 more have changed"),
        (InputChanged("data"), "data has changed"),
        (InputChanged("rows.csv", Difference(("",))), "rows.csv has changed"),
        (
            OldCheckpoint((EnvFileChanged(),)),
            "continued from a checkpoint, since which env_file has changed",
        ),
    ],
)
def test_a_reason_names_what_has_changed(reason, text):
    assert reason_text(reason) == text


def test_a_groups_line_counts_its_verdicts_and_gives_each_reason_once():
    stale = Stale((InputChanged("data", Difference(("train.csv",))),))
    text = verdicts_text([Done()] * 9 + [stale] * 3 + [NotDone()] * 4)
    assert text == "9 done, 3 stale (data/train.csv has changed), 4 not run"


def test_status_names_unchecked_parts_and_added_files():
    job = with_verdict(JOB, Done(("inputs",), ("table.csv",)))
    assert [*stale_lines([job], with_remarks=True)] == [
        "1 done (not checked for changes: inputs): t-0",
        "1 done (added to the code since: table.csv): t-0",
    ]


def test_the_mark_of_older_code_is_shown_unless_the_job_is_judged_to_be_done():
    unjudged = replace(JOB, has_old_code=True)
    done = with_verdict(unjudged, Done())
    assert [*stale_lines([unjudged, done])] == ["1 succeeded with older code: t-0"]
    assert (notes_of(unjudged), notes_of(done)) == (["ran with older code"], [])


def test_a_job_stays_marked_as_older_code_if_its_code_cannot_be_compared():
    job = with_verdict(replace(JOB, has_old_code=True), Done(("code",)))
    assert notes_of(job) == ["ran with older code"]


def test_a_success_without_a_verdict_is_reported_as_not_checked():
    lines = stale_lines([with_verdict(JOB, None)], with_remarks=True)
    assert [*lines] == ["1 done (not checked for changes): t-0"]
