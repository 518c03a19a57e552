"""What a node's reporter tells the reconciler about its repeated check."""

from datetime import timedelta
from types import SimpleNamespace

from cluster_reconciler.executors.providers.common.reporter import KeeperReporter
from cluster_reconciler.messages import AttemptIdentity, CheckObserved, SwactorJoined

READY = {"stage": "ready", "lines": {"stdout": 0, "stderr": 0}}
FAILING = {**READY, "check_fault": "status 503", "check_fault_for": 7.0}


def context(session_id):
    reports = []
    identity = AttemptIdentity(1, "w-0", 1)
    return SimpleNamespace(
        session_id=session_id, identity=identity, report=reports.append, reports=reports
    )


def checks(told):
    return [report for report in told.reports if type(report) is CheckObserved]


def test_each_change_of_the_check_is_reported_once_with_its_age():
    reporter = KeeperReporter(told := context(1))

    for state in READY, FAILING, FAILING, READY, READY:
        reporter.handle_state(state)

    failed = CheckObserved(1, "status 503", timedelta(seconds=7))
    assert checks(told) == [failed, CheckObserved(1, None)]


def test_a_new_session_hears_of_the_failing_check_before_the_join():
    reporter = KeeperReporter(context(1))
    reporter.handle_state(FAILING)

    reporter.report_to(told := context(2))

    assert told.reports[0] == CheckObserved(2, "status 503")
    assert type(told.reports[-1]) is SwactorJoined


def test_a_due_check_is_reported_before_each_join_and_throughout_a_silence():
    reporter, due = KeeperReporter(context(1)), timedelta(seconds=5)
    reporter.handle_state({**READY, "check_due_after": 5.0})

    reporter.report_to(told := context(2))
    reporter.report_silence({"every": 5.0}, "gpu1", 10)
    reporter.handle_state(READY)

    assert told.reports[0] == CheckObserved(2, None, due_after=due)
    assert [report.due_after for report in checks(told)] == [due, due, None]


def test_silence_is_reported_only_for_a_ready_node_with_a_repeated_check():
    reporter = KeeperReporter(told := context(1))
    reporter.report_silence({"every": 5.0}, "gpu1", 10)
    reporter.handle_state(READY)
    reporter.report_silence({"every": None}, "gpu1", 10)
    reporter.report_silence(None, "gpu1", 10)
    assert checks(told) == []

    reporter.report_silence({"every": 5.0}, "gpu1", 10)

    silent = CheckObserved(1, "gpu1 does not answer", timedelta(seconds=10), is_unknown=True)
    assert checks(told) == [silent]
