"""No result is lost, and no work is done twice, when a scheduler ends a machine."""

import os
import subprocess
import time

import pytest

from cluster_reconciler import EventKind, JobsFailed, MachinesProvider, ProviderError
from cluster_reconciler.executors.machines import CommandAddress
from cluster_reconciler.executors.node.keeper.wall_time import (
    AFTER_RESUME_S,
    MachineEndWatcher,
    schedule_wall_time_stop,
    seconds_until_stop,
)
from cluster_reconciler.executors.node.machine import LEASE_VARIABLE
from cluster_reconciler.executors.providers.remote.agent.upload import Uploader
from cluster_reconciler.executors.providers.remote.machines import shared_disk
from cluster_reconciler.executors.providers.remote.machines.wall_times import (
    WallTimeWindow,
    staggered_stop_times,
)
from tests.kits.clouds.batch_kit import Batch
from tests.kits.clouds.expiry_kit import Site
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.usefixtures("own_state")

HOUR = 3600.0
WAITS = 'echo $CLUSTER_RECONCILER_NODE >> "$STARTS"; while :; do sleep 0.05; done'
SAVES = "trap 'sleep 0.2; echo saved >> state; echo last words; exit 0' TERM"
TRAINS = f"test -f state && exit 0; {SAVES}; {WAITS}"
"""It saves when it is stopped, and succeeds when it finds what it has saved."""


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path)
    yield made
    made.batch.end()


def told(cluster, part):
    """The text of the first such event; it is waited for."""
    return next(event.text for event in cluster.events(past=True) if part in event.text)


@pytest.mark.parametrize(
    ("limit", "stop_time", "early"),
    [(60, 10, 20), (60, 300, 30), (HOUR, 10, 190), (48 * HOUR, 120, 1020)],
)
def test_a_job_is_stopped_early_enough_before_its_wall_time_to_exit_and_have_its_outputs_fetched(
    limit, stop_time, early
):
    assert WallTimeWindow(0, limit, stop_time).latest_stop_time == limit - early


def test_a_job_resumed_after_being_suspended_past_its_wall_time_is_stopped_only_after_a_short_delay(
    tmp_path,
):
    wall_time, thawed = MachineEndWatcher(str(tmp_path)), time.monotonic() + HOUR
    schedule_wall_time_stop(str(tmp_path), -1)

    wall_time.tick(thawed)
    was_near = wall_time.is_near
    wall_time.tick(thawed + AFTER_RESUME_S)

    assert (was_near, wall_time.is_near) == (False, True)


def test_services_with_the_same_wall_time_are_scheduled_to_stop_at_staggered_times():
    nodes = [type("Node", (), {"name": f"w-{n}"})() for n in range(5)]
    terms = dict.fromkeys(nodes[:4], WallTimeWindow(0, 1000, 10))

    before = staggered_stop_times(terms, 4)
    del terms[nodes[3]]
    after = staggered_stop_times({**terms, nodes[4]: WallTimeWindow(800, 1800, 10)}, 4)

    assert [before[node] for node in nodes[:4]] == [940, 890, 840, 790]
    assert [after[node] for node in nodes[:3]] == [940, 890, 840]


@pytest.mark.process
def test_a_job_resumes_from_its_outputs_on_a_new_machine_when_its_wall_time_is_shortened(site):
    site.batch.time_left = HOUR
    with site.running(TRAINS) as cluster:
        site.await_starts(1)
        until(lambda: "time_left" in cluster.status().nodes[0].details, "it is shown")

        site.batch.change("m0", time_left=0.0)
        cluster.wait_finished(DEADLINE_S)

        assert "wall time, and resumes from its outputs" in told(cluster, "was stopped before")
    assert (site.output(), [*site.batch.machines], site.left()) == ("saved\n", ["m0", "m1"], [])


@pytest.mark.process
@pytest.mark.parametrize(
    ("command", "keys", "cause"),
    [
        pytest.param(f"trap 'exit 0' TERM; {WAITS}", {}, "without having written"),
        (TRAINS, {"restart": "never", "retries": None}, "raise that"),
    ],
    ids=["no progress", "never"],
)
def test_a_job_fails_at_its_wall_time_if_it_saved_no_progress_or_its_restarts_are_disabled(
    site, command, keys, cause
):
    with site.running(command, **keys) as cluster:
        site.await_starts(1)

        site.batch.change("m0", time_left=0.0)

        with pytest.raises(JobsFailed, match=f"wall time.*{cause}"):
            cluster.wait_finished(DEADLINE_S)
    assert [*site.batch.machines] == ["m0"]


@pytest.mark.process
def test_a_resumed_job_fails_if_it_reaches_its_wall_time_again_without_writing_new_outputs(site):
    with site.running(f"test -f state || {SAVES}; {WAITS}") as cluster:
        for count, machine in enumerate(("m0", "m1"), 1):
            site.await_starts(count)
            site.batch.change(machine, time_left=0.0)

        with pytest.raises(JobsFailed, match="without having written"):
            cluster.wait_finished(DEADLINE_S)


@pytest.mark.process
def test_a_gang_scheduled_job_that_hits_its_wall_time_resumes_even_if_only_one_node_saved_outputs(
    site,
):
    command = f"""test -f state && touch "$GO"
        test $CLUSTER_RECONCILER_ATTEMPT -gt 2 && exit 0; test $RANK = 0 && {SAVES}; {WAITS}"""
    site.batch.time_left = HOUR
    with site.running(command, count=2, together=True) as cluster:
        site.await_starts(2)

        site.batch.change(site.batch.of("job-1"), time_left=0.0)
        cluster.wait_finished(DEADLINE_S)

    assert (len(site.batch.machines), (site.folder / "go").exists()) == (4, True)


@pytest.mark.process
def test_extending_or_removing_the_wall_time_updates_the_jobs_scheduled_stop(site):
    site.batch.time_left = HOUR
    with site.running(WAITS):
        site.await_starts(1)
        [place] = map(str, site.places.iterdir())
        assert seconds_until_stop(place) < HOUR

        site.batch.change("m0", time_left=2 * HOUR)
        until(lambda: seconds_until_stop(place) > HOUR, "the stop is later")
        site.batch.change("m0", time_left=None)
        until(lambda: seconds_until_stop(place) is None, "no stop is planned")


@pytest.mark.process
def test_a_service_is_replaced_before_its_wall_time(site):
    with site.running(WAITS, restart=None, retries=None, outputs=None) as cluster:
        site.await_starts(1)

        site.batch.change("m0", time_left=0.0)

        assert told(cluster, "was stopped before its machine's wall time")
        site.await_starts(2)
    assert site.left() == []


@pytest.mark.process
@pytest.mark.parametrize("has_disk", [True, False])
def test_a_preempted_job_resumes_from_the_outputs_saved_during_termination(site, has_disk):
    site.batch = site.batch if has_disk else Batch(shared_disk=None)
    with site.running(TRAINS, retries=1) as cluster:
        site.await_starts(1)

        site.batch.terminate("m0", "it was preempted", cuts_links=has_disk)
        cluster.wait_finished(DEADLINE_S)

        assert told(cluster, "it was preempted" if has_disk else "its machine")
    assert (site.output(), [*site.batch.machines]) == ("saved\n", ["m0", "m1"])


def succeed_unwatched(site):
    """The reconciler leaves, the job succeeds, and then its machine ends."""
    command = 'echo x >> "$STARTS"; until test -f "$GO"; do sleep 0.02; done; echo 42 | tee state'
    with site.running(command) as cluster:
        site.await_starts(1)
        cluster.close(drain=False)
    (site.folder / "go").touch()
    until(site.has_ended, "it ends")
    site.batch.kill("m0", "no reconciler was there")
    return command


@pytest.mark.process
@pytest.mark.parametrize(
    "is_listed",
    [True, False],
)
def test_a_batch_job_that_succeeded_while_the_reconciler_was_down_is_not_rerun(site, is_listed):
    command = succeed_unwatched(site)
    if not is_listed:
        site.batch.machines.clear()

    with site.running(command) as cluster:
        cluster.wait_finished(DEADLINE_S)

    assert (site.starts(), site.output(), site.lines, site.left()) == (["x"], "42\n", ["42"], [])


@pytest.mark.process
def test_a_job_that_reaches_its_wall_time_while_no_reconciler_runs_does_not_use_up_a_retry(site):
    site.batch.time_left = HOUR
    with site.running(TRAINS) as cluster:
        site.await_starts(1)
        cluster.close(drain=False)
    schedule_wall_time_stop(str(next(site.places.iterdir())), 0)
    until(site.has_ended, "its keeper has stopped it")
    site.batch.kill("m0", "it has reached its wall time")

    with site.running(TRAINS) as cluster:
        cluster.wait_finished(DEADLINE_S)

    assert (site.output(), "last words" in site.lines, site.left()) == ("saved\n", True, [])


@pytest.mark.process
def test_outputs_and_last_log_lines_are_recovered_from_the_shared_disk_after_a_host_failure(site):
    late = 'until test -f "$GO"; do sleep 0.02; done; echo two; touch state'
    command = f'test -f state && exit 0; echo one; echo x >> "$STARTS"; {late}; exec sleep 1000'
    with site.running(command, retries=1) as cluster:
        site.await_starts(1)
        cluster.close(drain=False)
    (site.folder / "go").touch()
    until(lambda: "two" in next(site.places.glob("*/stdout.log")).read_text(), "it prints")
    until(lambda: [*site.places.glob("*/*/state")], "it saves")
    site.batch.kill("m0", "its node has failed")

    with site.running(command, retries=1) as cluster:
        cluster.wait_finished(DEADLINE_S)

        assert told(cluster, "its node has failed")
    assert (site.starts(), site.lines, site.left()) == (["x"], ["one", "two"], [])


@pytest.mark.process
def test_gc_on_a_shared_disk_removes_a_stale_node_folder_but_keeps_its_outputs(site):
    succeed_unwatched(site)
    [place] = site.places.iterdir()
    site.batch.machines.clear()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={LEASE_VARIABLE: str(place)}) as own:
        early, late = site.provider(), site.provider()
        try:
            in_use = early.list_leases(1)
            os.utime(place / "beat", (0, 0))
            runs, [lease] = late.list_runs(), late.list_leases(1)
            until(lambda: late.destroy_lease(lease.identity, lease.lease.handle), "it is gone")
            [named], of_another_run = late.kept_of(1), late.kept_of(2)
        finally:
            early.close()
            late.close()

        assert (in_use, runs, site.left(), own.poll()) == ([], [1], ["kept"], None)
    assert (site.places / "kept" / place.name / "state").read_text() == "42\n"
    assert named.endswith(f":{site.places}/kept/{place.name}") and not of_another_run


@pytest.mark.process
def test_a_failed_output_download_explains_that_the_login_host_cannot_see_the_state_folder(
    site, monkeypatch
):
    monkeypatch.setenv("HOME", str(site.folder / "node"))
    # The job does not see the folder of the login host.
    site.batch = Batch(CommandAddress(("env", "HOME=/dev/null/login"), name="login"))
    site.provider = lambda: MachinesProvider(site.batch, state_dir="~/state")
    with site.running(WAITS) as cluster:
        site.await_starts(1)

        site.batch.kill("m0", "its node has failed")

        assert "is not on login; set state_dir" in told(cluster, "were not fetched")


@pytest.mark.process
def test_a_machine_whose_state_dir_cannot_be_created_is_released(site):
    (site.folder / "home").touch()
    with site.running(WAITS) as cluster:
        blocked = next(one for one in cluster.events(past=True) if one.kind is EventKind.BLOCKED)

        until(lambda: not site.batch.machines["m0"].alive, "it is cancelled")
    assert "(state_dir) cannot be used" in blocked.text


@pytest.mark.process
def test_an_interrupted_checkpoint_upload_does_not_overwrite_the_saved_checkpoint(
    site, monkeypatch
):
    async def cut_off(uploader, _make):
        (work := site.places / uploader._node["name"] / "work").mkdir(exist_ok=True)
        (work / "state").write_text("sa")
        raise ProviderError("the copy is cut off")

    monkeypatch.setattr(Uploader, "upload_tree", cut_off)
    with site.running(TRAINS, retries=1) as cluster:
        site.await_starts(1)

        site.batch.terminate("m0", "it was preempted", cuts_links=True)

        with pytest.raises(JobsFailed, match="the copy is cut off"):
            cluster.wait_finished(DEADLINE_S)
        assert cluster.status().nodes[0].outputs == str(site.folder / "outputs" / "job-0")
    assert (site.output(), site.left()) == ("saved\n", [])


@pytest.mark.process
def test_a_suspended_job_does_not_hold_up_the_end_of_the_run(site, monkeypatch):
    monkeypatch.setattr(shared_disk, "IDLE_S", 0.0)
    with site.running(f"echo 1 > state; {WAITS}") as cluster:
        site.await_starts(1)

        site.batch.suspend("m0")
        until(lambda: "suspended" in str(cluster.status().nodes[0].waits_for), "it shows")

    assert told(cluster, "job-0 is not waited for: it is suspended")
    assert (site.output(), site.batch.machines["m0"].alive) == ("1\n", False)
