"""The rules of membership, on a clock that the test moves."""

import random
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster_reconciler.actors.swarm.members import (
    JoinAcceptance,
    Joined,
    JoinRefusal,
    Lost,
    NodeSuspected,
    SwarmMembers,
)
from cluster_reconciler.messages import AttemptIdentity

START = datetime(2026, 1, 1, tzinfo=UTC)
GRACE, RECONNECT = timedelta(seconds=5), timedelta(seconds=2)
MOMENT = timedelta(microseconds=1)


def attempt(number, node="worker-0"):
    return AttemptIdentity(7, node, number)


NODE = attempt(1)


class Swarm(SwarmMembers):
    def __init__(self):
        super().__init__(GRACE, RECONNECT)

    def hello(self, connection, identity=NODE, session=5, swactor="me", at=START):
        return self.admit(identity, session, swactor, connection, at)

    def is_empty(self):
        """Retired attempts leave nothing behind but one number for each node."""
        return (len(self), self._expected, self._ended, self._of_connection) == (0, set(), {}, {})


@pytest.fixture
def members():
    """One member, on connection 1."""
    members = Swarm()
    assert "is not known here" in members.hello(1).reason
    members.expect(NODE)
    assert not members.is_alive(NODE)
    assert members.hello(1) == JoinAcceptance(Joined(NODE, 5, "me"), None)
    return members


def test_a_node_is_reported_lost_once_and_exactly_when_its_heartbeat_grace_period_ends(members):
    for second in range(1, 60):
        heard = START + timedelta(seconds=second)
        members.record_heartbeat(1, heard)
        assert members.check_timeouts(heard) == []
    assert members.check_timeouts(heard + GRACE - MOMENT) == []
    assert members.is_alive(NODE)
    assert members.check_timeouts(heard + GRACE) == [Lost(NODE, "no heartbeat for 5 s", 1)]
    later = members.check_timeouts(heard + 2 * GRACE), members.handle_leave(1, "")
    assert (later, members.is_alive(NODE)) == (([], None), False)


@pytest.mark.parametrize(("given", "reason"), [("exit 3", "exit 3"), ("", "it left")])
def test_a_node_that_has_left_can_rejoin_only_with_a_newer_session_id(members, given, reason):
    assert members.handle_leave(1, given) == Lost(NODE, reason, 1)
    assert not members.is_alive(NODE)
    ended = f"session 5 of run 7, node worker-0, attempt 1 has ended: {reason}"
    assert members.hello(2) == JoinRefusal(ended)
    assert members.hello(3, session=6) == JoinAcceptance(Joined(NODE, 6, "me"), None)


def test_a_disconnected_node_counts_as_alive_until_exactly_the_end_of_the_reconnect_timeout(
    members,
):
    members.record_disconnect(1, START)
    assert members.is_alive(NODE)
    assert members.check_timeouts(START + RECONNECT - MOMENT) == []
    reason = "its connection ended and did not come back within 2 s"
    assert members.check_timeouts(START + RECONNECT) == [Lost(NODE, reason, None)]


def test_a_node_that_reconnects_in_time_is_reported_neither_as_lost_nor_as_newly_joined(members):
    members.record_disconnect(1, START)
    assert members.hello(2, at=START + RECONNECT - MOMENT) == JoinAcceptance(None, None)
    assert members.check_timeouts(START + RECONNECT) == []


def test_after_a_node_opens_a_second_heartbeat_connection_messages_on_its_first_are_ignored(
    members,
):
    assert members.hello(2) == JoinAcceptance(None, replaced=1)
    members.record_heartbeat(1, START + GRACE)
    members.record_disconnect(1, START)
    assert members.handle_leave(1, "old") is None
    assert members.check_timeouts(START + GRACE) == [Lost(NODE, "no heartbeat for 5 s", 2)]


def test_a_second_process_joining_with_the_session_id_of_a_live_node_is_refused(members):
    assert members.hello(2, swactor="twin").reason.endswith("is alive as another swactor")
    assert members.handle_leave(1, "") == Lost(NODE, "it left", 1)


def test_a_node_joining_with_a_newer_session_replaces_its_old_session_without_being_reported_lost(
    members,
):
    assert members.hello(2, session=6, swactor="new") == JoinAcceptance(Joined(NODE, 6, "new"), 1)
    assert "has given way to session 6" in members.hello(3).reason


def test_a_deliberately_stopped_node_is_not_reported_lost_and_only_its_replacement_may_join(
    members,
):
    assert (members.retire(NODE), members.retire(NODE)) == (1, None)
    assert (members.is_alive(NODE), members.check_timeouts(START + GRACE)) == (False, [])
    assert members.handle_leave(1, "late") is None
    for old in (NODE, attempt(0)):
        members.expect(old)
        assert "is over: its token is stale" in members.hello(2, old).reason
    members.expect(attempt(2))
    assert isinstance(members.hello(3, attempt(2)), JoinAcceptance)


def test_resetting_the_heartbeat_timers_gives_every_node_a_full_grace_period_before_it_counts_as_lost(
    members,
):
    # given a second member, without a connection, and an hour in which nobody listened
    gone = attempt(2, "worker-1")
    members.expect(gone)
    members.hello(2, gone)
    members.record_disconnect(2, START)
    woken = START + timedelta(hours=1)
    members.reset_timeouts(woken)
    spans = (timedelta(0), RECONNECT, GRACE)
    lost = [[one.identity for one in members.check_timeouts(woken + span)] for span in spans]
    assert lost == [[], [gone], [NODE]]


def test_thousands_of_nodes_that_miss_their_heartbeats_are_all_reported_lost_in_sorted_order():
    members, count = Swarm(), 5_000
    everyone = [attempt(number, f"worker-{number}") for number in range(count)]
    for number, identity in enumerate(everyone):
        members.expect(identity)
        members.hello(number, identity)
    for number in range(0, count, 2):
        members.record_heartbeat(number, START + timedelta(seconds=1))
    assert [lost.identity for lost in members.check_timeouts(START + GRACE)] == sorted(
        everyone[1::2]
    )
    assert len(members) == count // 2
    for identity in everyone:
        members.retire(identity)
    assert members.is_empty()


def test_heartbeat_tracking_keeps_only_one_record_for_a_node_replaced_thousands_of_times():
    members = Swarm()
    for number in range(1, 10_000):
        members.expect(attempt(number))
        members.hello(number, attempt(number))
        members.handle_leave(number, "exit")
        members.retire(attempt(number))
    assert (members.is_empty(), len(members._retired)) == (True, 1)


STEPS = st.one_of(
    st.tuples(st.just("admit"), st.integers(0, 2), st.integers(1, 3), st.booleans()),
    st.tuples(st.sampled_from(["heard", "left", "cut"]), st.integers(0, 40)),
    st.tuples(st.just("retire"), st.integers(0, 2)),
    st.tuples(st.just("wait"), st.integers(0, 6)),
)


@pytest.mark.slow
@given(st.lists(STEPS, max_size=40))
def test_heartbeat_tracking_never_reports_the_same_node_process_as_joined_twice_or_lost_twice(
    history,
):
    members, now, connections = Swarm(), START, 0
    nodes = [attempt(1, f"worker-{number}") for number in range(3)]
    joined, alive = [], set()
    for node in nodes:
        members.expect(node)

    def lose(*losses):
        for lost in filter(None, losses):
            alive.remove(lost.identity)  # Raises if it has not joined.

    for step in history:
        match step:
            case ("admit", who, session, extra_machine):
                connections += 1
                answer = members.hello(connections, nodes[who], session, str(extra_machine), now)
                if isinstance(answer, JoinAcceptance) and answer.joined is not None:
                    joined.append((who, session))
                    alive.add(nodes[who])
            case ("heard", connection):
                members.record_heartbeat(connection, now)
            case ("left", connection):
                lose(members.handle_leave(connection, ""))
            case ("cut", connection):
                members.record_disconnect(connection, now)
            case ("retire", who):
                members.retire(nodes[who])
                alive.discard(nodes[who])
            case ("wait", seconds):
                now += timedelta(seconds=seconds)
                lose(*members.check_timeouts(now))
        assert {node for node in nodes if members.is_alive(node)} == alive
    assert len(joined) == len(set(joined))
    lose(*members.check_timeouts(now + GRACE))
    assert alive == set()


# -- with patience --------------------------------------------------------------------------------

PATIENCE = timedelta(seconds=25)
SILENT = "no heartbeat for 5 s"


def patient(count, *, local):
    """So many members, on the connections from 0 on.  The first is NODE."""
    members = SwarmMembers(GRACE, RECONNECT, local=local)
    members.timeout = PATIENCE
    for number in range(count):
        members.expect(attempt(1, f"worker-{number}"))
        members.admit(attempt(1, f"worker-{number}"), 5, "me", number, START)
    return members


def test_a_remote_node_without_heartbeats_is_first_suspected_dead_and_declared_lost_only_later():
    members, back = patient(1, local=False), START + PATIENCE
    assert members.check_timeouts(START + GRACE) == [NodeSuspected(NODE, SILENT)]
    assert (members.check_timeouts(back), members.is_alive(NODE)) == ([], False)

    members.record_heartbeat(0, back)
    assert members.is_alive(NODE)

    assert members.check_timeouts(back + GRACE) == [NodeSuspected(NODE, SILENT)]
    assert members.check_timeouts(back + GRACE + PATIENCE - MOMENT) == []
    assert members.check_timeouts(back + GRACE + PATIENCE) == [
        Lost(NODE, "no heartbeat for 30 s", 0)
    ]


@pytest.mark.parametrize("count", [1, 2, 5])
def test_a_silent_local_node_is_declared_lost_promptly_while_other_nodes_send_heartbeats(
    count,
):
    members = patient(count, local=True)
    for other in range(1, count):
        members.record_heartbeat(other, START + GRACE)
    assert members.check_timeouts(START + GRACE) == [Lost(NODE, SILENT, 0)]


def test_local_nodes_whose_heartbeats_all_stop_together_are_marked_suspect_instead_of_lost():
    members = patient(2, local=True)
    members.record_heartbeat(1, START + timedelta(seconds=1))
    assert members.check_timeouts(START + GRACE) == [NodeSuspected(NODE, SILENT)]
    assert members.check_timeouts(START + 2 * GRACE) == [
        NodeSuspected(attempt(1, "worker-1"), SILENT)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(100))
def test_heartbeat_tracking_finds_all_dead_nodes_in_a_network_outage_with_at_most_one_false_positive(
    seed,
):
    # given an outage for most members, after which each comes back in its own time
    draw = random.Random(seed)
    count, local = draw.randint(1, 9), draw.random() < 0.5
    members = patient(count, local=local)
    nodes = {attempt(1, f"worker-{n}"): n for n in range(count)}
    away = draw.sample(sorted(nodes), draw.randint(count // 2 + 1, count))
    dead = set(draw.sample(away, draw.randint(0, len(away))))
    begin = draw.randint(1, 60)
    end = begin + draw.choice([6, 20, 28, 31, 60, 400])
    back = {node: end + draw.randint(0, 20) for node in away}
    broken, lost = {node for node in away if draw.random() < 0.5}, set()

    for second in range(end + 90):
        now = START + timedelta(seconds=second)
        for node, connection in nodes.items():
            if second < begin or node not in back:
                members.record_heartbeat(connection, now)
            elif second < back[node] or node in dead:
                if node in broken:
                    members.record_disconnect(connection, now)
            elif second == back[node] and node in broken:
                members.admit(node, 5, "me", connection, now)
            else:
                members.record_heartbeat(connection, now)
        for gone in [
            event.identity for event in members.check_timeouts(now) if isinstance(event, Lost)
        ]:
            lost.add(gone)
            members.retire(gone)
            successor = attempt(gone.attempt + 1, gone.node)
            members.expect(successor)
            nodes[successor] = nodes.pop(gone)
            back[successor] = max(second, end) + draw.randint(1, 10)
            broken.add(successor)

    assert len(lost - dead) <= 1
    assert dead <= lost
    assert not members.is_network_outage_suspected()
