"""The end of a job, behind much output on a slow link."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.control.errors import NoAnswer
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import until

pytestmark = pytest.mark.server


# ruff: noqa: F811  # `user` is a fixture


def waits_for_log(run):
    with suppress(NoAnswer):  # The next reconciler is just starting.
        return run.status(details=False).nodes[0].wait_kind == "log"


@pytest.mark.parametrize("is_away", [pytest.param(False, marks=pytest.mark.proof), True])
def test_a_long_log_on_a_slow_connection_shows_in_status_and_arrives_complete(user, lab, is_away):
    # given a log that takes longer to arrive than a node may take to connect
    SlowLine(lab, lab.host(), 1_500_000)
    go, done = user.folder / "go", user.folder / "done"
    command = (
        f"until [ -e {go} ]; do sleep 0.05; done; "
        f"head -c 7500000 /dev/urandom | base64 -w 1000; echo ran >> {done}"
    )
    job = {"count": 1, "command": command, "restart": "on-failure"}
    write_project(user.folder, lab, {"w": job}, '[retry]\njoin_timeout = "4s"')
    user("up -d")
    run = connect()

    # when
    if is_away:
        user.kill()
    go.touch()
    until(done.exists, "the job's end")
    with ThreadPoolExecutor() as thread:
        shown = thread.submit(until, lambda: waits_for_log(run), "the wait")
        user("up" if is_away else "wait")
        shown.result()

    # then
    assert [len(line.text) for line in run.logs()] == [1000] * 10000
    assert done.read_text() == "ran\n"
    assert not {event.kind for event in run.events()} & {"failed", "retry", "warning"}
