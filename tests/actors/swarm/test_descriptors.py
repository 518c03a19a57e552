"""A listener whose process has no free file descriptor."""

import json
import resource
import socket
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from cluster_reconciler.actors.swarm.frames import Hello, encode
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process


CROWD = 80
LISTENER = """
import json, resource, sys, time
from datetime import timedelta
from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.messages import AttemptIdentity

listener = SwarmListener(hello_timeout=timedelta(hours=1))
listener.start(lambda *joined: None, lambda *lost: None)
ticket = listener.ticket(AttemptIdentity(7, "worker-0", 1))
_, most = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (40, most))
print(json.dumps([ticket.address, ticket.token]), flush=True)
for line in sys.stdin:
    print(time.process_time(), flush=True)
listener.close(timedelta(hours=1))
"""


def test_a_node_can_join_even_if_idle_connections_use_up_the_heartbeat_listeners_file_descriptors():
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 2 * CROWD
    command, pipe = [sys.executable, "-c", LISTENER], subprocess.PIPE
    child = subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, text=True, bufsize=1
    )
    with ExitStack() as ends:
        ends.enter_context(child)
        ends.callback(child.kill)
        address, token = json.loads(child.stdout.readline())
        host, _, port = address.rpartition(":")

        def connect():
            return ends.enter_context(socket.create_connection((host, int(port)), DEADLINE_S))

        def processor_s():
            child.stdin.write("\n")
            return float(child.stdout.readline())

        # given 80 silent connections to a listener that may have 40 descriptors
        for _ in range(CROWD):
            connect()
        before, began = processor_s(), time.monotonic()

        # then a node can join, and the listener sleeps for most of the time
        node = connect()
        node.sendall(encode(Hello(1, 7, "worker-0", 1, 5, "me", token)))
        assert b'"type":"welcome"' in node.recv(1000)
        assert processor_s() - before < 0.1 + (time.monotonic() - began) / 2
        child.stdin.close()
        assert child.wait(DEADLINE_S) == 0
