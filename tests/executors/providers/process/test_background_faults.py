"""The local provider warns while its background work fails, and then resumes that work."""

import threading
from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.providers.common.background import provider_warnings
from cluster_reconciler.executors.providers.process import copy_progress
from cluster_reconciler.executors.providers.process.reader import KeeperReader
from tests.kits.background import SteppedRunner
from tests.kits.clouds.machines_kit import Told
from tests.kits.provider_faults import warning_while_broken
from tests.kits.waiting import DEADLINE_S, until


@pytest.mark.process
def test_nodes_are_still_heard_after_their_reader_has_raised(ground):
    ground.provider.send_notices_to(told := Told())

    with warning_while_broken(told, KeeperReader, "_register_new_sessions", "of its nodes"):
        node = ground.start("echo heard")

    node.wait_said("heard")


@pytest.mark.process
def test_a_blocked_reader_gives_a_warning_until_it_reads_again(ground):
    reader = ground.provider._sessions._reader
    reader._background = runner = SteppedRunner()
    is_blocked, goes_on = threading.Event(), threading.Event()
    reader._count_missed_heartbeats = lambda count=reader._count_missed_heartbeats: (
        is_blocked.set(),
        goes_on.wait(DEADLINE_S),
        count(),
    )
    ground.start()
    assert is_blocked.wait(DEADLINE_S)

    runner.pass_deadline()

    (warning,) = runner.warnings
    assert warning.startswith("the monitoring of its nodes has been stuck")
    goes_on.set()
    until(lambda: not runner.warnings, "the warning ends")


def test_the_progress_of_a_copy_is_reported_again_after_an_exception(monkeypatch):
    monkeypatch.setattr(copy_progress, "POLL_S", 0.01)
    told, context = Told(), Mock()
    monitor = copy_progress.CopyMonitor(provider_warnings("local", lambda: told))

    with closing(monitor), ExitStack() as copying:
        with warning_while_broken(told, copy_progress._CopyProgress, "report_progress", "copies"):
            copying.enter_context(monitor.monitor_copy(context, told))

        until(lambda: told.waiting.get(context.identity) == "the copy of its files")
