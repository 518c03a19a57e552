"""Sentences that releases have stored, and that the code compares, keep their meaning.

Only add to these lists.  Each also holds the wording that is written today.
"""

import pytest

from cluster_reconciler.actors.reports.staleness import GONE, PARTLY_GONE, REWRITTEN
from cluster_reconciler.actors.results.logs.journal import RENUMBERED
from cluster_reconciler.actors.results.records.details import TEXTS_HIDDEN
from cluster_reconciler.actors.results.records.summary import NOT_FETCHED
from cluster_reconciler.actors.results.records.untracked import NOT_SOURCE
from cluster_reconciler.messages.uncoded import has_hidden_texts, is_mid_run_summary


@pytest.mark.parametrize(
    "text",
    [
        # From 9567853 to d88da291.
        "the summary was copied while the job ran, and may lack its last numbers",
        # From a26a2285 on.
        "the summary was copied while the job ran, and may lack its last metrics",
        NOT_FETCHED,
    ],
)
def test_a_recorded_value_from_mid_run_is_known_as_such(text):
    assert is_mid_run_summary(text) and not has_hidden_texts(text)


@pytest.mark.parametrize(
    "text",
    ["the job's secrets were unknown when it was recorded, so its texts are hidden", TEXTS_HIDDEN],
)
def test_a_record_with_hidden_texts_is_known_as_such(text):
    assert has_hidden_texts(text) and not is_mid_run_summary(text)


@pytest.mark.parametrize(
    ("present", "released"),
    [
        (RENUMBERED, "[the start of the log is gone, so lines may be missing or repeated here]"),
        (NOT_SOURCE, "no source file"),
        (GONE, "its outputs are gone"),
        (PARTLY_GONE, "some of its outputs were removed"),
        (REWRITTEN, "got data that another job may have written"),
    ],
)
def test_a_text_that_is_both_written_and_compared_has_its_released_wording(present, released):
    assert present == released, "recognize both wordings in messages/uncoded.py"
