"""Clocks that a test steps, for code that runs on real threads or in a keeper.

Set the timer under test to `NEVER`, and fire it with `advance`.  Short polling intervals keep
working in between, because the clock also follows real time unless the test calls `pause`.
"""

import asyncio
import math
import os
import selectors
import shlex
import sys
import threading
import time
from datetime import timedelta

import pytest

from cluster_reconciler.actors.runtime import assembly
from cluster_reconciler.actors.system import timers
from cluster_reconciler.actors.system.clock import SystemClock
from cluster_reconciler.decider import standstill
from cluster_reconciler.executors.providers.process import spawning
from cluster_reconciler.executors.providers.remote import clock as remote_clock
from tests.kits.waiting import until

POLL_S = 0.01
"""A waiting thread notices a step of the clock within this real time."""


class SteppedClock(remote_clock.WaitingClock):
    def __init__(self):
        self._lock = threading.Lock()
        self._offset, self._paused_at = 0.0, None

    def monotonic(self):
        with self._lock:
            return (self._paused_at or time.monotonic()) + self._offset

    def advance(self, seconds):
        with self._lock:
            self._offset += seconds

    def advance_until(self, condition, step):
        """Advance by `step` seconds at a time until the condition holds, and return its value.

        Use this where the test cannot see when another thread sets the timer.
        """
        return until(lambda: condition() or self.advance(step))

    def pause(self):
        """Stop following real time, so that only `advance` moves the clock."""
        with self._lock:
            self._paused_at = time.monotonic()

    def resume(self):
        with self._lock:
            self._offset -= time.monotonic() - self._paused_at
            self._paused_at = None

    def wait(self, block, seconds):
        deadline = self.monotonic() + seconds
        while not block(max(0.0, min(POLL_S, deadline - self.monotonic()))):
            if self.monotonic() >= deadline:
                return False
        return True

    def new_event_loop(self):
        loop = asyncio.SelectorEventLoop(_PollingSelector())
        loop.time = self.monotonic
        return loop

    def for_actors(self):
        """Return a view of this clock that tells the time as a datetime."""
        return SystemClock(monotonic=self.monotonic)

    def drive_clusters(self, monkeypatch):
        """Make the clusters that start from now on use this clock for their timeouts."""
        monkeypatch.setattr(assembly, "SystemClock", self.for_actors)
        # The driver would take a step for a suspended laptop, and extend its deadlines.
        monkeypatch.setattr(standstill, "SUSPENSION_THRESHOLD", timedelta.max)
        for name in "FIRST_WAIT", "LONGEST_WAIT":
            monkeypatch.setattr(timers, name, timedelta(seconds=POLL_S))

    def outlast(self, cluster, timeout):
        """Let more than an endpoint or join timeout pass, while the nodes keep renewing it."""

        def is_renewed():
            nodes, now = (
                [*cluster.internals.assembly.driver.state.nodes.values()],
                cluster.status().at,
            )
            deadlines = [node.progress.deadline for node in nodes if node.progress]
            return all(deadline - now > 0.9 * timeout for deadline in deadlines)

        for _ in range(2):
            self.advance(0.6 * timeout.total_seconds())
            until(is_renewed, "the timeout is renewed")


class _PollingSelector(selectors.DefaultSelector):
    def select(self, timeout=None):
        return super().select(None if timeout is None else min(timeout, POLL_S))


@pytest.fixture
def clock(monkeypatch):
    """The clock of the remote providers.  Name it before any fixture that makes a provider."""
    monkeypatch.setattr(remote_clock, "current", SteppedClock())
    return remote_clock.current


@pytest.fixture
def paused_clock(clock):
    """The clock of the remote providers, on which no time passes by itself."""
    clock.pause()
    yield clock
    clock.resume()


_KEEPER_CLOCK = """
import os, select, time, types
real_monotonic, real_poll, real_select = time.monotonic, select.poll, select.select
ahead = 0

def monotonic():
    global ahead
    try:
        ahead = os.path.getsize({file!r})
    except FileNotFoundError:  # The test has ended.
        pass
    return real_monotonic() + ahead

def wait(block, seconds):
    # The caller has computed its timeout from the last reading, so a later step counts against it.
    deadline = real_monotonic() + ahead + seconds
    while True:
        ready = block(max(0, min({poll_s}, deadline - monotonic())))
        if any(ready) or monotonic() >= deadline:
            return ready

def stepped_poll():
    poller = real_poll()
    def poll(milliseconds=float("inf")):
        return wait(lambda seconds: poller.poll(1000 * seconds), milliseconds / 1000)
    return types.SimpleNamespace(register=poller.register, poll=poll)

def stepped_select(reads, writes, errors, seconds):
    return wait(lambda seconds: real_select(reads, writes, errors, seconds), seconds)

time.monotonic, select.poll, select.select = monotonic, stepped_poll, stepped_select
"""


class KeeperClock:
    """The clock of keepers, which are other processes.  It is ahead by the size of a file."""

    def __init__(self, file):
        self._file = file
        file.touch()
        source = _KEEPER_CLOCK.format(file=str(file), poll_s=POLL_S)
        self.preamble = f"exec({source!r}, {{}});"
        """Python code that makes the process that runs it use this clock."""

    def advance(self, seconds):
        os.truncate(self._file, self._file.stat().st_size + math.ceil(seconds))

    advance_until = SteppedClock.advance_until

    def python(self):
        """Return the path of a Python that runs `-I -S -c CODE` with this clock."""
        script = self._file.with_name("stepped-python")
        command = shlex.join([sys.executable, "-I", "-S", "-c", self.preamble])
        script.write_text(f'#!/bin/sh\ncode=$4; shift 4; exec {command}"$code" "$@"\n')
        script.chmod(0o755)
        return str(script)


@pytest.fixture
def keeper_clock(tmp_path, monkeypatch):
    """The clock of the keepers that the process provider starts."""
    clock = KeeperClock(tmp_path / "keeper-clock")
    *options, code, name = spawning.ARGUMENTS
    monkeypatch.setattr(spawning, "ARGUMENTS", (*options, clock.preamble + code, name))
    return clock
