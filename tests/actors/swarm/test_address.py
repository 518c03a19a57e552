"""The address that the swarm listens on, the one that nodes are told, and their tokens."""

from datetime import timedelta

import pytest

from cluster_reconciler.actors.swarm.listener import SwarmListener, SwarmListenError, token_of
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.waiting import DEADLINE

NODE = AttemptIdentity(7, "worker-0", 1)


@pytest.mark.parametrize(
    ("listen", "remote", "reason"),
    [
        ("0.0.0.0:0", False, "can be reached from other machines"),
        ("[::]:0", False, "can be reached from other machines"),
        ("0.0.0.0:0", True, "specify the address that nodes should use"),
        # an address for documentation, which no machine has
        ("192.0.2.1:0", True, "not an address of this machine; listen on 127"),
        ("127.0.0.1", False, "expected host:port"),
        ("127.0.0.1:x", False, "expected host:port"),
        ("127.0.0.1:65536", False, "port from 0 to 65535"),
        (":0", False, "expected host:port"),
        ("::1:0", False, "must be in brackets"),
        ("no.such.host.invalid:0", False, "no such host"),
    ],
)
def test_an_invalid_listen_address_is_refused_with_the_reason(listen, remote, reason):
    with pytest.raises(SwarmListenError, match=reason) as raised:
        SwarmListener(listen, allow_remote=remote)
    assert repr(listen) in str(raised.value)


def test_nodes_are_told_to_send_heartbeats_to_the_host_given_in_the_advertise_setting():
    listener = SwarmListener("127.0.0.1:0", allow_remote=True, advertise="fd00::1")
    try:
        assert listener.ticket(NODE).address.rpartition(":")[0] == "[fd00::1]"
    finally:
        listener.close(DEADLINE)


def test_the_heartbeat_listener_reports_a_port_that_is_already_in_use():
    listener = SwarmListener("127.0.0.1:0")
    try:
        with pytest.raises(SwarmListenError, match=r"in use; if another program .* port 0"):
            SwarmListener(listener.ticket(NODE).address)
    finally:
        listener.close(DEADLINE)


def test_the_heartbeat_listener_requires_a_grace_period_longer_than_the_heartbeat_interval():
    with pytest.raises(ValueError, match="heartbeat 5 s and grace 5 s"):
        SwarmListener(heartbeat=timedelta(seconds=5))


def test_heartbeat_tokens_differ_for_every_combination_of_node_identity_and_secret():
    fields = [(1, "1:a", 1), (1, "a", 1), (11, "a", 1), (1, "a", 11), (1, "1:1:a", 1)]
    alike = [AttemptIdentity(*values) for values in fields]
    tokens = {token_of(secret, identity) for secret in (b"one", b"two") for identity in alike}
    assert (len(tokens), {len(token) for token in tokens}) == (10, {64})
