"""The end of a run waits for records that are slow to build, but not for a hanging disk."""

import threading

import pytest

from cluster_reconciler.actors.results.records.recorder import wait_unless_stalled


@pytest.mark.parametrize(("counts", "is_done"), [((0, 1, 2, 3), True), ((0, 1, 1, 3), False)])
def test_the_wait_outlasts_its_timeout_only_while_more_jobs_get_recorded(counts, is_done):
    done, remaining = threading.Event(), [*counts]

    def recorded_jobs():
        if len(remaining) == 1:
            done.set()
        return remaining.pop(0)

    assert wait_unless_stalled(done, 0, recorded_jobs) == is_done
