"""Commands that run inside a node, and their streams."""

import os
import threading

from cluster_reconciler.executors.node.machine import read_proc

STUBBORN = "trap '' HUP TERM"
SLEEP = f"sleep 900.{os.getpid()}"
"""No test that runs beside this one has the same."""


def read_until(visit, wanted):
    seen = b""
    for _, data in visit.output():
        if wanted in (seen := seen + data):
            return seen
    raise AssertionError(seen)


def all_of(visit):
    return b"".join(data for _, data in visit.output())


def send_all(visit, data):
    def send():
        visit.send(data)
        visit.end_input()

    sender = threading.Thread(target=send)
    sender.start()
    return sender


def sleepers():
    """On this machine, which also sees those in namespaces and containers."""
    wanted = f"{SLEEP} ".replace(" ", "\0").encode()
    return [
        pid
        for pid in os.listdir("/proc")
        if pid.isdecimal() and read_proc(pid, "cmdline") == wanted
    ]


def is_gone(node, pid):
    return node.run("/bin/sh", "-c", f"kill -0 {int(pid)}")[1] != 0
