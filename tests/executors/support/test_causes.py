"""When a lasting warning gets a new text."""

from cluster_reconciler.executors.support.causes import HOLD_MAX_S, CauseTracker


def shown(causes, gap=1.0):
    tracker = CauseTracker()
    return [cause for n, cause in enumerate(causes) if tracker.is_news(cause, n * gap)]


def test_a_new_cause_is_shown_at_once_and_varying_details_are_not():
    causes = [
        "read 10.0.0.1:4711: reset",
        "read 10.0.0.1:4712: reset",
        "log in ⟦ A ⟧",
        "log in ⟦ B ⟧",
    ]

    assert shown(causes) == [causes[0], causes[2]]


def test_causes_that_alternate_for_an_hour_give_few_texts_and_the_one_that_stays_is_shown():
    texts = shown(["refused", "timed out"] * 1800 + ["refused"] * int(HOLD_MAX_S))

    assert len(texts) < 15 and texts[-1] == "refused"


def test_the_same_cause_is_news_again_after_the_trouble_has_ended():
    assert shown(["", "away", "", "", "away"]) == ["away", "", "away"]
