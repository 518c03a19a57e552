"""A slow network between the reconciler and its test servers, which a proof can take away."""

import ctypes
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

BLOCK_BYTES = 32_768


class Network(ExitStack):
    """Relays TCP on loopback.  The servers notice an outage only by the silence."""

    def __init__(self, rate):
        super().__init__()
        self.rate = rate
        """The bytes per second that each connection carries to its server."""
        self.sent = 0
        self.withholds_answers = bool
        """A function that says whether to hold back what the servers send."""
        self._is_up, self._resets, self._clients = threading.Event(), False, set()
        self.callback(self.restore)
        self.restore()

    def relay_to(self, port, pid=None):
        """Return a port that leads to `port`, in the network namespace of the process `pid`."""

        def listen():
            if pid is not None:
                with open(f"/proc/{pid}/ns/net") as network:
                    assert not ctypes.CDLL(None).setns(network.fileno(), 0)
            listener = socket.create_server(("127.0.0.1", 0))
            _in_background(self._accept, listener, port)
            return listener

        with ThreadPoolExecutor(1) as thread:  # Only it and its own threads change their network.
            listener = self.enter_context(thread.submit(listen).result())
        self.callback(_shut, listener)
        return listener.getsockname()[1]

    def take_away(self, *, resets):
        """Hold back all data.  With `resets`, the clients' connections also break at once."""
        self._resets = resets
        self._is_up.clear()
        for client in [*self._clients] * resets:
            _shut(client)

    def restore(self):
        """End the outage.  What was held back arrives late."""
        self._resets, self.withholds_answers = False, bool
        self._is_up.set()

    def _accept(self, listener, port):
        with suppress(OSError):
            while True:
                _in_background(self._serve, listener.accept()[0], port)

    def _serve(self, client, port):
        self._clients.add(client)
        with suppress(OSError), client:
            if not self._resets:
                self._is_up.wait()
                with socket.create_connection(("127.0.0.1", port)) as server:
                    for one in client, server:
                        one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    answers = _in_background(self._carry, server, client, self._hold_answer)
                    self._carry(client, server, self._hold_request)
                    answers.join()
        self._clients.discard(client)

    def _carry(self, source, target, hold):
        with suppress(OSError):
            while data := source.recv(BLOCK_BYTES):
                hold(data)
                self._is_up.wait()
                target.sendall(data)
        self._is_up.wait()
        _shut(target)

    def _hold_request(self, data):
        time.sleep(len(data) / self.rate)
        self.sent += len(data)

    def _hold_answer(self, _data):
        while self.withholds_answers():
            time.sleep(0.1)


def _in_background(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def _shut(connection):
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
