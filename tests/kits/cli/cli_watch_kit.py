"""`up --watch` in this process, on a fake cluster, with frequent looks at the file.

The session runs on a thread; the test delivers signals by calls.
"""

import json
import os
import threading
import time
from datetime import UTC, datetime, timedelta
from queue import SimpleQueue
from signal import Signals

import pytest
from loguru import logger

from cluster_reconciler.actors import ClusterStatus, NotConverged
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.output import Output
from cluster_reconciler.actors.interfaces.cli.up.command import UpSession
from cluster_reconciler.actors.reports.status import StatusCounts
from cluster_reconciler.actors.runs.manager.changes import file_watcher
from cluster_reconciler.messages import ClusterShape
from tests.kits.cli.fake_internals import fake_internals, start_with
from tests.kits.waiting import DEADLINE_S, until

LOOKS_S = 0.02

SHAPE = """\
run_id: 7
groups:
- group_id: w
  role: r
  count: 1
  provider: process
"""


def with_count(count, tail=""):
    return SHAPE.replace("count: 1", f"count: {count}") + tail


class FakeCluster:
    """Converges at once and takes every shape, unless the test says otherwise."""

    found = ()

    def __init__(self, shape):
        self.shape = shape
        self.internals = fake_internals(self)
        self.asked = []
        self.refusals = []
        """Raised by the next updates, one each."""
        self.waits = []
        """When each wait for convergence began."""
        self.may_update, self.may_converge, self.ended = (threading.Event() for _ in range(3))
        self.may_update.set()
        self.may_converge.set()
        self.drained = False
        self.leftovers = ()

    def wait_converged(self, timeout=None):
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        self.waits.append(time.monotonic())
        deadline = None if seconds is None else time.monotonic() + seconds
        while not self.may_converge.wait(0.005):
            if self.ended.is_set() or (deadline is not None and time.monotonic() > deadline):
                raise NotConverged(self.status())
        return self.status()

    def update_desired(self, shape):
        assert self.may_update.wait(DEADLINE_S)
        if self.refusals:
            raise self.refusals.pop()
        self.shape = shape
        self.asked.append(shape)  # Last, because tests wait for it.

    def update_retry(self, policy):
        self.asked.append(policy)

    def status(self, *, details=True):
        wanted = sum(group.count for group in self.shape.groups)
        counts = StatusCounts(wanted, wanted, 0, 0, 0, 0, 0)
        generation = self.shape.generation
        now = datetime(2026, 1, 2, tzinfo=UTC)
        converged = self.may_converge.is_set()
        return ClusterStatus(now, 7, generation, generation, converged, counts, (), None)

    def events(self):
        self.ended.wait()
        yield from ()

    def drain_timeout(self):
        return timedelta(minutes=2)

    def drain(self, timeout=None):
        self.drained = True

    def possibly_left(self):
        return ()

    def unchecked(self):
        return ()

    def close(self, drain=True):
        self.ended.set()


def asked(cluster):
    """The generation and the counts of each shape; a policy by its jitter."""
    return [
        (each.generation, *(group.count for group in each.groups))
        if isinstance(each, ClusterShape)
        else each.jitter
        for each in cluster.asked
    ]


class Heard:
    """Everything that was printed so far.  The session prints from other threads, and `readouterr`
    loses what is written between its reading and its emptying: so the files behind it are read,
    and never emptied."""

    def __init__(self, capture):
        self._capture = capture

    @property
    def out(self):
        return self._text("out")

    @property
    def err(self):
        return self._text("err")

    def wait_for(self, text, times=1):
        until(lambda: self.err.count(text) >= times, f"{text!r}")

    def _text(self, name):
        behind = getattr(self._capture._capture, name)  # pytest has no public way to it
        descriptor = behind.tmpfile.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode("utf-8")


@pytest.fixture
def heard(capfd):
    return Heard(capfd)


class Watched:
    """A running session on a file of its own."""

    def __init__(self, folder, *flags, converges=True, watches=True):
        self.file = folder / "shape.yaml"
        self.file.write_text(SHAPE)
        self.cluster = None
        self._converges = converges
        self.codes = SimpleQueue()
        words = ["up", str(self.file), *flags, *["--watch"] * watches]
        options = make_parser().parse_args(words, Options())
        self.session = UpSession(options, Output(colour=True))
        self.thread = threading.Thread(
            target=lambda: self.codes.put(self.session.run()), daemon=True
        )

    def start_cluster(self, loaded, trace, drain_timeout):
        cluster = FakeCluster(loaded.shape)
        if not self._converges:
            cluster.may_converge.clear()
        self.cluster = cluster
        return cluster

    def begin(self):
        self.thread.start()
        until(lambda: self.cluster is not None, "the start")
        return self.cluster

    def save(self, text):
        """As an editor does: another file, and a rename."""
        beside = self.file.with_suffix(".new")
        beside.write_text(text)
        os.replace(beside, self.file)

    def end(self):
        """One SIGINT; the exit code."""
        if self.thread.is_alive():
            self.session.handle_signal(Signals.SIGINT, 1)
            self.thread.join(DEADLINE_S)
        assert not self.thread.is_alive()
        return self.codes.get_nowait()


@pytest.fixture
def watch(tmp_path, monkeypatch):
    """Begin a session; it and its cluster."""
    monkeypatch.setattr(file_watcher, "INTERVAL_S", LOOKS_S)

    def begin(*flags, **options):
        watched = Watched(tmp_path, *flags, **options)
        start_with(watched.start_cluster, monkeypatch.setattr)
        return watched, watched.begin()

    yield begin
    logger.remove()  # `up` restores the log of a new process.


@pytest.fixture
def converged(watch, heard):
    """Begin a session and wait until it has converged; it and its cluster."""

    def begin(*flags, **options):
        started = watch(*flags, **options)
        heard.wait_for("converged: 1 of 1")
        return started

    return begin


def json_lines(out):
    return [json.loads(line) for line in out.splitlines()]
