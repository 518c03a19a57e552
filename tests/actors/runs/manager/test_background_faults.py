"""A served run whose background work hangs, raises or gets no thread."""

import threading
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from cluster_reconciler import Cluster, connect
from cluster_reconciler.actors.results.logs import journal
from cluster_reconciler.actors.results.logs.scalars_follower import ScalarsFollower
from cluster_reconciler.actors.runs.control import server
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.manager import control_handler, given_up, wakefulness
from cluster_reconciler.actors.runs.manager.changes.file_watcher import FileWatcher
from cluster_reconciler.actors.runs.manager.costs import uploads
from cluster_reconciler.actors.runs.manager.notify import notifier, outbox
from cluster_reconciler.actors.runs.manager.own_files import output_event
from cluster_reconciler.actors.runs.manager.report import RunListener
from cluster_reconciler.actors.runs.manager.run_service import RunSettings
from cluster_reconciler.actors.runs.manager.supervisor import RunEnd, Supervisor
from cluster_reconciler.actors.runs.start.own_process import run_reconciler
from cluster_reconciler.actors.swarm.connections import ConnectionLoop
from cluster_reconciler.actors.trace import writer
from cluster_reconciler.actors.trace.reader import read_trace
from cluster_reconciler.executors.support import locks
from cluster_reconciler.executors.support.background import Loop
from tests.kits.background import SteppedRunner, refusing_threads
from tests.kits.breaking import SAID, await_warning, broken
from tests.kits.log_kit import logged
from tests.kits.runtime.cluster_kit import identity, started
from tests.kits.waiting import DEADLINE_S, until

SERVICE = 'name = "run"\nnotify = "true"\n[groups.w]\ncommand = "exec sleep 600"\n'
JOB = 'name = "run"\nnotify = "true"\n[groups.w]\ncommand = "true"\nrestart = "never"\n'
FAULTS = ["hangs", "raises"]


@pytest.fixture(autouse=True)
def sent(tmp_path, monkeypatch):
    """Make a project with short pauses, and return the notifications that are delivered."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(notifier, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(notifier, "CHECK_INTERVAL_MAX_S", 0.05)
    monkeypatch.setattr(control_handler, "FLUSH_S", 0.05)
    delivered = []
    monkeypatch.setattr(outbox, "deliver", lambda _, one, *__: delivered.append(one.event))
    return delivered


def served(text=SERVICE):
    Path("cluster.toml").write_text(text)
    return Cluster.from_file("cluster.toml", serve=True)


def status_warnings():
    return connect("run").status(details=False).warnings


def warnings_of(cluster):
    return lambda: cluster.status().warnings


def await_end_of(warning, warnings=status_warnings):
    until(lambda: warning not in warnings(), warnings)


def print_line(cluster, node, number):
    event = output_event(identity(node, 1), "stdout", number, f"line {number}")
    cluster.internals.subscriptions.publish(event)


@pytest.mark.process
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize(
    ("owner", "function", "thread", "work"),
    [
        (journal.Journal, "_write_events_and_output", "journal", "the writing of the logs"),
        (RunFolder, "record_heartbeat", "journal", "the upkeep of the run's folder"),
        (ScalarsFollower, "_scan_logs", "journal", "the reading of the jobs' metrics"),
        (notifier.Notifier, "_send_new_alerts", "notify", "the check for new notifications"),
        (ConnectionLoop, "_handle_socket_events", "swarm", "the nodes' heartbeats"),
    ],
    ids=["logs", "upkeep", "metrics", "notifier", "swarm"],
)
def test_status_and_events_show_a_fault_of_a_served_run_until_the_work_succeeds(
    owner, function, thread, work, fault
):
    with served() as cluster:
        cluster.wait_converged(timeout=DEADLINE_S)

        with broken(owner, function, fault, thread):
            warning = await_warning(status_warnings, work, SAID[fault])

        await_end_of(warning)
        until(lambda: warning in [event.text for event in connect("run").events()])


@pytest.mark.process
def test_a_run_is_not_reported_as_finished_before_a_slow_disk_has_its_last_lines(monkeypatch):
    # given a disk that writes only when a status waits longer than usual
    flush, append, released = Loop.flush, journal.append_to_rotated_log, threading.Event()

    def flush_slowly(loop, seconds):
        if seconds > control_handler.FLUSH_S:
            released.set()
        return flush(loop, seconds)

    monkeypatch.setattr(Loop, "flush", flush_slowly)
    monkeypatch.setattr(
        journal,
        "append_to_rotated_log",
        lambda *given: released.wait(DEADLINE_S) and append(*given),
    )

    with served('name = "run"\n[groups.w]\ncommand = "echo last; exit 1"\nrestart = "never"\n'):
        until(lambda: connect("run").status(details=False).finished)

        was_awaited = released.is_set()
        released.set()
        assert was_awaited
        assert [line.text for line in connect("run").logs("w-0")] == ["last"]


@pytest.mark.process
def test_a_finished_run_says_that_a_hung_disk_lacks_its_last_lines(monkeypatch):
    monkeypatch.setattr(control_handler, "LAST_FLUSH_S", 0.05)
    text = 'name = "run"\n[groups.w]\ncommand = "echo last; exit 1"\nrestart = "never"\n'

    with ExitStack() as stack:
        with broken(journal, "append_to_rotated_log", "hangs"):
            stack.enter_context(served(text))
            status = until(lambda: (seen := connect("run").status(details=False)).finished and seen)

        assert "last lines and metrics are not written yet" in "".join(status.warnings)
        until(lambda: not status_warnings())


@pytest.mark.process
@pytest.mark.parametrize("thread", ["journal", "notify", "control"])
def test_work_of_a_served_run_that_gets_no_thread_starts_later(thread):
    with ExitStack() as stack:
        with refusing_threads(thread):
            cluster = stack.enter_context(served())
            warning = await_warning(warnings_of(cluster), SAID["no thread"])

        until(lambda: not cluster.status().warnings)
        until(lambda: warning in [event.text for event in connect("run").events()])


@pytest.mark.process
def test_a_detailed_status_of_a_run_with_files_needs_no_new_thread():
    Path("data").mkdir()
    keys = 'command = "exec sleep 600"\nrestart = "never"\ncopy = "."\ninputs = { data = "data" }'
    with served(f'name = "run"\n[groups.w]\n{keys}\n') as cluster:
        cluster.wait_converged(timeout=DEADLINE_S)

        with refusing_threads():
            warnings = connect("run").status().warnings

    assert "the system refuses a new thread" in "".join(warnings)


@pytest.mark.process
def test_status_is_answered_with_a_warning_when_its_client_gets_no_thread():
    with served():
        with refusing_threads("Thread-"):
            warning = await_warning(status_warnings, "commands such as `status`", "new thread")

        await_end_of(warning)


@pytest.mark.process
@pytest.mark.parametrize("fault", FAULTS)
def test_the_control_socket_accepts_clients_again_after_a_fault(fault, monkeypatch):
    monkeypatch.setattr(server, "ACCEPT_S", 0.05)
    with served() as cluster:
        with broken(server.socket.socket, "accept", fault, "control"):
            warning = await_warning(warnings_of(cluster), "such as `status`", SAID[fault])

        await_end_of(warning)


@pytest.mark.process
def test_down_of_a_programs_run_is_carried_out_once_it_gets_a_thread():
    with served() as cluster:
        with refusing_threads("down"):
            RunFolder(cluster.internals.recorder.run_folder).mark_ending()
            await_warning(warnings_of(cluster), "the shutdown of the run", SAID["no thread"])

        until(lambda: cluster.internals.has_ended)


@pytest.mark.process
@pytest.mark.parametrize(
    ("owner", "function", "work"),
    [
        (Supervisor, "_end_if_timed_out", "the supervision of the run"),
        (Supervisor, "_queue_reaction_to_event", "the handling of the run's events"),
        (FileWatcher, "_read_watched_files", "`--watch`"),
    ],
    ids=["loop", "events", "watch"],
)
def test_status_of_a_background_run_shows_that_its_supervisor_hangs(owner, function, work):
    Path("cluster.toml").write_text(SERVICE)
    settings = RunSettings(file=str(Path("cluster.toml").absolute()), watch=True)
    supervisor = Supervisor(settings, RunListener())
    thread = threading.Thread(target=run_reconciler, args=[supervisor, Mock()])
    thread.start()
    try:
        until(lambda: supervisor._events, supervisor.report)

        with broken(owner, function, "hangs"):
            connect("run").restart("w", wait=False)
            warning = await_warning(status_warnings, work, SAID["hangs"])

        await_end_of(warning)
    finally:
        supervisor.stop(RunEnd.COMPLETED)
        thread.join()
        supervisor.release()


@pytest.mark.process
@pytest.mark.parametrize(
    ("fault", "breaks"),
    [
        ("raises", lambda: broken(notifier, "notification_of", "raises")),
        ("raises", lambda: broken(outbox, "deliver", "raises")),
        ("hangs", lambda: broken(outbox, "deliver", "hangs")),
    ],
    ids=["building", "sending", "hanging"],
)
def test_a_notification_is_named_during_a_fault_and_then_sent_once(sent, fault, breaks):
    with ExitStack() as stack:
        with breaks():
            stack.enter_context(served(JOB))
            warning = await_warning(status_warnings, "the notification `succeeded`", SAID[fault])

        await_end_of(warning)

    assert sent == ["succeeded"]


@pytest.mark.process
def test_a_notification_that_never_gets_a_thread_is_named_at_the_end(sent, monkeypatch):
    monkeypatch.setattr(outbox, "END_S", 0.0)
    text = JOB.replace('notify = "true"', 'notify = [{ command = "true", timeout = "1s" }]')

    with logged("WARNING") as log, refusing_threads("notify"), served(text) as cluster:
        cluster.wait_finished(timeout=DEADLINE_S)

    assert sent == []
    assert "did not receive the notification `succeeded`" in "".join(log)


@pytest.mark.process
def test_a_run_closes_and_names_its_unsaved_output_while_the_journal_hangs(monkeypatch):
    monkeypatch.setattr(locks, "WAIT_MIN_S", 0.0)
    cluster = served('retry.operation_timeout = "1s"\n' + SERVICE)

    with (
        logged("WARNING") as log,
        broken(journal.Journal, "_write_events_and_output", "hangs") as met,
    ):
        assert met.wait(DEADLINE_S)
        print_line(cluster, "w-0", 1)
        cluster.close()

    assert "the last output of w-0 could not be saved" in "".join(log)


@pytest.mark.parametrize(
    ("fault", "breaks"),
    [
        ("hangs", lambda: broken(journal, "append_to_rotated_log", "hangs")),
        ("raises", lambda: broken(journal, "append_to_rotated_log", "raises")),
        ("raises", lambda: broken(journal, "append_with_rotation", "raises")),
        ("raises", lambda: broken(journal.Journal, "_log_position_of", "raises")),
        ("no thread", lambda: refusing_threads("journal")),
    ],
    ids=["hanging", "output", "events", "position", "thread"],
)
def test_a_clusters_log_has_each_line_once_after_a_fault_of_its_writer(fault, breaks):
    with started() as cluster:
        with breaks():
            print_line(cluster, "g-0", 1)
            warning = await_warning(warnings_of(cluster), "the writing of the logs", SAID[fault])
            print_line(cluster, "g-0", 2)

        await_end_of(warning, warnings_of(cluster))
        assert [line.text for line in cluster.logs("g-0")] == ["line 1", "line 2"]
        events = journal.EventReader(cluster.internals.recorder.run_folder).read()
        assert [event.kind for event in events] == ["inserted"]


@pytest.mark.parametrize("fault", FAULTS)
def test_a_trace_is_complete_after_a_fault_of_its_writer(fault):
    with started(trace=Path("trace")) as cluster:
        with broken(writer.TraceWriter, "_write_lines", fault):
            cluster.restart("g")
            warning = await_warning(warnings_of(cluster), "the writing of trace", SAID[fault])

        await_end_of(warning, warnings_of(cluster))

    _, *lines = read_trace(Path("trace"))
    numbers = [line.sequence for line in lines]
    assert numbers == sorted({*numbers})
    assert {"OrderNodes", "Drain"} <= {type(line.message).__name__ for line in lines}


def test_a_trace_is_written_once_it_gets_a_thread():
    with ExitStack() as stack:
        with refusing_threads("trace"):
            cluster = stack.enter_context(started(trace=Path("trace")))
            warning = await_warning(warnings_of(cluster), "trace", SAID["no thread"])

        await_end_of(warning, warnings_of(cluster))
        until(lambda: Path("trace").stat().st_size)


@pytest.mark.parametrize("fault", FAULTS)
def test_the_removal_of_abandoned_nodes_goes_on_after_a_fault(fault, monkeypatch):
    monkeypatch.setattr(given_up, "abandoned_directories", lambda _: ["node"])
    monkeypatch.setattr(given_up, "remove_abandoned_nodes", lambda *_: ["host:kept"])
    with started() as cluster:
        with broken(given_up, "remove_abandoned_nodes", fault):
            background = cluster.internals.background
            cleaner = given_up.AbandonedNodeCleaner(7, (), background, is_named=True)
            warning = await_warning(warnings_of(cluster), "abandoned nodes", SAID[fault])

        await_end_of(warning, warnings_of(cluster))
        assert cleaner.kept == {"host:kept"}


def test_a_mac_is_kept_awake_after_a_failed_check(monkeypatch):
    monkeypatch.setattr(wakefulness.subprocess, "Popen", started_program := Mock())
    runner, is_needed = SteppedRunner(), Mock(side_effect=[ZeroDivisionError, True])

    preventer = wakefulness.SleepPreventer(is_needed, runner)
    until(lambda: started_program.called and not runner.warnings)
    preventer.close()

    assert "keeping this Mac awake failed" in runner.published[0]
    started_program().kill.assert_called_once()


def test_a_quote_does_without_the_count_of_files_if_that_gets_no_thread():
    with refusing_threads("count"):
        assert uploads._FileCounter(list, until=0.0).describe() == "not counted"
