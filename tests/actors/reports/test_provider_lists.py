"""What the status and the events say about a job that lists providers."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.interfaces.cli.up.live_table import table_lines
from cluster_reconciler.actors.reports.events import EventKind, state_word
from cluster_reconciler.actors.reports.provider_lists import listed_provider_text
from cluster_reconciler.actors.runs.control.api.costs import cost_line
from cluster_reconciler.actors.runs.control.api.reports import SpendView
from cluster_reconciler.actors.runs.control.run_dir.summaries import JobRow, build_result_table
from cluster_reconciler.actors.runs.manager.status_view import nodes_yet_to_start
from cluster_reconciler.actors.runtime.monitors.notices import ProviderNotices
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.machines import NoRoom, Throttled
from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.messages import Step, WaitKind
from cluster_reconciler.messages.group import ListedProvider
from tests.kits.decider.several_providers import Several, entry, sweep


def world_of(count, wait=600, services=(), **keys):
    """Return a sweep on `lab` and `cloud`, which each hold one task.  `cloud` has the wait."""
    group = Group("t", count=count, command="work", provider="lab", restart="never", **keys)
    lab = ListedProvider("lab", group.shape, group.boot, parallel=1)
    cloud = replace(lab, provider="cloud", wait=timedelta(seconds=wait))
    return SteppingWorld(
        ClusterShape(groups=[replace(group, providers=(lab, cloud)), *services]),
        providers=lambda now: [MemoryProvider(name, now=now) for name in ("lab", "cloud")],
    )


def texts(status):
    return [listed_provider_text(entry) for entry in status.entries]


def test_a_queued_task_has_no_provider_and_waits_for_the_entries_that_may_take_it():
    world = world_of(2)

    world.run(60)

    status = world.cluster.status()
    running, queued = status.nodes
    assert (running.provider, queued.provider) == ("lab", "")
    assert queued.wait_kind is WaitKind.PROVIDER
    assert queued.waits_for == "capacity on lab, or later on cloud"
    assert texts(status) == [
        "works; raise its parallel = 1 for more",
        "opens in 9m if tasks still wait; a lower wait opens it sooner",
    ]


def test_the_entries_name_the_jobs_own_limit_when_that_holds_the_tasks_back():
    world = world_of(2, wait=0, parallel=1)

    world.run(60)

    limit = "the job's parallel = 1 limits all providers together"
    assert texts(world.cluster.status()) == [f"works; {limit}", f"has no task; {limit}"]


def test_a_task_that_needs_an_address_waits_for_that_service():
    service = Group("db", command="serve", provider="lab")
    world = world_of(1, services=[service], env={"DB": "address:db-0"})
    world.provider.script.create().refuse("sold out", times=None)

    world.run(10)

    assert world.cluster.status().nodes[-1].waits_for == "db-0 to be running"


def test_an_entry_has_no_time_to_open_while_no_task_waits():
    world = world_of(1)

    world.run(60)

    assert texts(world.cluster.status())[1] == "opens once a task has waited for 10m"


def test_a_full_entry_gives_its_providers_error_or_else_the_wait_that_it_reports():
    world = world_of(1)
    world.provider.script.create().refuse("sold out", times=None)
    notices = ProviderNotices(world.cluster.clock, lambda *_: None, lambda _: None)

    world.run(10)
    notices.waits(world.identity("t-0"), Wait("a free GPU"))

    status = world.cluster.status()
    assert status.entries[0].state == "full"
    assert texts(status)[0].endswith("last error: sold out")
    assert texts(notices.with_wait_reasons(status))[0] == "full: t-0 waits for a free GPU"


def test_an_entry_whose_machines_do_not_answer_is_not_said_to_work():
    world = world_of(1)
    notices = ProviderNotices(world.cluster.clock, lambda *_: None, lambda _: None)
    world.run(10)

    notices.waits(world.identity("t-0"), Wait("its host to answer", unreachable=True))

    status = notices.with_wait_reasons(world.cluster.status())
    assert texts(status)[0] == "holds t-0, which waits for its host to answer"


def test_a_move_is_an_event_and_never_shows_as_a_failure_or_a_restart():
    world = world_of(1, wait=20)
    world.provider.script.create().refuse("sold out", times=None)
    world.run(19)

    states = set()
    world.put_off(2)
    while world.round():
        states.add(state_word(world.cluster.status().nodes[0]))
    world.run(60)

    [task] = world.cluster.status().nodes
    assert (task.provider, state_word(task)) == ("cloud", "running")
    assert (task.restarts, task.last_error, task.last_failure) == (0, None, None)
    assert "restarting" not in states
    events = world.cluster.events
    assert [event.node for event in events if event.step is Step.MOVED] == ["t-0"]
    assert {EventKind.RESTARTED, EventKind.FAILED}.isdisjoint(event.kind for event in events)


def test_a_job_has_not_started_while_its_only_task_moves_to_another_provider():
    # given a task that its first provider refuses
    world = world_of(1, wait=0)
    world.provider.script.create().refuse("sold out", times=None)

    # when the status is read after each message, until the task is at the second provider
    statuses = []
    while world.cluster.status().nodes[0].provider != "cloud":
        world.pump()
        world.cluster.step()
        statuses.append(world.cluster.status())

    # then
    assert "queued" in [state_word(status.nodes[0]) for status in statuses]
    assert all(map(nodes_yet_to_start, statuses))


def test_a_start_does_not_wait_for_a_task_that_no_provider_takes_yet():
    world = world_of(2)
    world.provider.script.create().refuse("sold out", times=None)

    world.run(10)

    assert [node.node for node in nodes_yet_to_start(world.cluster.status())] == ["t-0"]


@pytest.mark.parametrize("keys", [{}, {"setup": "prepare"}], ids=["command", "setup"])
def test_a_start_does_not_wait_for_a_task_that_has_failed_and_waits_to_fail_over(keys):
    fallback = entry("lab", wait=600, failover=True)
    world = Several(sweep(1, "desk", fallback, retries=1, **keys), desk=1, lab=1)
    world.run(10)

    for _ in range(2):
        world.exit("g-0", code=1)

    status = world.cluster.status()
    assert (status.nodes[0].failover.awaits, status.entries[0].state) == (("lab",), "open")
    assert nodes_yet_to_start(status) == []


def test_an_entry_that_is_set_aside_has_its_error_and_no_task_waits_for_it():
    world = world_of(8, wait=0)

    for _ in range(3):
        world.run(1)
        [task] = (n for n in world.cluster.status().nodes if n.ready and n.provider == "lab")
        world.end_command(task.node, 127)
    world.run(1)

    status = world.cluster.status()
    assert status.entries[0].state == "failing"
    assert "`hosts resume lab`" in texts(status)[0]
    assert "127" in texts(status)[0]
    assert status.nodes[-1].waits_for == "capacity on cloud"


def test_the_live_table_has_each_tasks_provider():
    world = world_of(3, wait=0)
    world.run(1)
    status = world.cluster.status()

    lines = table_lines(status.nodes, {}, status.at, width=100, height=9, with_provider=True)

    assert [line.split()[4] for line, _ in lines] == ["PROVIDER", "lab", "cloud", "-"]


@pytest.mark.parametrize("source", ["values", "numbers"])
def test_the_users_own_column_called_provider_keeps_its_name(source):
    job = JobRow("t-0", {}, "succeeded", 1.0, None, {}, (), False, provider="lab")

    table = build_result_table(
        "run", [replace(job, **{source: {"provider": "own"}})], with_provider=True
    )

    assert table.provider == "node.provider"
    assert (table.rows[0]["provider"], table.rows[0][table.provider]) == ("own", "lab")


def test_only_a_run_with_a_list_shows_its_spend_by_provider():
    spend = SpendView(3.0, 0, 0, stops_in=60, by_provider={"spot": 2.0, "demand": 1.0})

    assert cost_line(spend) == "cost: about $3.00 spent; the budget stops the run in 1m"
    assert cost_line(spend, has_list=True) == (
        "cost: about $3.00 spent ($2.00 on spot, $1.00 on demand); "
        "the budget ends the rentals in 1m"
    )


def test_an_entry_keeps_its_error_after_its_only_task_has_failed_at_the_next_one():
    world = world_of(1, wait=0)
    for provider in world.providers:
        provider.script.create().refuse(f"{provider.kind} is sold out", times=None)

    world.run(600)

    errors = [entry.last_error for entry in world.cluster.status().entries]
    assert errors == ["lab is sold out", "cloud is sold out"]


def lab_of(world):
    return world.cluster.status().entries[0]


def refused_by_the_lab(wait):
    world = world_of(1, wait=wait)
    world.providers[0].script.create().fail(ProviderError("no key", needs_user=True), times=None)
    world.run(5)
    assert lab_of(world).last_error == "no key"
    return world


@pytest.mark.parametrize("is_full", [False, True])
def test_an_entry_loses_its_error_when_its_provider_answers_again(is_full):
    world = refused_by_the_lab(wait=1800)

    world.providers[0].script.clear()
    if is_full:
        world.providers[0].script.create().fail(NoRoom("full", retry_after=10), times=None)
    world.run(300)

    assert lab_of(world).last_error is None


def test_an_edit_ends_the_refusal_of_an_entry():
    world = refused_by_the_lab(wait=0)

    world.cluster.update_desired(replace(world.cluster.shape, generation=2))
    world.run(1)

    assert lab_of(world).last_error is None
    assert not lab_of(world).needs_user


def test_a_failed_command_is_not_why_an_entry_gives_no_machine():
    world = world_of(2)
    world.run(5)
    world.providers[0].script.create().fail(Throttled("too fast", retry_after=10), times=None)

    world.end_command("t-0", 1)
    world.run(60)

    assert (lab_of(world).state, lab_of(world).last_error) == ("full", None)
