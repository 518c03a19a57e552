"""A listener of the swarm, and the clients that join it."""

import json
import socket
import threading

from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.waiting import DEADLINE_S, NEVER

NODE = AttemptIdentity(7, "worker-0", 1)
JOINED = ("joined", NODE, 5, "me")
WELCOME = {"type": "welcome", "version": 1, "heartbeat_s": 0.05}


class World:
    """A listener, what it has reported, and the connections to it."""

    def __init__(self):
        self.told, self.changed = [], threading.Condition()
        self.sockets, self.listener = [], None

    def listen(self, listen="127.0.0.1:0", joined=None, **options):
        self.listener = SwarmListener(
            listen,
            **{"heartbeat": 0.05, "hello_timeout": NEVER, "strangers_max": 512}
            | {"grace": NEVER, "reconnect_grace": NEVER}
            | options,
        )
        joined = joined or (lambda *what: self.tell("joined", *what))
        self.listener.start(joined, lambda *what: self.tell("lost", *what))
        return self.listener

    def tell(self, *what):
        with self.changed:
            self.told.append(what)
            self.changed.notify_all()

    def wait_told(self, count):
        with self.changed:
            assert self.changed.wait_for(lambda: len(self.told) >= count, DEADLINE_S), self.told
            return list(self.told)

    def connect(self):
        host, _, port = self.listener.address.rpartition(":")
        connected = socket.create_connection((host.strip("[]"), int(port)), DEADLINE_S)
        self.sockets.append(connected)
        return connected

    def hello(self, identity=NODE, **changed):
        return {
            "type": "hello",
            "version": 1,
            "run_id": 7,
            "node": identity.node,
            "attempt": identity.attempt,
            "session_id": 5,
            "swactor_id": "me",
            "token": self.listener.ticket(identity).token,
            **changed,
        }

    def present(self, **changed):
        """Connect and say hello; the connection and the answer."""
        connected = self.connect()
        send(connected, self.hello(**changed))
        return connected, receive(connected)

    def join(self):
        connected, answer = self.present()
        assert (answer, self.wait_told(1)) == (WELCOME, [JOINED])
        return connected


def send(connected, message):
    body = json.dumps(message).encode()
    connected.sendall(len(body).to_bytes(4, "big") + body)


def receive(connected):
    stream = connected.makefile("rb")
    return json.loads(stream.read(int.from_bytes(stream.read(4), "big")))
