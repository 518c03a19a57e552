"""The listener on real sockets: members, connections without a valid hello, delays, and its end."""

import random
import socket
import threading
from datetime import UTC, datetime, timedelta

import pytest

from cluster_reconciler.actors.swarm.frames import KEEPERS_HEARTBEAT, Heartbeat, encode
from cluster_reconciler.actors.swarm.listener import SwarmListener, SwarmListenError
from cluster_reconciler.actors.system.clock import ManualClock
from tests.kits.baseline import Baseline
from tests.kits.clocks import SteppedClock
from tests.kits.log_kit import logged
from tests.kits.swarm_kit import JOINED, NEVER, NODE, WELCOME, World, receive, send
from tests.kits.waiting import DEADLINE, DEADLINE_S, NEVER_S, until


def refused(reason):
    return {"type": "refused", "reason": reason}


def is_closed(connected):
    """Waits for the end of the connection."""
    try:
        return connected.recv(1) == b""
    except ConnectionResetError:
        return True


@pytest.fixture
def world():
    baseline = Baseline()
    world = World()
    yield world
    if world.listener is not None:
        world.listener.close(DEADLINE)
    for connected in world.sockets:
        connected.close()
    assert baseline.new_threads() == []


# -- members --------------------------------------------------------------------------------------


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "[::1]:0"])
def test_the_heartbeat_listener_reports_the_reason_that_a_node_gives_for_leaving(world, listen):
    try:
        listener = world.listen(listen)
    except SwarmListenError:
        pytest.skip("this machine has no IPv6 loopback")
    assert not listener.is_alive(NODE)
    connected = world.join()
    assert listener.is_alive(NODE)
    for _ in range(3):
        send(connected, {"type": "heartbeat"})
    send(connected, {"type": "leave", "reason": "exit 3\n\x1b[2J"})
    assert world.wait_told(2)[1] == ("lost", NODE, r"exit 3\n\x1b[2J")
    assert (is_closed(connected), listener.is_alive(NODE)) == (True, False)


def test_a_node_without_heartbeats_is_reported_lost_after_the_grace_period_and_cannot_reconnect(
    world,
):
    clock = SteppedClock()
    clock.pause()
    world.listen(grace=0.2, clock=clock.for_actors())
    connected = world.join()

    clock.resume()
    assert world.wait_told(2)[1] == ("lost", NODE, "no heartbeat for 0.2 s")
    assert receive(connected) == refused("lost: no heartbeat for 0.2 s")
    assert is_closed(connected)
    _, answer = world.present()
    assert answer["reason"].endswith("has ended: no heartbeat for 0.2 s")


def test_the_heartbeat_listener_reports_a_disconnected_node_as_lost_after_the_reconnect_timeout(
    world, monkeypatch
):
    # The listener must wake for the grace although no connection is left.
    monkeypatch.setattr("cluster_reconciler.actors.swarm.connections.IDLE_WAIT_S", NEVER_S)
    world.listen(reconnect_grace=0.1)
    connected = world.join()
    connected.close()
    reason = "its connection ended and did not come back within 0.1 s"
    assert world.wait_told(2)[1] == ("lost", NODE, reason)


def test_a_reconnecting_node_replaces_its_old_connection_and_is_not_reported_as_joining_again(
    world,
):
    listener = world.listen()
    first = world.join()
    second, answer = world.present()
    assert (answer, is_closed(first)) == (WELCOME, True)
    send(second, {"type": "heartbeat"})
    assert (listener.is_alive(NODE), world.told) == (True, [JOINED])


def test_the_heartbeat_listener_disconnects_a_removed_node_and_does_not_let_it_reconnect(
    world,
):
    listener = world.listen()
    connected = world.join()
    listener.retire(NODE)
    assert (receive(connected), is_closed(connected)) == (refused("the attempt is over"), True)
    stale = refused("run 7, node worker-0, attempt 1 is over: its token is stale")
    assert (world.present()[1], world.told) == (stale, [JOINED])


def test_the_heartbeat_listener_resets_node_timeouts_after_its_own_process_was_suspended(world):
    # given a clock that jumps by an hour, as after a suspend
    clock = ManualClock(datetime(2026, 1, 1, tzinfo=UTC))
    listener = world.listen(grace=60, reconnect_grace=60, clock=clock)
    world.join()
    with logged("WARNING") as lines:
        clock.advance(timedelta(hours=1))
        listener._loop.wake()
        until(lambda: "every node's heartbeat timeout starts again" in "".join(lines), "a warning")
    assert listener.is_alive(NODE)

    # a member that stays silent is lost 60 s later, in steps that are no delay
    for _ in range(6):
        judged = listener._judge_at
        clock.advance(timedelta(seconds=10))
        listener._loop.wake()
        until(lambda judged=judged: listener._judge_at > judged, "the next judgement")
    assert world.wait_told(2)[1] == ("lost", NODE, "no heartbeat for 60 s")


# -- connections without a valid hello ------------------------------------------------------------


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"token": "guessed"}, "wrong token for run 7, node worker-0, attempt 1"),
        ({"token": "\u00e4"}, "wrong token for run 7, node worker-0, attempt 1"),
        ({"token": "\ud800"}, "not a message of the swarm"),
        ({"attempt": 2}, "wrong token for run 7, node worker-0, attempt 2"),
        ({"node": "worker-1"}, "wrong token for run 7, node worker-1, attempt 1"),
        ({"version": 2}, "it speaks version 2"),
        ({"session_id": "five"}, "not a message of the swarm"),
        ({"type": "heartbeat"}, "expected a hello as the node's first message, found a Heartbeat"),
    ],
)
def test_an_invalid_hello_message_is_refused_with_the_reason_and_logged_with_the_senders_address(
    world, changed, reason
):
    world.listen()
    with logged("WARNING") as lines:
        connected, answer = world.present(**changed)
        assert is_closed(connected)
    assert (answer["type"], reason in answer["reason"]) == ("refused", True)
    host, port = connected.getsockname()
    assert f"swarm: refused {host}:{port}: " in "".join(lines)
    assert world.told == []


def test_invalid_data_from_a_joined_node_closes_its_connection_but_the_node_still_counts_as_alive(
    world,
):
    listener = world.listen()
    connected = world.join()
    connected.sendall(b"GET / HTTP/1.1\r\n")
    assert (receive(connected)["type"], is_closed(connected)) == ("refused", True)
    assert (listener.is_alive(NODE), world.present()[1]) == (True, WELCOME)


def test_the_heartbeat_listener_rejects_a_client_that_skips_the_initial_hello_message(world):
    world.listen()
    stranger = world.connect()

    stranger.sendall(KEEPERS_HEARTBEAT)

    assert receive(stranger) == refused(
        "expected a hello as the node's first message, found a Heartbeat"
    )


@pytest.mark.parametrize("frame", [KEEPERS_HEARTBEAT, encode(Heartbeat())], ids=["keeper", "other"])
def test_a_node_suspected_of_being_dead_counts_as_alive_again_after_one_heartbeat(world, frame):
    clock = ManualClock(datetime(2026, 1, 1, tzinfo=UTC))
    listener = world.listen(clock=clock)
    listener.report_doubts(lambda *what: world.tell("doubted", *what))
    listener._members._local = False  # On loopback, a silent member is lost at once.
    listener._loop._stall_after = 2 * NEVER  # The leap of the clock is no stall.
    member = world.join()
    clock.advance(NEVER)
    assert world.wait_told(2)[1][0] == "doubted"

    member.sendall(frame)

    until(lambda: listener.is_alive(NODE), "the end of the doubt")


def test_the_heartbeat_listener_disconnects_a_client_that_sends_its_first_message_too_slowly(world):
    world.listen(hello_timeout=0.2)
    connected = world.connect()
    connected.sendall((1000).to_bytes(4, "big"))

    def is_refused():
        try:
            connected.sendall(b"{")
        except OSError:
            return True
        return False

    until(is_refused, "the end of the connection")
    assert world.told == []


def test_a_node_joins_despite_two_thousand_idle_or_invalid_connections(world):
    world.listen(strangers_max=64)
    with logged("WARNING") as lines:
        for number in range(2_000):
            connected = world.connect()
            if number % 2:
                connected.sendall(random.randbytes(20))
            if number % 10:  # Every tenth one stays open.
                world.sockets.pop().close()
        world.join()
    assert len(world.listener._loop._connections) <= 65
    assert 1 <= sum("swarm: refused" in line for line in lines) <= 60


# -- the end --------------------------------------------------------------------------------------


def test_the_heartbeat_listener_still_reports_a_lost_node_after_its_join_callback_has_raised(world):
    def joined(*_what):
        raise ValueError("a fault of the host")

    world.listen(joined=joined)
    with logged("WARNING") as lines:
        connected, _ = world.present()
        send(connected, {"type": "leave", "reason": "done"})
        assert world.wait_told(1) == [("lost", NODE, "done")]
    assert "ValueError: a fault of the host" in "".join(lines)


def test_closing_the_heartbeat_listener_does_not_wait_for_a_callback_that_hangs(world):
    entered, release, returned = (threading.Event() for _ in range(3))

    def stuck(*_what):
        entered.set()
        release.wait(DEADLINE_S)
        returned.set()

    listener = world.listen(joined=stuck)
    world.present()
    assert entered.wait(DEADLINE_S)
    listener.close(timedelta(milliseconds=50))
    has_waited = returned.is_set()
    release.set()
    assert not has_waited


@pytest.mark.parametrize("started", [False, True])
def test_closing_the_heartbeat_listener_frees_its_port_and_all_its_file_descriptors(started):
    baseline = Baseline()
    listener = SwarmListener()
    if started:
        listener.start(lambda *_joined: None, lambda *_lost: None)
    port = int(listener.address.rpartition(":")[2])
    for _ in range(2):
        listener.close(DEADLINE)
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", port)) != 0
    listener.retire(NODE)
    assert baseline.new_files() == []
