"""What the page learns of real runs, and what it can do to them."""

import gzip
import json
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from cluster_reconciler import Cluster
from cluster_reconciler.actors.interfaces.dashboard import logs, runs
from cluster_reconciler.actors.reports.events import ClusterEvent, EventKind
from cluster_reconciler.actors.results.logs.journal import Journal
from cluster_reconciler.actors.runs.control.client import connection
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.executors.providers import ssh_agents
from tests.kits.control.customer import shop
from tests.kits.waiting import DEADLINE_S, NEVER_S, until
from tests.kits.web.web_kit import simulated

pytestmark = pytest.mark.slow

__all__ = ["shop"]

SECRET = "hunter2-9f8e7d6c5b4a"


def state_is(state):
    return lambda status: status["run"]["state"] == state


def texts(answer):
    return [line["text"] for line in answer["lines"]]


def test_the_dashboard_api_compresses_the_status_for_a_client_that_accepts_gzip(site):
    with simulated(2):
        run = site.run("sim")
        packed = site.request("GET", f"/api/{run}", Accept_Encoding="gzip").data

    assert json.loads(gzip.decompress(packed))["run"]["running"] == 2


def test_a_run_can_be_inspected_and_controlled_through_the_dashboard_api(site):
    # given a dashboard that was there before the run
    assert site.get("runs") == {"runs": [], "chosen": None}
    with simulated(2) as cluster:
        run = site.run("sim")

        # when it is scaled, restarted and ended
        assert site.post(f"{run}/quote", counts={"g": 3}) is None
        site.post(f"{run}/scale", counts={"g": 3})
        cluster.wait_converged(DEADLINE_S)
        site.post(f"{run}/restart", names=["g-0"])
        cluster.wait_converged(DEADLINE_S)
        site.until(run, lambda status: [n["attempt"] for n in status["nodes"]] == [4, 2, 3])
        site.post(f"{run}/down")

    # then its history is still there, and the next run of its name begins afresh
    assert {node["state"] for node in site.until(run, state_is("ended"))["nodes"]} == {"stopped"}
    assert site.get(f"{run}/events", node="g-0", tail=1)["events"][0]["kind"] == "reaped"
    assert "has ended" in site.post(f"{run}/restart", 409, names=["g"])["error"]
    with simulated(1):
        assert [one["state"] != "ended" for one in site.get("runs")["runs"]] == [True]
        events = site.until(f"{run}/events", lambda answer: answer["events"], node="g")["events"]
        assert {event["attempt"] for event in events} == {1}


@pytest.mark.parametrize(("interval", "factor"), [(NEVER_S, 0), (0, 1e9)])
def test_concurrent_status_requests_share_a_cached_reply(site, monkeypatch, interval, factor):
    monkeypatch.setattr(runs, "INTERVAL_S", interval)
    monkeypatch.setattr(runs, "PAUSE_FACTOR", factor)
    monkeypatch.setattr(runs, "TIMEOUT_S", NEVER_S)
    with simulated(2), ThreadPoolExecutor(8) as tabs:
        monkeypatch.setattr(
            ssh_agents, "share_agent", lambda _: pytest.fail("it displaces the user's")
        )
        run = site.run("sim")
        assert len({status["at"] for status in tabs.map(site.get, [run] * 40)}) == 1


def printed(node, first, last):
    journal, at = Journal(find_run("sim").path), datetime.now(UTC)
    for number in range(first, last + 1):
        line = f"Line {number} (.*)"
        journal.add_output(
            ClusterEvent(at, EventKind.OUTPUT, node, 1, line, None, None, "stdout", number, line)
        )
    journal.flush()


@pytest.fixture
def logs_path(site, monkeypatch):
    """Start two nodes, of which g-0 has printed 1200 lines, and yield the API path of the logs."""
    monkeypatch.setattr(logs, "READ_S", NEVER_S)
    with simulated(2):
        path = f"{site.run('sim')}/logs"
        printed("g-0", 1, 1200)
        yield path


def test_the_logs_api_returns_a_bounded_page_and_continues_from_its_cursor(site, logs_path):
    path = logs_path
    first = site.get(path, node="g-0")
    assert (len(first["lines"]), first["skipped"], first["reset"]) == (1000, 200, True)

    printed("g-0", 1201, 1201)
    for _ in range(logs.READERS_MAX):
        assert texts(site.get(path, node="g", tail=2)) == ["Line 1200 (.*)", "Line 1201 (.*)"]
    then = site.get(path, node="g-0", after=first["cursor"])
    assert (texts(then), then["reset"]) == (["Line 1201 (.*)"], False)
    assert site.get(path, node="g-0", after=first["cursor"])["reset"]


def test_the_logs_api_searches_for_literal_text_and_ignores_case(site, logs_path):
    assert texts(site.get(logs_path, search="line 7 (.*")) == ["Line 7 (.*)"]


def test_the_logs_api_does_not_treat_a_node_name_as_a_path(site, logs_path):
    assert texts(site.get(logs_path, node="../events")) == []


def test_a_log_search_that_runs_out_of_time_continues_from_its_cursor(site, logs_path, monkeypatch):
    printed("g-1", 1, 7)
    monkeypatch.setattr(logs, "READ_S", -1)

    part = site.get(logs_path, search="line 7 ")
    rest = site.get(logs_path, search="line 7 ", after=part["cursor"])

    assert (part["lines"][0]["node"], part["unread"]) == ("g-0", 1)
    assert (rest["lines"][0]["node"], rest["unread"]) == ("g-1", 0)


@pytest.mark.process
def test_a_secret_that_a_node_prints_appears_in_no_api_response(site, user, monkeypatch):
    monkeypatch.setenv("KEY", SECRET)
    script = "echo key $WORD; [ -e once ] || { touch once; exit 3; }; echo up; exec sleep 300"
    user.write(count=1, word="env:KEY", command=script, more='setup = "true"')
    with Cluster.from_file("cluster.toml", serve=True):
        run = site.run("job")
        now = site.until(f"{run}/logs", lambda answer: "up" in texts(answer))
        previous, found = (
            site.get(f"{run}/logs", **q) for q in ({"previous": 1}, {"search": "key"})
        )
        rest = [site.get(f"{run}/{path}", node="w-0") for path in ("events", "timeline")]
        status = site.until(run, lambda status: status["nodes"][0]["last_failure"])

        assert [len(answer["lines"]) for answer in (now, previous, found)] == [2, 1, 2]
        assert all("code 3: key " in json.dumps(answer) for answer in (*rest, status))
        assert SECRET not in json.dumps([now, previous, found, rest, status, site.get("runs")])
        assert site.get(f"{run}/logs", search=SECRET[:7])["lines"] == []


@pytest.mark.process
def test_the_api_reports_a_paused_or_dead_reconciler_and_can_still_end_the_run(
    site, user, monkeypatch
):
    def receive_patiently(peer, seconds, *more, receive=connection.protocol.receive):
        """Apply the timeout only to the reconciler that the test pauses."""
        is_paused = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED) == pid
        return receive(peer, seconds if is_paused else DEADLINE_S, *more)

    user("up -d")
    run, pid = site.run("job"), find_run("job").pid()
    site.until(run, lambda status: status["nodes"][0]["details"])

    # when it is paused, its output and other runs are still shown
    monkeypatch.setattr(connection.protocol, "receive", receive_patiently)
    monkeypatch.setattr(connection, "HELLO_TIMEOUT_S", 1.0)
    os.kill(pid, signal.SIGSTOP)
    status = site.until(run, state_is("not answering"))
    assert "paused" in status["warnings"][0] and status["nodes"][0]["state"] == "unknown"
    assert texts(site.get(f"{run}/logs")) == ["up a", "up a"]
    with simulated(1):
        site.until(site.run("sim"), state_is("running"))

    # when it is dead, the way on is said, and only `down` works
    user.kill(name="job")
    assert "takes over" in site.until(run, state_is("unattended"))["warnings"][0]
    assert "no reconciler" in site.post(f"{run}/restart", 503, names=["w"])["error"]
    monkeypatch.setattr(connection, "HELLO_TIMEOUT_S", DEADLINE_S)
    site.post(f"{run}/down")
    site.until(run, state_is("ended"))
    user.commands(0)


@pytest.mark.process
def test_the_dashboard_api_rents_more_machines_only_if_the_request_confirms_the_current_price(
    site, user, shop
):
    # given a run that rents, and a quote from before a rise of the price
    shop.write(count=0)
    user("up -d --yes")
    run, more = site.run("job"), {"counts": {"w": 1}}
    old = site.post(f"{run}/quote", **more)
    assert site.post(f"{run}/scale", 409, **more)["quote"] == old
    shop.knobs(price=2.0)
    until(lambda: site.post(f"{run}/quote", **more) != old)

    # when the user agrees, only the new price counts
    refused = site.post(f"{run}/scale", 409, **more, quote=old)
    assert (old["per_hour"], refused["quote"]["per_hour"], shop.orders) == (0.5, 2.0, 0)
    site.post(f"{run}/scale", **more, quote=refused["quote"])
    site.until(run, lambda status: status["run"]["running"] == 1)


@pytest.mark.process
def test_the_dashboard_api_warns_if_ending_a_run_leaves_a_machine_behind(
    site, user, shop, monkeypatch
):
    shop.write(count=1)
    user("up -d --yes --drain-timeout 1s")
    run = site.run("job")
    shop.knobs(undeletable="w")
    monkeypatch.setattr(runs, "DOWN_S", 0)

    site.post(f"{run}/down")

    site.until(run, lambda status: "machines may be left" in "".join(status["warnings"][:1]))
    assert shop.machines == 1
