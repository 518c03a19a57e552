"""Which events are written to the log, and how repeated ones are folded."""

import loguru
import pytest

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runtime.event_log import RepeatedEventFilter
from cluster_reconciler.actors.runtime.host import RuntimeHost
from cluster_reconciler.actors.runtime.subscriptions import Subscriptions
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.testing.words import T0, at
from cluster_reconciler.messages.uncoded import cause_in_event
from tests.kits.log_kit import logged

STABLE_S = 60
FAILED, STAGE, READY = EventKind.FAILED, EventKind.STAGE, EventKind.READY


@pytest.fixture
def line():
    """Gives an event to the folding, and returns its line or None."""
    folding = RepeatedEventFilter(at(STABLE_S) - T0)

    def line(kind, text, seconds=0, node="g-0"):
        return folding.text_to_log(ClusterEvent(at(seconds), kind, node, 1, text))

    return line


@pytest.fixture
def host():
    stable = at(STABLE_S) - T0
    return RuntimeHost(ManualClock(T0), None, Subscriptions(), lambda _identity: None, stable)


@pytest.fixture
def log():
    with logged() as lines:
        yield lines


def words(count):
    """Different texts without digits, in which the folding sees no difference."""
    return ["x" * (number + 1) for number in range(count)]


def test_each_startup_stage_of_a_node_is_logged_only_once_and_at_most_64_are_logged(line):
    steps = words(66)
    assert [line(STAGE, step) for step in steps] == [*steps[:64], None, None]
    assert (line(STAGE, steps[0]), line(STAGE, steps[65], node="g-1")) == (None, steps[65])


def test_log_deduplication_tracks_at_most_eight_distinct_failure_causes_per_node(
    line,
):
    kinds = words(12)
    assert [line(FAILED, kind) for kind in kinds] == [
        *kinds[:9], f"{kinds[9]} (seen 2 times)", None, f"{kinds[11]} (seen 4 times)",
    ]  # fmt: skip
    # the first eight, and other nodes, are still counted apart
    assert line(FAILED, kinds[0]) == f"{kinds[0]} (seen 2 times)"
    assert [line(FAILED, kind, node="g-1") for kind in kinds[:9]] == kinds[:9]


@pytest.mark.parametrize(
    ("ready_s", "lines"),
    [(STABLE_S - 1, ["ended (seen 2 times)", None]), (STABLE_S, ["ended", "leased"])],
)
def test_log_deduplication_resets_after_a_node_has_run_stably(line, ready_s, lines):
    for kind, text, seconds in ((FAILED, "ended", 0), (STAGE, "leased", 0), (READY, "ready", 10)):
        line(kind, text, seconds)
    again = [line(FAILED, "ended", 10 + ready_s), line(STAGE, "leased", 11 + ready_s)]
    assert again == lines


def test_a_node_that_fails_again_after_being_ready_only_briefly_is_logged_as_a_repeated_failure(
    line,
):
    line(READY, "ready", 0)
    line(FAILED, "ended", 1)
    assert line(FAILED, "ended", 1 + STABLE_S) == "ended (seen 2 times)"


def test_log_deduplication_resets_when_a_node_is_removed(line):
    line(FAILED, "ended")
    events = [(EventKind.REAPED, "gone")] * 2 + [(FAILED, "ended")]
    assert [line(*event) for event in events] == ["gone", "gone", "ended"]


@pytest.mark.parametrize("kind", [EventKind.OUTPUT, EventKind.REFUSED])
def test_events_below_info_level_are_not_deduplicated(line, kind):
    assert [line(kind, "same") for _ in range(3)] == ["same"] * 3


@pytest.mark.parametrize("kind", [EventKind.CONVERGED, EventKind.DIVERGED])
def test_repeated_convergence_log_lines_are_suppressed_until_the_cluster_definition_changes(
    line, kind
):
    texts = ["generation 10001"] * 3 + ["generation 10002"]
    assert [line(kind, text, node=None) for text in texts] == [
        "generation 10001", "generation 10001 (seen 2 times)", None, "generation 10002",
    ]  # fmt: skip


@pytest.mark.parametrize(("length", "end"), [(200, ""), (201, "...")])
def test_a_repeated_log_line_is_truncated_to_200_characters(line, length, end):
    line(FAILED, "y" * length)
    assert line(FAILED, "y" * length) == f"{'y' * 200}{end} (seen 2 times)"


@pytest.mark.parametrize("level", ["INFO", "WARNING"])
def test_the_repeat_count_in_logged_node_failures_does_not_depend_on_the_log_level(host, level):
    # given a node that fails, fails again, is stable for a while and fails, ends and fails
    loguru.logger.remove()
    with logged(level) as log:
        for second, kind in (
            (0, READY), (1, FAILED), (2, STAGE), (3, READY), (4, FAILED), (11, READY),
            (20, STAGE), (12 + STABLE_S, STAGE), (90, FAILED), (91, EventKind.REAPED), (92, FAILED),
        ):  # fmt: skip
            host.happened(ClusterEvent(at(second), kind, "g-0", 1, kind.value))

        # then the second of them counts as a repeated one
        first, again = "WARNING g-0: failed", "WARNING g-0: failed (seen 2 times)"
        assert [line for line in log if "WARNING" in line] == [first, again, first, first]


def test_a_crash_looping_node_is_logged_at_doubling_intervals(host, log):
    # the lease, the last output and the time of the next try differ each time
    for life in range(5):
        for kind, text in (
            (EventKind.RESTARTED, f"restarting (restart {life})"),
            (STAGE, f"lease l-{life} is gone"),
            (READY, "ready"),
            (FAILED, f"exited (restart {life} in 2 s); its last output: {life}"),
            (EventKind.RETRY, f"sold out, next try in {life} s"),
        ):
            cause = cause_in_event(text)
            host.happened(ClusterEvent(at(life * 10), kind, "g-0", 1, text, cause=cause))
    assert log == [
        "INFO g-0: restarting (restart 0)",
        "INFO g-0: lease l-0 is gone",
        "INFO g-0: ready",
        *(
            f"WARNING g-0: {text}{seen}"
            for life, seen in ((0, ""), (1, " (seen 2 times)"), (3, " (seen 4 times)"))
            for text in (
                f"exited (restart {life} in 2 s); its last output: {life}",
                f"sold out, next try in {life} s",
            )
        ),
    ]
