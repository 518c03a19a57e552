"""What passes do about a wait that outlasts one of them, on a clock that the tests step."""

from datetime import UTC, datetime
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.run_dir import pass_waits
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.passes import why_passes_are_stuck
from cluster_reconciler.actors.runs.manager import passes
from cluster_reconciler.actors.runs.manager.notify import notifier
from tests.kits.background import SteppedRunner

NOW = datetime(2030, 1, 1, tzinfo=UTC)
RUN = RunInfo("night", "1", "", "running", 1)
STUCK = NodeView("t-0", "t", "p", "finishing", 1, machine="8", error="the disk is full")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(RunFolder, "record", lambda _: Mock(label="night"))
    return RunFolder(tmp_path)


@pytest.fixture
def run_pass(folder, monkeypatch):
    """Return a function that runs a pass, and returns for how many whole minutes it has stayed."""
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    file = SimpleNamespace(shape=SimpleNamespace(groups=[]))

    def run(*nodes, time_left="13:00", is_job=True):
        chain = Mock(jobs=lambda: {"1": Mock(time_left=time_left)})
        monkeypatch.setattr(passes, "ReconcilerJobChain", lambda *_: chain)
        monkeypatch.setattr(passes, "monotonic", lambda: now)
        one = passes.SlurmPassScheduler(folder, print, is_job=is_job)
        now = 0
        while not one.reschedule_and_may_exit(None, file, lambda: RunStatus(RUN, NOW, nodes=nodes)):
            now += 10
        return now // 60

    return run


@pytest.fixture
def notify(folder, monkeypatch):
    """Return a function that lets the notifier of a new pass look, and returns what it sends."""

    def sent_alerts(node, *events):
        desired = Mock(
            is_budget_spent=False, stalled_waits=lambda: pass_waits.stalled_waits(folder.path)
        )
        desired.cluster.is_draining = False
        desired.cluster.status().stalled = ()
        desired.cluster.status().entries = ()
        desired.cluster.internals.subscriptions.open_reader().get.side_effect = [events, ()]
        monkeypatch.setattr(notifier, "Outbox", Mock())
        monkeypatch.setattr(notifier, "secret_masker", lambda _: str)
        monkeypatch.setattr(
            notifier, "basic_run_status", lambda *_: RunStatus(RUN, NOW, nodes=(node,))
        )
        one = notifier.Notifier(desired, lambda: RUN, folder, print, SteppedRunner())
        one.check_alerts()
        return [call.args[0].event for call in one.outbox.add.call_args_list]

    return sent_alerts


@pytest.mark.parametrize(
    ("time_left", "minutes"),
    [("13:00", [1, 13, 1, 13, 1]), ("4:00", [1, 4, 1, 4, 1]), ("UNLIMITED", [1, 13, 1, 26, 1])],
)
def test_ever_fewer_passes_sit_out_a_wait_within_their_wall_time(run_pass, time_left, minutes):
    assert [run_pass(STUCK, time_left=time_left) for _ in minutes] == minutes


def test_a_pass_does_not_sit_out_a_wait_while_a_subcommand_wants_the_run(run_pass, monkeypatch):
    run_pass(STUCK)
    monkeypatch.setattr(RunFolder, "is_lock_requested", lambda _: True)

    assert run_pass(STUCK) == 1


def test_a_pass_on_a_login_node_neither_counts_nor_resets_a_wait(run_pass):
    assert [run_pass(STUCK, is_job=is_job) for is_job in (True, False, True)] == [1, 1, 13]


def test_passes_that_change_nothing_say_so_and_notify_once(run_pass, notify, folder):
    # given a wait that lasts, while another task goes on
    sent = []
    for attempt in 2, 3, 4:
        run_pass(STUCK, NodeView("t-1", "t", "p", "running", attempt, machine="9"))
        sent.append(notify(STUCK))
    assert sent == [[], ["stalled"], []]
    assert "changed nothing for t-0 (the disk is full)" in why_passes_are_stuck(folder.path, None)

    # when
    run_pass(replace(STUCK, state="running"))

    # then
    assert why_passes_are_stuck(folder.path, None) == ""


@pytest.mark.parametrize("machine", ["8", None])
def test_a_long_wait_in_slurms_queue_is_no_stall(run_pass, folder, machine):
    queued = NodeView("t-0", "t", "p", "starting", machine=machine, wait_kind="queue")

    assert [run_pass(queued) for _ in range(3)] == [0, 0, 0]
    assert why_passes_are_stuck(folder.path, None) == ""


def test_a_task_that_fails_once_in_each_pass_is_in_a_crash_loop(notify):
    node = NodeView("t-0", "t", "p", "restarting")
    failure = ClusterEvent(NOW, EventKind.FAILED, "t-0", 1, "exited with code 1")

    assert [notify(node, failure) for _ in range(4)] == [[], [], ["crash_loop"], []]
