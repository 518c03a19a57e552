"""`examples/haproxy.toml` on other ports, and a client that sends requests at a fixed rate."""

import itertools
import os
import re
import threading
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import NamedTuple

from cluster_reconciler.executors.node.machine import read_proc
from tests.kits.documents import read
from tests.kits.waiting import DEADLINE_S, until

SERVER_START = "exec python3 - <<"
"""Where the example's replicas start their server."""


def on_ports(text, port):
    """Move the example's proxy to this port, and its replicas to the following ports."""
    return re.sub(r"\b1850(\d)\b", lambda found: str(port + int(found[1])), text)


def example(port, edits):
    """Return the example, in which each key of `edits` is replaced with its value."""
    text = on_ports(read("examples/haproxy.toml"), port)
    for old, new in edits.items():
        assert old in text, old
        text = text.replace(old, new)
    return text


def processes_of(node, folder, *words):
    """Return the node's processes below this folder whose arguments end with these words."""
    end = "".join(f"\0{word}" for word in words).encode() + b"\0"
    found = []
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        if (b"\0" + read_proc(pid, "cmdline")).endswith(end):
            variables = read_proc(pid, "environ").split(b"\0")
            lease = f"CLUSTER_RECONCILER_LEASE={folder}/".encode()
            is_ours = any(variable.startswith(lease) for variable in variables)
            if is_ours and f"CLUSTER_RECONCILER_NODE={node}".encode() in variables:
                found.append(pid)
    return found


def haproxy_pid(folder):
    return until(lambda: processes_of("proxy-0", folder, "-db", "-f", "haproxy.cfg"), "haproxy")[0]


def server_pid(node, folder):
    return until(lambda: processes_of(node, folder, "python3", "-"), f"the server of {node}")[0]


class Reply(NamedTuple):
    sent_at: float
    seconds: float
    is_good: bool
    text: str


def ask(port, method="GET", timeout=DEADLINE_S):
    """Send one request on a new connection, and never repeat it."""
    began, body = time.monotonic(), b"question" if method == "POST" else None
    try:
        with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
            connection.request(method, "/", body)
            response = connection.getresponse()
            text = response.read().decode()
        is_good = response.status == 200 and bool(re.fullmatch(r"version \S+ from \S+\n", text))
        text = text.strip() if is_good else f"{method}: status {response.status}"
    except (OSError, HTTPException) as error:
        is_good, text = False, f"{method}: {type(error).__name__}"
    return Reply(began, time.monotonic() - began, is_good, text)


def await_answers(port, *nodes, version=1):
    """Wait until ten requests in a row are answered by all of these replicas, and by no other."""
    wanted, seen = {f"version {version} from {node}" for node in nodes}, []

    def only_those_answer():
        seen[:] = (ask(port, timeout=2).text for _ in range(10))
        return set(seen) == wanted

    until(only_those_answer, lambda: f"wanted {wanted}, got {seen}")


class Load:
    """Sends ten requests a second, half of them POST, without waiting for earlier replies."""

    def __init__(self, port, timeout=DEADLINE_S):
        self.replies, self._port, self._timeout = [], port, timeout
        self._stop, self._sender = threading.Event(), threading.Thread(target=self._send)

    def __enter__(self):
        self._sender.start()
        return self

    def __exit__(self, *_):
        self._stop.set()
        self._sender.join()

    def failures(self):
        return [reply for reply in self.replies if not reply.is_good]

    def await_more(self, count=10):
        """Wait for so many further replies."""
        enough = len(self.replies) + count
        until(lambda: len(self.replies) >= enough, "more replies")

    def _send(self):
        began, requests = time.monotonic(), []
        for number in itertools.count():
            if self._stop.wait(began + number / 10 - time.monotonic()):
                break
            # In pairs, so that each of two replicas gets both methods.
            method = "POST" if number % 4 < 2 else "GET"
            requests.append(threading.Thread(target=self._ask, args=[method]))
            requests[-1].start()
        for request in requests:
            request.join()

    def _ask(self, method):
        self.replies.append(ask(self._port, method, self._timeout))
