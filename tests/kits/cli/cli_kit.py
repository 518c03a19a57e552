"""`up` against a cluster of the test's own, in a process of its own, for the tests that signal it,
stop reading it and look at how it ends."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from cluster_reconciler.actors.runs.manager.report import UpReport
from tests.kits.waiting import DEADLINE_S, until

SHAPE = "run_id: 7\ngroups:\n- {group_id: w, role: r, count: 1, provider: process}\n"

PROGRAM = (
    f"import sys; sys.path.append({str(Path(__file__).parents[3])!r})"
    """
import json, os, sys, threading, time
from datetime import UTC, datetime, timedelta
from cluster_reconciler.actors import (  # `*` would bring the runtime, too
    ClusterError, ClusterEvent, ClusterStatus, DrainIncomplete, DriverDied, EventKind,
    LeftLease, NodeStatus, NotConverged, RunLocked, StatusCounts,
)
from cluster_reconciler.actors.interfaces.cli.up.screen import UpScreen
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.output import Output, open_missing_std_streams
from cluster_reconciler.actors.interfaces.cli.up.command import up
from cluster_reconciler.messages import NodeIntent, NodeStage
from tests.kits.cli.fake_internals import fake_internals, start_with
from tests.kits.waiting import NEVER_S

behaviour = json.loads(os.environ["BEHAVIOUR"])
UpScreen.timeout_s = behaviour.get("reader_s", UpScreen.timeout_s)

def end_with_patience(screen, *arguments, end=UpScreen.end):
    # Only a wait for a stalled reader may time out.  Stderr is a file, which never stalls.
    end_prose, end_data = screen._prose.end, screen._data.end
    screen._prose.end = lambda seconds: end_prose(seconds and NEVER_S)
    if behaviour.get("reader_returns"):
        screen._data.end = lambda seconds, *last: end_data(
            NEVER_S if seconds == screen.timeout_s else seconds, *last
        )
    return end(screen, *arguments)

if "reader_s" in behaviour:
    UpScreen.end = end_with_patience
now = datetime.now(UTC)
LEFT = (LeftLease("w-0", 1, "process", "lease-1", "run 7, node w-0, attempt 1", True, "stage x"),)

def status(ready):
    node = NodeStatus("w-0", "w", "process", True, 1, NodeStage.DORMANT, NodeIntent.ACTIVE, ready,
                      None, None, now, "lease-1", 5, 0, None, None)
    return ClusterStatus(now, 7, 1, 1, ready, StatusCounts(1, int(ready), 0, 0, 0, 0, 0), (node,),
                         None)

class Fake:
    found = ()
    leftovers = ()

    def __init__(self, shape):
        self.shape = shape
        self.internals = fake_internals(self)
        self.ended = threading.Event()
        self.left = LEFT

    def wait_converged(self, timeout=None):
        if behaviour.get("dies"):
            raise DriverDied("a bug", LEFT)
        if behaviour.get("converges", True):
            return status(True)
        if not self.ended.wait(None if timeout is None else timeout.total_seconds()):
            raise NotConverged(status(False))
        raise ClusterError("closed")

    def status(self, *, details=True):
        if behaviour.get("dies_later"):
            raise DriverDied("a late bug", LEFT)
        return status(True)

    def events(self):
        at = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
        yield ClusterEvent(at, EventKind.READY, "w-0", 1, "ready\\nindeed \\x1b[31m")
        yield ClusterEvent(at, EventKind.OUTPUT, "w-0", 1, "hello")
        if behaviour.get("dies_later"):
            return
        if behaviour.get("floods"):
            yield ClusterEvent(at, EventKind.STAGE, "w-0", 1, "on and on " * 100_000)
        while not self.ended.wait(0.02):
            if behaviour.get("chatters"):
                yield ClusterEvent(at, EventKind.STAGE, "w-0", 1, "on and on")

    def drain_timeout(self):
        return timedelta(minutes=2)

    def drain(self, timeout=None):
        if behaviour.get("dies") or behaviour.get("dies_later"):
            raise DriverDied("a bug", LEFT)
        while behaviour.get("drain") == "hangs":
            time.sleep(0.1)  # As the real one: a signal at the start of a wait is handled after it.
        if behaviour.get("drain") == "fails":
            raise DrainIncomplete(LEFT)
        self.left = ()

    def possibly_left(self):
        return self.left

    def unchecked(self):
        return ()

    def close(self, drain=True):
        if behaviour.get("close") == "ends them":
            self.left = ()
        self.ended.set()
        print("closed", file=sys.stderr, flush=True)

def start(loaded, trace, drain_timeout):
    if "refuses" in behaviour:
        raise RunLocked("run 7 is driven by process 42 already")
    print("started", file=sys.stderr, flush=True)
    while behaviour.get("start_waits") and not os.path.exists("go"):
        time.sleep(0.01)
    return Fake(loaded.shape)

open_missing_std_streams()
start_with(start, globals().get("patch", setattr))
sys.exit(up(make_parser().parse_args(sys.argv[1:], Options()), Output(colour=True)))
"""
)

Run = Callable[..., "Up"]


class Up:
    """A running `up`; stderr goes to a file, so that it can be watched."""

    def __init__(self, folder, arguments, behaviour, out=subprocess.PIPE):
        (folder / "shape.yaml").write_text(SHAPE)
        self.errors = folder / "stderr"
        environment = {**os.environ, "BEHAVIOUR": json.dumps(behaviour), "TZ": "UTC"}
        with self.errors.open("wb") as errors:
            self.process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM, "up", *arguments],
                cwd=folder,
                env=environment,
                stdout=out,
                stderr=errors,
                start_new_session=True,
            )

    def wait_for(self, text):
        errors = self.errors.read_text
        until(lambda: self.process.poll() is not None or text in errors(), errors)
        assert text in errors(), errors()

    def send(self, number):
        self.process.send_signal(number)

    def send_again(self, number):
        """A second signal, as a person sends one: some time after the first, and once more when
        nothing happens.  Returns the exit code."""
        return insist(self.process, number)

    def end(self):
        """Exit code, stdout, stderr; no traceback may be in it."""
        out, _ = self.process.communicate(timeout=DEADLINE_S)
        errors = self.errors.read_text()
        assert "Traceback" not in errors
        assert "Exception ignored" not in errors
        return self.process.returncode, out.decode(), errors


@pytest.fixture
def run(tmp_path):
    running = []

    def start(*arguments, **behaviour):
        running.append(Up(tmp_path, ["shape.yaml", *arguments], behaviour))
        return running[-1]

    yield start
    for up in running:
        if up.process.poll() is None:
            up.process.kill()
            up.process.wait()
        if up.process.stdout is not None:
            up.process.stdout.close()


def insist(process, number):
    """Signal the process until it ends, and return its exit code.

    Two signals within a few milliseconds count as one, so a single further signal may not do.
    """

    def has_ended():
        process.send_signal(number)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(timeout=0.1)
        return process.returncode is not None

    until(has_ended, "the process ends")
    return process.returncode


def report_of(out):
    return msgspec.json.decode(out.splitlines()[-1], type=UpReport)


@pytest.fixture
def up_here(tmp_path, monkeypatch, capsys, utc):
    """Run the same `up` in this process; it must end by itself.  Exit code, stdout, stderr."""

    def start(*arguments, **behaviour):
        (tmp_path / "shape.yaml").write_text(SHAPE)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("BEHAVIOUR", json.dumps(behaviour))
        monkeypatch.setattr(sys, "argv", ["up", "up", "shape.yaml", *arguments])
        with pytest.raises(SystemExit) as ended:
            exec(PROGRAM, {"__name__": "program", "patch": monkeypatch.setattr})
        return ended.value.code, *capsys.readouterr()

    return start
