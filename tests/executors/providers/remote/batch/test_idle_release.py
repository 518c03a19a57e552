"""How long a job or a pod stays without a reconciler, and what the next one learns from it."""

import pytest

from cluster_reconciler import EventKind, JobsFailed
from cluster_reconciler.executors.machines import CommandAddress
from cluster_reconciler.executors.providers.common import first_process as words
from cluster_reconciler.executors.providers.remote.machines import shared_disk
from cluster_reconciler.messages import WaitKind
from tests.kits.clouds.expiry_kit import HOUR, WAITS, Away
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.usefixtures("own_state")


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_disk, "IDLE_RELEASE_S", 0.05)
    made = Away(tmp_path, CommandAddress((), name="login"), 72 * HOUR)
    yield made
    made.batch.end()


@pytest.fixture
def pods(tmp_path):
    made = Away(tmp_path, None, 200)
    yield made
    made.batch.end()


def events_until(cluster, kind):
    for event in cluster.events(past=True):
        yield event
        if event.kind is kind:
            return


@pytest.mark.parametrize(
    ("unattended", "poll_interval", "seconds"),
    [(0, 0, 300), (600, 0, 600), (72 * HOUR, 0, 900), (72 * HOUR, 600, 1500)],
)
def test_a_slurm_job_or_pod_that_is_never_used_ends_within_minutes(
    unattended, poll_interval, seconds
):
    assert words.unused_timeout(unattended, poll_interval) == seconds


@pytest.mark.parametrize("text", ["", "its command's end: {", "its command's end: [1]\n"])
def test_no_command_result_is_read_from_a_pods_truncated_or_malformed_termination_message(text):
    assert (words.parse_termination_message(text), words.without_status_line(text)) == (None, "")


@pytest.mark.process
def test_a_job_that_succeeds_while_no_reconciler_runs_frees_its_machine_without_losing_outputs(
    jobs,
):
    command = f"{WAITS}; echo 42 > state"
    jobs.leave(command, marks=1)

    jobs.go()

    assert jobs.batch.await_end("m0") == words.GIVEN_BACK
    with jobs.running(command) as cluster:
        cluster.wait_finished(DEADLINE_S)
    assert (jobs.starts(), jobs.output(), jobs.left()) == (["x"], "42\n", [])


@pytest.mark.process
def test_a_new_reconciler_emits_no_failure_event_for_a_succeeded_job_whose_machine_was_released(
    jobs,
):
    jobs.leave(WAITS, marks=1, outputs=None)
    jobs.go()
    jobs.batch.await_end("m0")

    with jobs.running(WAITS, outputs=None) as cluster:
        events = [*events_until(cluster, EventKind.SUCCEEDED)]

    assert [event.text for event in events if event.kind is EventKind.FAILED] == []


@pytest.mark.process
@pytest.mark.parametrize("keys", [{"retries": 1}, {"restart": "always", "retries": None}])
def test_a_command_that_failed_while_the_reconciler_was_down_retries_on_a_new_machine(jobs, keys):
    command = f"{WAITS}; exit 3"
    jobs.leave(command, marks=1, **keys)

    jobs.go()

    assert jobs.batch.await_end("m0") == 3  # The scheduler's record shows the command's code.
    (jobs.folder / "go-job-0").unlink()
    with jobs.running(command, **keys):
        jobs.await_starts(2)
    assert [*jobs.batch.machines] == ["m0", "m1"]


@pytest.mark.process
def test_a_finished_jobs_machine_is_not_released_if_its_folder_is_not_on_a_shared_disk(
    jobs, monkeypatch
):
    async def ask(_disk, what, **_fields):
        answers = {"mark_shared": {"is_marked": False}, "survey": {"places": {}}}
        return {**answers, "process_limit": {"limit": None}}[what]

    monkeypatch.setattr(shared_disk.SharedDiskLink, "ask", ask)
    jobs.leave(WAITS, outputs=None)

    jobs.go()

    until(jobs.has_ended, "it ends")
    assert jobs.batch.stays("m0")


@pytest.mark.process
def test_without_a_reconciler_a_gang_keeps_its_machines_until_its_last_member_ends(jobs):
    keys = {"count": 2, "together": True, "outputs": None}
    jobs.leave(WAITS, marks=2, **keys)

    jobs.go(1)
    until(lambda: [*jobs.places.glob("*/ended.*")], "one has ended")
    assert all(map(jobs.batch.stays, ("m0", "m1")))
    jobs.go(0)

    assert [*map(jobs.batch.await_end, ("m0", "m1"))] == [words.GIVEN_BACK] * 2
    with jobs.running(WAITS, **keys) as cluster:
        cluster.wait_finished(DEADLINE_S)
    assert jobs.starts() == ["x", "x"]


@pytest.mark.process
def test_a_machine_that_ends_before_running_the_command_does_not_use_up_a_retry(jobs):
    jobs.batch.is_holding = True
    with jobs.running("touch state") as cluster:
        until(lambda: WaitKind.QUEUE in {one.wait_kind for one in cluster.status().nodes}, "queued")
        cluster.close(drain=False)
    jobs.batch.kill("m0", words.cause_of_exit(words.UNATTENDED))
    jobs.batch.is_holding = False

    with jobs.running("touch state") as cluster:
        cluster.wait_finished(DEADLINE_S)

    assert [*jobs.batch.machines] == ["m0", "m1"]


@pytest.mark.process
def test_a_new_reconciler_does_not_rerun_a_succeeded_job_whose_pod_has_ended(pods):
    pods.leave(WAITS, outputs=None)

    pods.go()
    until(pods.has_ended, "the command has succeeded")

    assert pods.pass_time_until_end("m0") == words.UNATTENDED
    with pods.running(WAITS, outputs=None) as cluster:
        cluster.wait_finished(DEADLINE_S)
    assert pods.starts() == ["x"]


@pytest.mark.process
def test_a_job_stopped_by_a_long_reconciler_outage_resumes_in_the_same_pod(
    pods,
):
    command = f"test -f state && exit 0; echo 7 > state; {WAITS}"
    pods.leave(command, fetch_timeout=HOUR)

    pods.pass_time_until(pods.has_ended)
    pods.clock.advance(pods.unattended)

    assert pods.batch.stays("m0")
    with pods.running(command, fetch_timeout=HOUR) as cluster:
        cluster.wait_finished(DEADLINE_S)
    assert (pods.output(), [*pods.batch.machines]) == ("7\n", ["m0"])


@pytest.mark.process
def test_an_abandoned_pod_exits_if_it_has_no_output_files_to_keep(pods):
    command = f"{WAITS}; touch state"
    pods.leave(command, fetch_timeout=HOUR)

    assert pods.pass_time_until_end("m0") == words.UNATTENDED

    pods.go()
    with pods.running(command, fetch_timeout=HOUR) as cluster:
        cluster.wait_finished(DEADLINE_S)


@pytest.mark.process
def test_a_new_reconciler_reports_a_succeeded_jobs_outputs_as_lost_if_its_pod_has_ended(pods):
    command = f"{WAITS}; touch state"
    pods.leave(command, fetch_timeout=0.1)

    pods.go()
    until(pods.has_ended, "the command has succeeded")

    assert pods.pass_time_until_end("m0") == words.UNATTENDED
    is_told = pytest.raises(
        JobsFailed, match=r"has succeeded, but the outputs are lost.*`unattended`"
    )
    with pods.running(command, fetch_timeout=0.1) as cluster, is_told:
        cluster.wait_finished(DEADLINE_S)
    assert pods.starts() == ["x"]
