"""How `MachinesProvider` treats the machines of a scheduler: queues, listings, causes, outages."""

import os
import signal
from contextlib import suppress
from datetime import timedelta
from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, EventKind, MachinesProvider, ProviderError
from cluster_reconciler.actors.runs.manager.changes import provisioning_errors
from cluster_reconciler.actors.runs.manager.startup import TimeLimit
from cluster_reconciler.actors.runtime.errors import JobsFailed
from cluster_reconciler.executors.conformance import ProviderLaws, Subject
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.providers.remote.agent import link, node
from cluster_reconciler.executors.providers.remote.batch import queue_poller
from cluster_reconciler.executors.providers.remote.batch import scheduler as source
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines import listing, orders
from cluster_reconciler.messages import Lifecycle
from cluster_reconciler.messages.codes import AT_SCHEDULER, WaitKind
from tests.kits.clocks import SteppedClock
from tests.kits.clouds.machines_kit import RETRY, Told, attempt, failures, providing, spec
from tests.kits.clouds.queue_kit import Scheduler, running, waits
from tests.kits.ssh.ssh_kit import failure, first, restarts, workers
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

IN_QUEUE = {"the scheduler: Resources"}


@pytest.fixture(autouse=True)
def quick_reconnects(own_state, monkeypatch):
    monkeypatch.setattr(node, "RECONNECT_S", 0.2)


@pytest.fixture
def hasty(monkeypatch):
    for name in "GAP_MIN_S", "GAP_MAX_S", "IDLE_S", "QUIET_S", "TICK_S":
        monkeypatch.setattr(queue_poller, name, 0.03)
    monkeypatch.setattr(listing, "GAP_S", 0.01)
    monkeypatch.setattr(link, "PAUSE_MAX_S", 0.1)
    monkeypatch.setattr(queue_poller, "REPORT_AFTER_S", 0)
    monkeypatch.setattr(orders, "ASK_MIN_S", 0.02)


def await_listings(scheduler, count):
    enough = scheduler.calls["list"] + count
    until(lambda: scheduler.calls["list"] >= enough, f"{count} more listings")


def events(cluster, kind):
    """Of a cluster that is closed."""
    return [event.text for event in cluster.events(past=True) if event.kind is kind]


# -- the wait -------------------------------------------------------------------------------------


def wait_kinds(cluster):
    return {node.wait_kind for node in cluster.status().nodes}


@pytest.mark.slow
def test_queued_nodes_are_not_resubmitted_after_a_scheduler_outage_and_a_reconciler_restart(
    monkeypatch, tmp_path, hasty
):
    clock = SteppedClock()
    clock.drive_clusters(monkeypatch)
    scheduler, store = Scheduler(tmp_path, is_full=True), tmp_path / "store.json"
    provider = MachinesProvider(scheduler, unattended=60)
    earlier = Cluster.start(workers(3), providers=[provider], retry=RETRY, store=store)
    until(lambda: waits(earlier) == IN_QUEUE, "they are queued")
    clock.outlast(earlier, RETRY.endpoint_timeout)
    earlier.close(drain=False)
    assert (
        events(earlier, EventKind.PROGRESS).count("group w waits for the scheduler: Resources") == 1
    )

    scheduler.is_away = True
    with running(scheduler, workers(3), retry=RETRY, store=store) as cluster:
        until(lambda: waits(cluster) == {source.SERVER_WAIT.what}, "it shows")
        clock.outlast(cluster, RETRY.endpoint_timeout)
        scheduler.is_away = False
        until(lambda: waits(cluster) == IN_QUEUE, "the server is back")

        assert (failures(cluster), scheduler.calls["create"]) == ([], 3)
    assert scheduler.held() == []


@pytest.mark.slow
def test_the_default_timeout_of_the_up_command_pauses_while_nodes_are_queued(tmp_path, hasty):
    scheduler, limit = Scheduler(tmp_path, is_full=True), timedelta(seconds=0.2)
    with running(scheduler, workers(1)) as cluster:
        until(lambda: waits(cluster) == IN_QUEUE, "it is queued")
        default, given = TimeLimit(limit, is_default=True), TimeLimit(limit)
        default.begin(for_jobs=False)
        given.begin(for_jobs=False)
        until(lambda: given.has_just_passed(cluster), "the time has passed")
        assert not default.has_just_passed(cluster)


def test_a_queued_machine_that_can_never_start_is_reported_as_an_error_and_is_not_resubmitted(
    tmp_path, hasty, monkeypatch
):
    monkeypatch.setattr(provisioning_errors, "GRACE_S", 0)
    scheduler, stuck = (
        Scheduler(tmp_path, is_full=True),
        provisioning_errors.ProvisioningErrorMonitor(),
    )
    with running(scheduler, workers(3)) as cluster:
        until(lambda: waits(cluster) == IN_QUEUE, "they are queued")

        for job in scheduler.jobs:
            scheduler.change(job, never_starts=True, waiting="PartitionTimeLimit; lower `time`")
        until(lambda: wait_kinds(cluster) == {WaitKind.NEVER_STARTS}, "it shows")
        stuck.record_event(
            next(e for e in cluster.events(past=True) if e.kind is EventKind.BLOCKED), cluster
        )
        stuck.check_blocked_nodes(cluster, print)

        assert stuck.refusal.endswith("its machine cannot start: PartitionTimeLimit; lower `time`")
        assert len(failures(cluster)) == 1
        for job in scheduler.jobs:
            scheduler.change(job, never_starts=False, waiting="Resources")
        until(lambda: waits(cluster) == IN_QUEUE, "it is in the queue again")
        assert (scheduler.calls["create"], scheduler.calls["destroy"]) == (3, 0)


def test_a_machine_that_can_never_start_ends_the_run_although_its_reason_was_briefly_missing(
    tmp_path, hasty, monkeypatch
):
    # given a machine that was reported, only once, as unable to start
    monkeypatch.setattr(provisioning_errors, "GRACE_S", 0)
    monkeypatch.setattr(provisioning_errors, "CHECK_INTERVAL_S", 0)
    scheduler = Scheduler(tmp_path, is_full=True)
    monitor = provisioning_errors.ProvisioningErrorMonitor()
    with running(scheduler, workers(1)) as cluster:
        until(lambda: waits(cluster) == IN_QUEUE, "it is queued")
        scheduler.change(*scheduler.jobs, never_starts=True, waiting="no Python")
        blocked = next(e for e in cluster.events(past=True) if e.kind is EventKind.BLOCKED)
        monitor.record_event(blocked, cluster)

        # when one check sees a status without that reason, and the next check sees it again
        status = cluster.status()
        gap = replace(status, nodes=(replace(status.nodes[0], wait_kind=WaitKind.POLL),))
        monitor.check_blocked_nodes(Mock(is_draining=False, status=lambda **_: gap), print)
        assert monitor.refusal is None
        monitor.check_blocked_nodes(cluster, print)

        # then
        assert monitor.refusal.endswith("its machine cannot start: no Python")


def test_scaling_down_cancels_a_queued_node_without_waiting_for_the_next_poll(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(queue_poller.QueuePoller, "seconds_to_next_lookup", lambda *_: 3600)
    scheduler = Scheduler(tmp_path, is_full=True)
    with running(scheduler, workers(2)) as cluster:
        until(lambda: wait_kinds(cluster) <= AT_SCHEDULER, "they are looked up")

        cluster.update_desired(workers(1))

        until(lambda: len(scheduler.held()) == 1, "one is cancelled")


def test_at_the_schedulers_submit_limit_only_one_node_of_the_group_retries_and_other_groups_proceed(
    paused_clock, tmp_path
):
    scheduler, told = Scheduler(tmp_path, is_full=True), Told()
    scheduler.refuses = lambda name: "the submit limit is reached" * name.startswith("w-")
    other = replace(attempt(999), node="other-0")
    with providing(scheduler, told) as provider:

        def admitted():
            return [n for n in range(200) if not provider.prepare_lease(attempt(n), spec(), 0)]

        assert provider.prepare_lease(attempt(0), spec(), 0) is None
        with pytest.raises(Throttled):
            provider.create_lease(attempt(0), spec())

        assert admitted() == []
        assert set(told.waiting.values()) == {"the scheduler: the submit limit is reached"}
        assert provider.prepare_lease(other, spec(), 0) is None
        paused_clock.advance(orders.PAUSE_S)
        assert admitted() == [0]


@pytest.mark.slow
def test_nodes_blocked_by_the_schedulers_submit_limit_are_queued_once_the_limit_is_lifted(
    tmp_path, hasty
):
    scheduler = Scheduler(tmp_path, is_full=True)
    scheduler.refuses = lambda _name: "the submit limit is reached" * (len(scheduler.held()) >= 2)
    with running(scheduler, workers(6)) as cluster:
        both = {*IN_QUEUE, "the scheduler: the submit limit is reached"}
        until(lambda: waits(cluster) == both, "two are queued")

        scheduler.refuses = lambda _name: ""

        until(lambda: waits(cluster) == IN_QUEUE, "all are queued")
        assert (failures(cluster), len(scheduler.jobs)) == ([], 6)


# -- listings -------------------------------------------------------------------------------------


def test_a_burst_of_creates_and_destroys_triggers_no_extra_scheduler_listings(
    tmp_path, monkeypatch
):
    for name in "QUIET_S", "GAP_MAX_S", "IDLE_S":  # They are one series on any machine.
        monkeypatch.setattr(queue_poller, name, 600)
    scheduler = Scheduler(tmp_path, is_full=True)
    monkeypatch.setattr(source, "CONFIRM_S", 0)
    with providing(scheduler) as provider:
        leases = {attempt(n): provider.create_lease(attempt(n), spec()).lease for n in range(200)}

        assert all(provider.lookup_endpoint(*one).is_queued for one in leases.items())
        assert all(provider.find_lease(one) for one in leases)
        assert not any(provider.destroy_lease(key, one.handle) for key, one in leases.items())
        assert provider.list_leases(1) == []
        assert all(provider.destroy_lease(key, one.handle) for key, one in leases.items())

    assert scheduler.calls == {"create": 200, "destroy": 200, "list": 1}


def test_a_long_poll_interval_is_respected_and_does_not_delay_shutdown(tmp_path):
    scheduler = Scheduler(tmp_path, poll_interval=NEVER_S)
    with running(scheduler, workers(3), lease_check=0.02) as cluster:
        shown = {"the scheduler: its next listing (poll_interval)"}
        until(lambda: waits(cluster) == shown, "they wait")

    assert (scheduler.held(), scheduler.calls["list"]) == ([], 1)
    assert (cluster.possibly_left(), events(cluster, EventKind.WARNING)) == ((), [])


def test_a_stop_repeats_a_listing_out_of_turn_until_one_succeeds(tmp_path, monkeypatch):
    # given a job that may have started by itself since the last listing, and an outage
    scheduler = Scheduler(tmp_path, poll_interval=NEVER_S, is_full=True)
    with providing(scheduler) as provider:
        provider.list_leases(1)
        machine = provider.create_lease(attempt(0), spec()).lease.lease_id
        provider._source.records[attempt(0)].has_stored_start = True
        locate = partial(
            provider._source._refresh_self_started_job, provider._source.records[attempt(0)]
        )
        scheduler.is_away = True
        monkeypatch.setattr(listing, "RETRY_AFTER_ERROR_S", NEVER_S)
        for _ in range(3):
            with pytest.raises(ProviderError, match="does not list the node's machine yet"):
                locate()
        assert scheduler.calls["list"] == 2

        # when
        scheduler.is_away = False
        monkeypatch.setattr(listing, "RETRY_AFTER_ERROR_S", 0)
        for _ in range(3):
            locate()

        # then
        assert (scheduler.held(), scheduler.calls["list"]) == ([machine], 3)


@pytest.mark.process
def test_a_stop_that_cannot_reach_its_job_lists_once_out_of_turn(tmp_path, monkeypatch):
    # given a connected job that is cancelled long before the next listing
    scheduler = Scheduler(tmp_path, poll_interval=NEVER_S)
    with providing(scheduler) as provider:
        machine = provider.create_lease(attempt(0), spec()).lease.lease_id
        source, record = provider._source, provider._source.records[attempt(0)]
        until(lambda: source.lookup_endpoint(attempt(0), machine).endpoint, "it is connected")
        scheduler.end(machine, "it was cancelled")
        until(lambda: not record.is_connected, "its link is down")
        monkeypatch.setattr(source.leases, "stop", Mock(side_effect=link.Unreachable("no job")))

        # when
        for _ in range(3):
            with pytest.raises(link.Unreachable):
                source.stop(attempt(0), machine, 1)

        # then
        assert "it was cancelled" in record.cause
        assert scheduler.calls["list"] == 2


def test_cleaning_up_a_leftover_job_asks_the_scheduler_for_its_job_list_only_once(tmp_path):
    scheduler = Scheduler(tmp_path, poll_interval=NEVER_S, is_full=True)
    scheduler.create("a", MachinesProvider(scheduler)._ownership.tags(attempt(0)), None)
    with providing(scheduler) as provider:
        (left,) = provider.list_leases(*provider.list_runs())

        assert provider.destroy_lease(left.identity, left.lease.handle)

    assert (scheduler.held(), scheduler.calls["list"]) == ([], 1)


def test_the_outcome_of_a_crashed_job_submission_is_unknown_until_the_next_scheduler_poll(
    tmp_path,
):
    scheduler = Scheduler(tmp_path, poll_interval=NEVER_S)
    scheduler.create = lambda *_: 1 / 0
    with providing(scheduler) as provider:
        provider.list_leases(1)
        with pytest.raises(ProviderError):
            provider.create_lease(attempt(0), spec())

        with pytest.raises(Throttled, match="whether its request was accepted"):
            provider.find_lease(attempt(0))


def test_a_restarted_provider_ignores_a_nodes_ended_batch_job_and_submits_a_new_job(
    tmp_path, hasty
):
    scheduler = Scheduler(tmp_path, is_full=True)
    with providing(scheduler) as earlier:
        earlier.create_lease(attempt(0), spec())
    scheduler.end("j0", "it was cancelled")

    with providing(scheduler) as provider:
        assert (provider.list_runs(), provider.list_leases(1)) == ([], [])
        assert provider.find_lease(attempt(0)) is None
        lease = provider.create_lease(attempt(0), spec()).lease
        provider.lookup_endpoint(attempt(0), lease)
        assert [one.lease for one in provider.list_leases(1)] == [lease]

    assert (lease.lease_id, scheduler.calls["destroy"]) == ("j1", 0)


@pytest.mark.proof
def test_the_scheduler_is_polled_no_more_often_for_200_queued_nodes_than_for_2(tmp_path):
    def listings(count):
        scheduler, began = Scheduler(tmp_path, is_full=True), monotonic()
        with running(scheduler, workers(count), debug_invariants=False):
            until(lambda: monotonic() > began + 30, "half a minute has passed")
        assert scheduler.held() == []
        return scheduler.calls["list"]

    assert listings(200) <= listings(2)


@pytest.mark.proof
class TestLaws(ProviderLaws):
    @pytest.fixture
    def subject(self, tmp_path):
        scheduler = Scheduler(tmp_path)
        return Subject(lambda: MachinesProvider(scheduler, unattended=60), quiet_time=0.2)


# -- causes ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_listed", [True, False])
def test_a_node_fails_with_the_reason_when_someone_else_cancels_its_queued_scheduler_job(
    tmp_path, hasty, is_listed
):
    scheduler = Scheduler(tmp_path, is_full=True)
    with running(scheduler, workers(1)) as cluster:
        until(lambda: waits(cluster) == IN_QUEUE, "it is queued")

        if is_listed:
            scheduler.end("j0", "it was cancelled by alice")
        else:
            del scheduler.jobs["j0"]

        assert ("cancelled by alice" if is_listed else "it was deleted") in failure(cluster)


@pytest.mark.process
@pytest.mark.parametrize("hears_first", ["keeper", "command"])
def test_exit_code_zero_during_preemption_does_not_count_as_success(
    tmp_path, hears_first, monkeypatch
):
    monkeypatch.setattr(queue_poller, "CAUSE_WAIT_S", NEVER_S)
    scheduler, pids = Scheduler(tmp_path), tmp_path / "pids"
    command = f"trap 'exit 0' TERM; echo $PPID $$ > {pids}; sleep 1000 & wait"
    with running(scheduler, workers(1, command, lifecycle=Lifecycle(restart="never"))) as cluster:
        until(lambda: pids.exists() and pids.read_text(), "it runs")
        keeper, shell = map(int, pids.read_text().split())

        if hears_first == "command":
            with scheduler.lock:
                scheduler.change("j0", alive=False, cause="it was preempted")
                os.kill(shell, signal.SIGTERM)
        else:  # As a kubelet does, which tells the server afterwards.
            os.kill(keeper, signal.SIGTERM)
            until(lambda: "the cause" in str(waits(cluster)), "the end is heard")
            scheduler.change("j0", alive=False, cause="it was preempted")

        with pytest.raises(JobsFailed, match="its machine j0 has stopped: it was preempted"):
            cluster.wait_finished(DEADLINE_S)


@pytest.mark.process
@pytest.mark.parametrize("times_out", ["while offline", "once reconnected"])
def test_a_killed_job_fails_with_the_cause_that_was_listed_while_its_machine_was_offline(
    tmp_path, hasty, monkeypatch, times_out
):
    monkeypatch.setattr(queue_poller, "CAUSE_WAIT_S", NEVER_S)
    scheduler, keeper = Scheduler(tmp_path), tmp_path / "keeper"
    provider = MachinesProvider(scheduler, lost_after=NEVER_S)
    command = f"echo $PPID > {keeper}; exec sleep 1000"
    shape = workers(1, command, lifecycle=Lifecycle(restart="never"))
    with Cluster.start(shape, providers=[provider], retry=RETRY) as cluster:
        until(lambda: keeper.exists() and keeper.read_text(), "it runs")
        (connection,) = provider._links.connected_links()
        os.kill(int(keeper.read_text()), signal.SIGTERM)
        until(lambda: "the cause" in str(waits(cluster)), "the end is heard")
        scheduler.cut("j0")
        until(lambda: not connection.up.is_set(), "it is cut off")
        scheduler.change("j0", alive=False, is_offline=True, cause="it ran out of memory")
        await_listings(scheduler, 2)

        if times_out == "while offline":
            monkeypatch.setattr(queue_poller, "CAUSE_WAIT_S", 0)
            await_listings(scheduler, 3)
        with scheduler.lock:  # No further listing can bring the cause.
            scheduler.start("j0")
            if times_out == "once reconnected":
                until(connection.up.is_set, "it answers again")
                monkeypatch.setattr(queue_poller, "CAUSE_WAIT_S", 0)

            assert "its machine j0 has stopped: it ran out of memory" in failure(cluster)


@pytest.mark.process
def test_a_successful_job_returns_its_machine_to_the_batch_scheduler(tmp_path):
    scheduler = Scheduler(tmp_path)
    with running(scheduler, workers(1, "true", lifecycle=Lifecycle(restart="never"))) as cluster:
        (job,) = cluster.wait_finished(DEADLINE_S).nodes

    assert (job.result, scheduler.held()) == ("succeeded", [])


@pytest.mark.process
def test_a_node_evicted_by_the_scheduler_fails_even_if_it_is_still_reachable(tmp_path, hasty):
    scheduler = Scheduler(tmp_path)
    with running(scheduler, workers(1)) as cluster:
        cluster.wait_converged(DEADLINE_S)

        scheduler.change("j0", alive=False, cause="it was evicted")

        assert "its machine j0 has stopped: it was evicted" in failure(cluster)


@pytest.mark.process
def test_a_gang_members_cancellation_is_reported_while_another_member_is_still_queued(
    tmp_path, hasty
):
    scheduler = Scheduler(tmp_path, is_full=True)
    gang = Lifecycle(restart="on-failure", together=True)
    with running(scheduler, workers(2, lifecycle=gang)) as cluster:
        until(lambda: waits(cluster) == IN_QUEUE, "they are queued")
        scheduler.start("j0")
        until(lambda: any(one.host for one in cluster.status().nodes), "one has a login")

        scheduler.end("j0", "it was cancelled by alice")

        assert "it was cancelled by alice" in failure(cluster)


# -- silence --------------------------------------------------------------------------------------


@pytest.mark.process
def test_a_scheduler_outage_gives_a_single_warning_and_replaces_no_machine(tmp_path, hasty):
    scheduler = Scheduler(tmp_path)
    with running(scheduler, workers(2), lease_check=0.05) as cluster:
        cluster.wait_converged(DEADLINE_S)

        scheduler.is_away = True
        for job in scheduler.jobs:
            scheduler.cut(job)
        until(lambda: all(one.unreachable for one in cluster.status().nodes), "they are cut")
        first(cluster, EventKind.WARNING, "the server is away")
        await_listings(scheduler, 5)
        assert len(cluster.status().warnings) == 1
        for job in scheduler.jobs:
            scheduler.start(job)
        until(lambda: not any(one.unreachable for one in cluster.status().nodes), "they answer")
        scheduler.is_away = False

        until(lambda: not cluster.status().warnings, "the warning ends")
        assert (restarts(cluster), len(scheduler.jobs)) == (0, 2)


@pytest.mark.process
def test_a_node_suspended_by_the_scheduler_is_not_declared_lost_however_long_it_is_unreachable(
    clock, tmp_path, hasty
):
    scheduler = Scheduler(tmp_path)
    with running(scheduler, workers(1)) as cluster:
        cluster.wait_converged(DEADLINE_S)
        scheduler.change("j0", waiting="it is suspended", is_queued=True)
        scheduler.cut("j0")
        until(lambda: waits(cluster) == {"the scheduler: it is suspended"}, "it shows")

        clock.advance(2 * NEVER_S)
        await_listings(scheduler, 5)
        scheduler.start("j0")

        until(lambda: waits(cluster) == {None}, "it answers")
        assert (failures(cluster), restarts(cluster)) == ([], 0)


@pytest.mark.process
def test_an_output_download_error_says_whether_the_scheduler_is_unreachable(tmp_path, hasty):
    scheduler = Scheduler(tmp_path)
    provider = MachinesProvider(scheduler, lost_after=60, unattended=3600)
    with Cluster.start(workers(1), providers=[provider], retry=RETRY) as cluster:
        cluster.wait_converged(DEADLINE_S)
        [held] = provider.list_leases(1)

        def fault():
            with pytest.raises(ProviderError) as raised:
                provider.fetch_outputs(held.identity, held.lease, ["a"], str(tmp_path / "out"))
            return raised.value.error

        scheduler.cut("j0")
        until(lambda: cluster.status().nodes[0].unreachable, "it is cut")
        assert not fault().is_away
        scheduler.is_away = True
        assert "get 1h (`unattended`)" in first(cluster, EventKind.WARNING, "the server is away")
        assert fault().is_away

        scheduler.start("j0")
        scheduler.is_away = False
        # This scheduler ends no process, so only a drain over the link stops the node.
        until(lambda: not cluster.status().nodes[0].unreachable, "it answers again")


@pytest.mark.process
@pytest.mark.parametrize("outage", ["server", "suspension"])
def test_reconnection_is_immediate_when_a_scheduler_outage_or_suspension_ends(
    tmp_path, hasty, monkeypatch, outage
):
    monkeypatch.setattr(link, "RELAYED_FIRST_PAUSE_S", 3600)
    scheduler = Scheduler(tmp_path)
    with running(scheduler, workers(1)) as cluster:
        cluster.wait_converged(DEADLINE_S)
        scheduler.is_away = outage == "server"
        scheduler.change("j0", is_queued=outage == "suspension")
        scheduler.cut("j0")
        until(lambda: cluster.status().nodes[0].unreachable, "it is cut")
        await_listings(scheduler, 2)

        scheduler.start("j0")
        scheduler.is_away = False

        until(lambda: waits(cluster) == {None}, "it answers")


@pytest.mark.process
def test_a_stop_beside_a_destroy_opens_no_connection_that_would_keep_the_machine_up(tmp_path):
    # given a machine that its scheduler is slow to end
    scheduler = Scheduler(tmp_path)
    scheduler.destroy = lambda _machine: False
    with providing(scheduler) as provider:
        lease = provider.create_lease(attempt(0), spec()).lease
        until(lambda: provider.lookup_endpoint(attempt(0), lease).endpoint, "it answers")
        assert not provider.destroy_lease(attempt(0), lease.handle)

        # when
        with suppress(ProviderError):
            provider.stop_command(attempt(0), lease, 1)

        # then
        assert not provider._links.connected_links()
