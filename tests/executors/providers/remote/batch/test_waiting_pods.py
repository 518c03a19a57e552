"""How long a machine without a shared disk, such as a pod, stays when its job may finish alone."""

import json

import pytest

from cluster_reconciler import JobsFailed
from tests.kits.clouds.expiry_kit import HOUR, WAITS, Away
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("own_state")]
ALONE_S = 72 * HOUR
WRITES = f"echo 7 > state; {WAITS}"


@pytest.fixture
def pods(tmp_path):
    made = Away(tmp_path, None, 200)
    made.finishes_jobs = True
    yield made
    made.batch.end()


def finish_alone(pods, command, *, after=0.0, **keys):
    pods.leave(command, **keys)
    assert pods.batch.stays("m0")
    pods.clock.advance(after)
    pods.go()
    until(pods.has_ended, "the job ends")


@pytest.mark.parametrize(("hours", "keys"), [(60, {}), (100, {"time_limit": 160 * HOUR})])
def test_a_pod_keeps_its_result_for_three_days_after_the_jobs_end(pods, hours, keys):
    finish_alone(pods, WRITES, after=hours * HOUR, **keys)

    pods.clock.advance(ALONE_S - HOUR)

    assert pods.batch.stays("m0")
    with pods.running(WRITES, **keys) as cluster:
        cluster.wait_finished(DEADLINE_S)
    assert (pods.output(), pods.starts()) == ("7\n", ["x"])


def test_a_pod_ends_after_three_days_and_the_loss_of_its_result_is_explained(pods):
    finish_alone(pods, WRITES)

    pods.clock.advance(ALONE_S)
    pods.pass_time_until_end("m0")

    with pods.running(WRITES) as cluster, pytest.raises(JobsFailed, match="come back sooner"):
        cluster.wait_finished(DEADLINE_S)


def test_a_pod_whose_job_has_written_nothing_does_not_wait_for_days(pods):
    finish_alone(pods, f"{WAITS}; false")

    pods.pass_time_until_end("m0")

    assert f"there for {pods.unattended} s" in pods.batch.machines["m0"].last_words


def leave_hanging(pods, command):
    with pods.running(command) as cluster:
        cluster.wait_converged(DEADLINE_S)
        pods.await_starts(1)
        cluster.close(drain=False)
    assert pods.batch.stays("m0")
    pods.clock.advance(ALONE_S - HOUR)
    assert pods.batch.stays("m0")
    assert not pods.has_ended()
    pods.clock.advance(HOUR)
    pods.pass_time_until(pods.has_ended)


def test_a_hung_job_frees_its_pod_after_three_days(pods):
    leave_hanging(pods, WAITS)

    pods.pass_time_until_end("m0")

    assert "stopped after 72 hours without a reconciler" in pods.batch.machines["m0"].last_words


def test_a_job_that_was_stopped_after_three_days_continues_from_its_files_in_the_same_pod(pods):
    command = f"test -e state && echo continued > state && exit; {WRITES}"
    leave_hanging(pods, command)

    pods.clock.advance(ALONE_S - HOUR)

    with pods.running(command) as cluster:
        cluster.wait_finished(DEADLINE_S)
    assert (pods.output(), len(pods.batch.machines)) == ("continued\n", 1)


def test_a_hung_job_that_an_earlier_release_started_frees_its_pod_after_three_days(pods):
    # given a job whose start record is that of 0.11.0
    pods.finishes_jobs = False
    pods.leave(WAITS)
    [file] = {path.resolve() for path in pods.folder.glob("home/*/*/start.json")}
    start = json.loads(file.read_text())
    del start["knows_alone_max"]
    file.write_text(json.dumps(start))

    # when
    pods.finishes_jobs = True
    leave_hanging(pods, WAITS)
    pods.pass_time_until_end("m0")

    # then its keeper has needed only the timeout that every release knows
    assert f"attached for {ALONE_S:g} s" in pods.batch.machines["m0"].last_words
