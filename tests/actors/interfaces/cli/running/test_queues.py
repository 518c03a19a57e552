"""When a change leaves its nodes to a scheduler's queue."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cluster_reconciler import NotReady
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.running.reporting import print_summary
from cluster_reconciler.actors.runs.control.api.jobs import nodes_blocking_startup
from cluster_reconciler.actors.runs.control.api.reports import NodeView, RunInfo, RunStatus
from cluster_reconciler.actors.runs.control.client import waiting
from cluster_reconciler.messages import WaitKind

IN_QUEUE = NodeView(
    "a-0",
    "a",
    "lab",
    "starting",
    waits_for="the scheduler: job 7 is queued (Priority)",
    wait_kind=WaitKind.QUEUE,
)
RUNS_AT = 100


def status_of(*nodes, converged=False):
    run = RunInfo("x", "1-a", "/nowhere", "running", 1, wanted=len(nodes), running=0)
    return RunStatus(run, datetime.now(UTC), nodes=nodes, converged=converged)


@pytest.fixture
def seconds_waited(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    clock.sleep = lambda _: setattr(clock, "now", clock.now + 1)
    monkeypatch.setattr(waiting, "time", clock)

    def wait(*nodes, timeout=None, leaves_queues=True):
        run = SimpleNamespace(
            status=lambda: status_of(*nodes, converged=clock.now >= RUNS_AT),
            report_events=lambda _: [],
            progress=None,
        )
        waiting.wait_after_change(run, None, timeout, leaves_queues=leaves_queues)
        return clock.now

    return wait


@pytest.mark.parametrize(
    ("state", "kind", "seconds"),
    [
        ("running", None, 10),
        ("queued", WaitKind.AFTER, 10),
        ("starting", WaitKind.NAMED_NODES, 10),
        ("starting", WaitKind.GANG, 10),
        ("starting", WaitKind.OTHER, RUNS_AT),
        ("starting", WaitKind.SCHEDULER, RUNS_AT),
    ],
)
def test_cli_stops_waiting_for_startup_when_all_remaining_nodes_are_blocked_by_a_schedulers_queue(
    seconds_waited, state, kind, seconds
):
    assert seconds_waited(IN_QUEUE, NodeView("b-0", "b", "lab", state, wait_kind=kind)) == seconds


def test_cli_treats_a_job_group_as_started_once_any_of_its_tasks_has_started(seconds_waited):
    begun = NodeView("b-0", "b", "lab", "succeeded", is_job=True, result="succeeded")
    coming = NodeView("b-1", "b", "lab", "starting", is_job=True)

    assert nodes_blocking_startup([IN_QUEUE, coming]) == [IN_QUEUE, coming]
    assert nodes_blocking_startup([IN_QUEUE, begun, coming]) == [IN_QUEUE]
    assert seconds_waited(IN_QUEUE, begun, coming) == 10


def test_cli_keeps_waiting_for_startup_when_one_job_is_queued_and_another_was_refused_a_machine():
    queued = replace(IN_QUEUE, is_job=True, machine="7")
    refused = NodeView("b-0", "b", "lab", "starting", is_job=True, error="503")

    assert nodes_blocking_startup([queued, refused]) == [queued, refused]


def test_startup_waits_for_a_finishing_job_only_if_the_job_is_being_removed():
    leaving = NodeView("b-0", "b", "lab", "finishing", is_job=True)

    assert nodes_blocking_startup([leaving]) == []
    assert nodes_blocking_startup([leaving], unwanted={"b-0"}) == [leaving]


def test_cli_stops_waiting_for_a_rolling_update_that_is_blocked_by_a_node_in_a_schedulers_queue(
    seconds_waited,
):
    old = NodeView("a-1", "a", "lab", "running", waits_for="its turn", wait_kind=WaitKind.TURN)

    assert nodes_blocking_startup([old]) == [old]
    assert seconds_waited(IN_QUEUE, old) == 10


@pytest.mark.usefixtures("seconds_waited")
@pytest.mark.parametrize(
    "change", [{"starts_alone": True}, {"state": "running"}, {"error": "sbatch has failed"}]
)
def test_a_start_with_passes_waits_until_its_first_jobs_are_submitted(change):
    # given a job whose start is still being stored, and a later job
    first = NodeView("a-0", "a", "lab", "starting", is_job=True, wait_kind=WaitKind.OTHER)
    looks = [first], [first], [replace(first, **change), replace(first, node="a-1")]
    info = replace(status_of().run, scheduled=True, pid=1)
    statuses = [replace(status_of(*nodes), run=info, started=True) for nodes in looks]
    run = SimpleNamespace(status=iter(statuses).__next__, report_events=lambda _: [], progress=None)

    # then
    assert waiting.wait_after_change(run, None, None, leaves_queues=True) is statuses[-1]


def test_wait_command_keeps_waiting_for_nodes_in_a_scheduler_queue(seconds_waited):
    assert seconds_waited(IN_QUEUE, leaves_queues=False) == RUNS_AT


def test_waiting_for_nodes_in_a_providers_queue_raises_not_ready_when_the_given_timeout_expires(
    seconds_waited,
):
    with pytest.raises(NotReady, match="timed out"):
        seconds_waited(IN_QUEUE, timeout=timedelta(seconds=50))


def test_the_printed_run_summary_lists_queued_nodes_with_the_schedulers_reason_for_the_wait(capsys):
    options = SimpleNamespace(json=False, quiet=False)

    code = print_summary(status_of(IN_QUEUE), options, Output(colour=False))

    said = capsys.readouterr().err.splitlines()
    assert (code, said[:2]) == (0, ["1 node is queued:", "  a-0: job 7 is queued (Priority)"])
    assert "`status" in said[2] and "`wait" in said[2]


def test_a_start_waits_for_a_service_that_waits_for_room_in_its_list_but_not_for_such_a_task():
    worker = NodeView("w-0", "w", "", "queued", wait_kind=WaitKind.PROVIDER)
    task = NodeView("t-0", "t", "", "queued", is_job=True, wait_kind=WaitKind.PROVIDER)

    assert nodes_blocking_startup([worker, task]) == [worker]
