"""A remote provider warns while its background work fails, and then resumes that work."""

import asyncio
import threading
from contextlib import closing
from unittest.mock import AsyncMock, Mock, patch

import pytest

from cluster_reconciler import MachinesProvider
from cluster_reconciler.executors.machines import CommandAddress
from cluster_reconciler.executors.providers.remote.agent import links as links_module
from cluster_reconciler.executors.providers.remote.agent.link import Link, LinkSettings
from cluster_reconciler.executors.providers.remote.agent.links import LinkPool
from cluster_reconciler.executors.providers.remote.batch import stored_starts
from cluster_reconciler.executors.providers.remote.batch.queue_poller import QueuePoller
from cluster_reconciler.executors.providers.remote.machines import timers
from cluster_reconciler.executors.providers.remote.machines.listing import MachineLister
from cluster_reconciler.executors.providers.ssh.source import SshHosts
from tests.kits.background import SteppedRunner, refusing_threads
from tests.kits.clouds import timer_kit
from tests.kits.clouds.machines_kit import Cloud, Told, attempt, providing, spec
from tests.kits.clouds.queue_kit import Scheduler
from tests.kits.provider_faults import shown, warning_while_broken
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.usefixtures("own_state", "quick_retries")


@pytest.fixture
def quick_retries(clock, monkeypatch):
    monkeypatch.setattr(links_module, "RETRY_S", 0.01)
    monkeypatch.setattr("cluster_reconciler.executors.support.background.RETRY_MAX_S", 0.01)


@pytest.fixture
def told():
    return Told()


@pytest.fixture
def links(told):
    with closing(LinkPool(LinkSettings("python3", None, None, 120, 0), "lab")) as pool:
        pool.notices = told
        yield pool


def await_listing(clock, machines):
    before = machines.calls["list"]
    clock.advance_until(lambda: machines.calls["list"] > before, 1)


def test_a_clouds_poller_resumes_after_an_exception(clock, told):
    cloud = Cloud()
    with providing(cloud, told) as provider:
        # given a machine that is awaited while it is offline
        provider.create_lease(attempt(0), spec())
        provider._source.records[attempt(0)].kept_for = 60

        with warning_while_broken(told, MachineLister, "fresh_listing", "polling of its machines"):
            provider._links.broke()

        assert cloud.calls["list"] > 0


def test_a_second_machine_that_cannot_be_destroyed_is_named_until_it_is_gone(clock, told):
    cloud = Cloud()
    with providing(cloud, told) as provider:
        provider.create_lease(attempt(0), spec())
        provider._source.records[attempt(0)].was_looked_up = True
        second = cloud.create("second", cloud.machines["m0"].tags, None)

        with patch.object(cloud, "destroy", side_effect=KeyError("bug")):
            clock.advance_until(
                lambda: (
                    provider.list_leases(attempt(0).run_id) and shown(told, f"machine, {second},")
                ),
                1,
            )

        until(lambda: [*cloud.machines] == ["m0"] and not shown(told, "second machine"))


@pytest.mark.parametrize(
    ("method", "work"),
    [
        ("_run_periodic_checks", "polling of its scheduler"),
        ("_report_if_machine_lost", "handling of its scheduler's list of machines"),
    ],
)
def test_a_schedulers_poller_resumes_after_an_exception(clock, told, tmp_path, method, work):
    scheduler = Scheduler(tmp_path, is_full=True)
    with providing(scheduler, told) as provider:
        with warning_while_broken(told, QueuePoller, method, work):
            provider.create_lease(attempt(0), spec())

        await_listing(clock, scheduler)


def test_the_result_of_an_ended_batch_job_is_reported_after_an_exception(links, told, monkeypatch):
    monkeypatch.setattr(stored_starts, "_may_start_from_disk", lambda _record: True)
    leases, context = Mock(), Mock()
    leases.records.runner.links = links
    record = Mock(identity=attempt(0), is_connected=False)
    starts = stored_starts.UnattendedStarts(leases, Mock(), Mock())
    starts._latest[attempt(0)] = Mock()
    starts._read_result_from_disk = AsyncMock(return_value=None)

    with warning_while_broken(told, starts, "_read_result_from_disk", "the result of w-0"):
        starts.report_end(record, context, "its machine has ended")

    context.lost.assert_called_once_with("its machine has ended")


def test_a_failed_connection_to_a_job_that_has_left_the_queue_gives_a_warning(links, told):
    leases, awaiting = Mock(), Mock(storing=None)
    leases.records.runner.links = links
    leases.start.side_effect = [KeyError("bug"), None]
    record = Mock(identity=attempt(0), lock=threading.Lock())
    starts = stored_starts.UnattendedStarts(leases, Mock(), Mock())
    starts._awaiting[attempt(0)] = awaiting

    starts._connect_to_running_job(record, awaiting)
    assert shown(told, "the connection to a job that has left the queue failed")

    starts._connect_to_running_job(record, awaiting)
    assert not shown(told, "failed") and not starts._awaiting


def test_the_check_of_reservations_on_ssh_hosts_resumes_after_an_exception(links, told):
    source = Mock(_links=links, refresh_host_state=AsyncMock())

    with warning_while_broken(told, source, "refresh_host_state", "its hosts' reservations"):
        links.run(SshHosts.watch_demand(source, 1, Mock()))

    source.refresh_host_state.assert_awaited_with(1)


def test_a_schedulers_poller_starts_once_it_gets_a_thread(clock, told, tmp_path):
    scheduler = Scheduler(tmp_path, is_full=True)
    with providing(scheduler, told) as provider:
        with refusing_threads("poller"):
            provider.create_lease(attempt(0), spec())
            assert shown(told, "the polling of its scheduler cannot start")

        await_listing(clock, scheduler)
        assert not shown(told, "polling")


def test_the_reconnection_to_an_inherited_machine_resumes_after_an_exception(clock, told):
    work = "reconnection to the machine of w-0"
    with closing(MachinesProvider(timer_kit.Cloud())) as provider:
        provider.send_notices_to(told)
        provider._leases._connect_node = connect = Mock(side_effect=[KeyError("bug"), Mock()])
        told.warn = Mock()

        provider.expect(attempt(0), spec(), "m0")

        until(lambda: told.warn.call_count == 2, "the warning begins and ends")
        (_, begun), (_, ended) = (call.args for call in told.warn.call_args_list)
        assert work in begun and ended is None and connect.call_count == 2


def test_the_event_loop_starts_at_the_next_call_after_its_thread_was_refused(links):
    with refusing_threads("links"), pytest.raises(RuntimeError):
        links.run(asyncio.sleep(0))

    answers = []
    call = lambda: answers.append(links.run(asyncio.sleep(0, "answer")))
    threading.Thread(target=call, daemon=True).start()

    assert until(lambda: answers) == ["answer"]


def test_a_blocked_event_loop_gives_a_warning_until_it_runs_again(clock, links):
    links.background = runner = SteppedRunner()
    is_blocked, goes_on = threading.Event(), threading.Event()
    links.run(asyncio.sleep(0))
    links.call_soon(lambda: (is_blocked.set(), goes_on.wait(DEADLINE_S)))
    assert is_blocked.wait(DEADLINE_S)

    runner.pass_deadline()

    (warning,) = runner.warnings
    assert warning.startswith("the thread that talks to its machines has been stuck")
    goes_on.set()
    clock.advance_until(lambda: not runner.warnings, links_module.ALIVE_S)


def test_a_link_keeps_reconnecting_after_the_report_of_its_failure_has_raised(links, told):
    async def connect():
        link = links.acquire(CommandAddress(("false",)))
        link.login_root = AsyncMock(side_effect=OSError("no route"))

    work = "report of a broken or restored connection"
    with warning_while_broken(told, LinkPool, "_report_link_change", work):
        links.run(connect())


def start_renewing(links, answer):
    """Renew the timer of one machine, whose agent answers with the coroutine function `answer`."""
    link = Mock(ask=answer)
    link.name = "m0"
    link.ask_agent_within = lambda *what, **fields: Link.ask_agent_within(link, *what, **fields)
    node = Mock(link=link, identity=attempt(0), is_forgotten=False, result_waits=0.0)
    node.name = "w-0"
    record = Mock(keeps_disk=False, spec=None)
    timers.SelfDestructTimers(links, timer_kit.Cloud.traits).start_renewing(node, record, None)


@pytest.mark.parametrize(
    ("method", "work"),
    [
        ("_update_budget_deadline", "renewal of its machines' self-destruct timers"),
        ("_renew_timer", "renewal of the self-destruct timer of w-0"),
    ],
)
def test_the_renewal_of_timers_resumes_after_an_exception(clock, links, told, method, work):
    answer = AsyncMock(return_value={"has_timer": True, "off": 0})
    with warning_while_broken(told, timers.SelfDestructTimers, method, work):
        start_renewing(links, answer)

    before = answer.await_count
    clock.advance_until(lambda: answer.await_count > before, timers.TICK_S)


def test_a_renewal_that_a_connected_machine_never_answers_gives_a_warning(clock, links, told):
    answers = threading.Event()

    async def answer(*_what, **_fields):
        if not answers.is_set():
            await asyncio.Future()
        return {"has_timer": True, "off": 0}

    start_renewing(links, answer)

    warning = "m0 does not answer, so its self-destruct timer cannot be renewed"
    clock.advance_until(lambda: shown(told, warning), timers.RENEW_S)
    answers.set()
    clock.advance_until(lambda: not shown(told, warning), timers.RENEW_S)
