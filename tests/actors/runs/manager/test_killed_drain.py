"""The results of a run whose reconciler is killed during the drain."""

import shutil

import pytest

from cluster_reconciler import connect
from cluster_reconciler.actors.reports.life_events import lost_outputs_text
from cluster_reconciler.actors.runs.control.api.jobs import job_nodes
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.waiting import until

pytestmark = pytest.mark.process


def write(user, word):
    """The service holds a drain up until there is a file `go`."""
    (user.folder / "cluster.toml").write_text(f"""name = "job"
retry = {{ initial_delay = "20ms", max_delay = "200ms" }}
[groups.t]
restart = "never"
outputs = ["model"]
command = "until [ -e {user.folder}/work ]; do sleep 0.02; done; echo {word} > model"
[groups.s]
stop_time = "1m"
ready.output = "up"
command = "trap '' TERM; echo up; until [ -e {user.folder}/go ]; do sleep 0.02; done"
""")


def job_that_cannot_be_fetched(user):
    """Its command has succeeded, and a file is in the way of its outputs."""
    write(user, "old")
    user("up -d")
    shutil.rmtree(user.folder / "outputs", ignore_errors=True)
    (user.folder / "outputs").touch()
    (user.folder / "work").touch()
    folder = find_run(None)
    until(lambda: any(one.life and one.life.result for one in attempts(folder)))
    return folder


def attempts(folder):
    stored = RunStore(folder.store).read()
    return (*stored.attempts, *stored.resting) if stored else ()


def job_after_the_next_down(user):
    user.kill()
    (user.folder / "go").touch()
    (user.folder / "outputs").unlink()
    report = connect().down()
    (job,) = job_nodes(connect().status())
    return job, report


def test_a_crash_during_shutdown_does_not_restore_an_edited_jobs_old_result(
    user,
):
    folder = job_that_cannot_be_fetched(user)
    write(user, "new")
    connect().apply("cluster.toml", wait=False)
    connect().down(0.1)
    until(lambda: RunStore(folder.store).read().draining)

    job, _ = job_after_the_next_down(user)

    assert (job.state, job.result, job.outputs) == ("stopped", None, None)


def test_a_job_with_abandoned_outputs_is_still_reported_failed_if_the_reconciler_dies_during_shutdown(
    user,
):
    folder = job_that_cannot_be_fetched(user)
    connect().down(0.1, abandon_outputs=True)
    until(lambda: [one.node for one in attempts(folder)] == ["s-0"])

    job, report = job_after_the_next_down(user)

    assert (job.state, job.error) == ("failed", lost_outputs_text("they were abandoned"))
    assert report.unfetched == (f"t-0: {job.error}",)
