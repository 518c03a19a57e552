"""A supervisor on its own: no terminal, no signals, and a caller that agrees to everything."""

import sys

import pytest

from cluster_reconciler.actors.runs.manager.phase import RunPhaseTracker, ServicePhase
from cluster_reconciler.actors.runs.manager.report import RunListener
from cluster_reconciler.actors.runs.manager.run_service import RunSettings
from cluster_reconciler.actors.runs.manager.supervisor import RunEnd, Supervisor
from cluster_reconciler.actors.runs.start.own_process import run_reconciler

JOB = '[groups.w]\ncommand = "exit 3"\nrestart = "never"\n'
SERVICE = '[groups.w]\ncommand = "exec sleep 60"\n'


class Caller:
    def __init__(self, when_started=lambda: None):
        self.steps, self._when_started = [], when_started

    def before_start(self, folder):
        self.steps.append("starting")

    def after_start(self, desired):
        self.steps.append("started")
        self._when_started()

    def after_stop(self):
        self.steps.append("stopped")


@pytest.fixture
def supervisor_of(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def make(text):
        (tmp_path / "cluster.toml").write_text(text)
        return Supervisor(RunSettings(file=str(tmp_path / "cluster.toml")), RunListener())

    return make


@pytest.mark.process
def test_supervising_a_run_ends_silently_when_its_jobs_finish(supervisor_of, capfd):
    supervisor, caller = supervisor_of(JOB), Caller()

    ending = run_reconciler(supervisor, caller)
    supervisor.release()

    assert (ending, caller.steps) == (RunEnd.COMPLETED, ["starting", "started", "stopped"])
    assert [(node.result, node.exit_code) for node in supervisor.results.nodes] == [("failed", 3)]
    assert (supervisor.report().drained, capfd.readouterr().out) == (True, "")


@pytest.mark.process
def test_a_run_stopped_for_several_reasons_reports_the_first_reason(supervisor_of):
    supervisor = supervisor_of(SERVICE)

    def stop_twice():
        supervisor.interrupt("SIGTERM")
        supervisor.stop(RunEnd.UNREAD)

    assert run_reconciler(supervisor, Caller(stop_twice)) is RunEnd.INTERRUPTED
    assert (supervisor.report().signal, supervisor.leftover_machines()) == ("SIGTERM", ())


@pytest.mark.process
def test_sys_exit_in_a_startup_callback_fails_the_run_and_removes_its_nodes(supervisor_of):
    supervisor = supervisor_of(SERVICE)

    assert run_reconciler(supervisor, Caller(lambda: sys.exit(0))) is RunEnd.FAILED
    assert (supervisor.report().error, supervisor.leftover_machines()) == ("SystemExit: 0", ())


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (ServicePhase.ENDING, ServicePhase.LEAVING),
        (ServicePhase.LEAVING, ServicePhase.ENDING),
        (ServicePhase.SEALED, ServicePhase.ENDING),
        (ServicePhase.SEALED, ServicePhase.SEALED),
    ],
)
def test_only_the_first_request_to_end_a_run_takes_effect(first, second):
    phase = RunPhaseTracker()
    assert (phase.advance(first), phase.advance(second), phase.now) == (True, False, first)
