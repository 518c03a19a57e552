"""The runner warns while background work hangs, fails or has no thread, and starts it again."""

import threading
from contextlib import closing
from queue import SimpleQueue

import pytest

from cluster_reconciler.executors.support.background import (
    NO_LIMIT,
    OVERLAP_MAX,
    SETTLED_S,
    UNTIL_WOKEN,
    WorkQueue,
)
from tests.kits.background import SteppedRunner, refusing_threads
from tests.kits.waiting import DEADLINE_S, until

STUCK = "the work has been stuck for more than 2m; if this lasts, restart the reconciler"


class Work:
    """A step whose rounds each wait for the test to give them an outcome."""

    def __init__(self):
        self.rounds = []

    def __call__(self):
        self.rounds.append(inbox := SimpleQueue())
        if isinstance(outcome := inbox.get(), BaseException):
            raise outcome
        return outcome

    def round(self, number):
        until(lambda: len(self.rounds) >= number)
        return self.rounds[number - 1]


@pytest.fixture
def runner():
    with closing(SteppedRunner()) as runner:
        yield runner


@pytest.fixture
def work(runner):
    yield (work := Work())
    runner.close()
    for inbox in work.rounds:
        inbox.put(None)


def test_a_block_has_a_warning_from_its_deadline_until_it_returns(runner):
    with runner.timed("the work"):
        runner.advance(120)
        assert runner.warnings == []

        runner.advance()
        assert runner.warnings == [STUCK]

    assert runner.warnings == []


def test_work_that_makes_progress_is_never_late(runner):
    with runner.timed("the work") as deadline:
        for _ in range(30):
            runner.advance(100)
            deadline.renew()

    assert runner.published == []


def test_a_step_that_is_known_to_be_slow_gets_its_extra_time_once(runner):
    with runner.timed("the work") as deadline:
        deadline.renew(extra_s=600)
        runner.advance(720)
        assert runner.warnings == []

        runner.advance()
        assert runner.warnings == [STUCK]


def test_a_new_limit_applies_to_the_running_work_of_a_separate_runner(runner):
    with runner.separate().timed("the work"):
        runner.limit_s = 5
        runner.pass_deadline()

        assert "stuck for more than 5s" in runner.warnings[0]


def test_a_queue_passes_a_failed_batch_again_before_the_later_items(runner):
    handled, faults = [], [KeyError()]

    def handle(items):
        if faults:
            raise faults[0]
        handled.extend(items)

    queue = WorkQueue(runner, "the work", handle, thread="work")
    queue.put(1)
    until(lambda: runner.warnings)
    queue.put(2)

    faults.clear()

    assert queue.flush(DEADLINE_S)
    assert (handled, runner.warnings) == ([1, 2], [])


def test_blocks_of_one_name_share_a_warning_until_the_last_returns(runner):
    with runner.timed("the work"):
        with runner.timed("the work"):
            runner.pass_deadline()

        assert runner.warnings == runner.published == [STUCK]


def test_a_guarded_block_that_raises_has_one_warning_until_it_works(runner):
    for number in range(3):
        with runner.guarded("the work", "fix it"):
            raise SystemExit(f"line {number}\n\x1b")
    assert runner.warnings == runner.published
    assert runner.warnings == ["the work failed: SystemExit: line 0 \\x1b; fix it"]

    with runner.guarded("the work"):
        pass

    assert runner.warnings == []


def test_a_failing_round_is_tried_again_with_a_backoff_until_it_works():
    pauses, work = [], Work()
    runner = SteppedRunner(wait=lambda _block, seconds: pauses.append(seconds))
    loop = runner.repeat("the work", work, thread="work")

    for number in range(1, 9):
        work.round(number).put(KeyError(number))
    last = work.round(9)
    assert runner.warnings == ["the work failed, and is tried again: KeyError: 1"]
    last.put(None)

    assert loop.join(DEADLINE_S)
    assert pauses == [0.5, 1, 2, 4, 8, 16, 30, 30]
    assert runner.warnings == []


def test_a_round_without_a_deadline_ends_an_earlier_failures_warning_by_lasting(runner, work):
    runner.repeat("the work", work, thread="work", limit_s=NO_LIMIT)
    work.round(1).put(KeyError())
    work.round(2)

    runner.advance(SETTLED_S)
    assert len(runner.warnings) == 1
    runner.advance()

    assert runner.warnings == []


def test_a_loop_without_a_thread_warns_and_starts_as_soon_as_it_can(runner, work):
    with refusing_threads("work"):
        runner.repeat("the work", work, thread="work")
        runner.advance(10)
    assert "the work cannot start, because the system refuses a new thread" in runner.warnings[0]

    runner.advance()

    work.round(1)
    assert runner.warnings == []


def test_a_hung_round_that_must_not_overlap_only_warns(runner, work):
    loop = runner.repeat("the work", work, thread="work")
    hung = work.round(1)

    runner.advance(1000)
    assert runner.warnings == [STUCK]
    hung.put(None)

    assert loop.join(DEADLINE_S)
    assert (len(work.rounds), runner.warnings) == (1, [])


def test_a_round_that_works_beside_a_hung_one_ends_the_warning(runner, work):
    runner.repeat("the work", work, thread="work", overlaps=True)
    work.round(1)

    runner.pass_deadline()
    assert runner.warnings == [STUCK]
    work.round(2).put(UNTIL_WOKEN)

    until(lambda: not runner.warnings)
    runner.pass_deadline()
    assert runner.warnings == []


def test_at_most_four_rounds_hang_at_once_and_another_begins_when_one_returns(runner, work):
    runner.repeat("the work", work, thread="overlapping", overlaps=True)
    for number in range(1, OVERLAP_MAX + 1):
        work.round(number)
        runner.pass_deadline()
    runner.pass_deadline()
    assert sum(thread.name == "overlapping" for thread in threading.enumerate()) == 4

    work.round(1).put(0)

    until(lambda: runner.advance() or len(work.rounds) == 5)
    assert runner.warnings == runner.published == [STUCK]


def test_no_wake_is_lost_during_or_after_the_last_round(runner, work):
    loop = runner.repeat("the work", work, thread="work")
    first = work.round(1)

    loop.wake()
    first.put(None)
    work.round(2).put(None)
    assert loop.join(DEADLINE_S)
    loop.wake()

    assert work.round(3)


def test_flush_waits_for_a_round_that_begins_after_it(runner):
    rounds = []
    loop = runner.repeat("the work", lambda: rounds.append(1) or 1e6, thread="work", after=1e6)

    assert loop.flush(DEADLINE_S)
    assert rounds == [1]


def test_closing_ends_the_loops_and_their_warnings_for_good(runner, work):
    loop = runner.repeat("the work", work, thread="work")
    hung = work.round(1)
    runner.pass_deadline()

    runner.close()
    hung.put(KeyError())
    loop.wake()

    assert loop.join(DEADLINE_S)
    assert (len(work.rounds), runner.warnings) == (1, [])
