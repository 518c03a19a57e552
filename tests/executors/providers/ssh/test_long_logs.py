"""The end of a job, behind much output on a slow link."""

from contextlib import ExitStack, suppress

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.runs.control.errors import NoAnswer
from tests.kits.cli.reconciler_clock import ReconcilerClock
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.control.jobs import spawn
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.server


# ruff: noqa: F811  # `user` is a fixture


def await_log_progress(run):
    """Wait until the status has shown a report about the log that was made after this call."""
    seen = set()

    def has_progressed():
        with suppress(NoAnswer):  # The next reconciler is just starting.
            [node] = run.status(details=False).nodes
            if node.wait_kind == "log":
                seen.add(node.waits_for)
        return len(seen) > 2  # The second report may have been under way.

    until(has_progressed, lambda: seen)


@pytest.mark.parametrize("is_away", [pytest.param(False, marks=pytest.mark.proof), True])
def test_downloading_a_long_log_over_a_slow_connection_shows_progress_and_loses_no_lines(
    user, lab, is_away, monkeypatch
):
    # given a log that takes longer to arrive than a node may take to connect
    clock = ReconcilerClock(user.folder / "clock")
    clock.stay_awake()
    monkeypatch.setenv("PYTHONPATH", str(clock.folder))
    connection = SlowLine(lab, lab.host())
    go, done = user.folder / "go", user.folder / "done"
    command = (
        f"until [ -e {go} ]; do sleep 0.05; done; "
        f"head -c 7500000 /dev/urandom | base64 -w 1000; echo ran >> {done}"
    )
    job = {"count": 1, "command": command, "restart": "on-failure"}
    retry = f"[retry]\njoin_timeout = {NEVER_S}\noperation_timeout = {10 * NEVER_S}"
    write_project(user.folder, lab, {"w": job}, retry)
    user("up -d")
    run = connect()

    # when
    if is_away:
        user.kill()
    buffered = 0 if is_away else 3_000_000  # This much output may precede the report of the end.
    with ExitStack() as stack:
        with connection.trickling_after(buffered, from_host=True):
            go.touch()
            until(done.exists, "the job's end")
            waiter = stack.enter_context(spawn("up" if is_away else "wait"))
            stack.callback(waiter.kill)
            for _ in range(2):
                await_log_progress(run)
                clock.advance(int(0.6 * NEVER_S))
        output = waiter.communicate(timeout=DEADLINE_S)[0]

    # then
    assert waiter.returncode == 0, output
    assert [len(line.text) for line in run.logs()] == [1000] * 10000
    assert done.read_text() == "ran\n"
    assert not {event.kind for event in run.events()} & {"failed", "retry", "warning"}
