"""`up` with a fake cluster on a real terminal: in a tmux of its own, or on a bare pty.

The cluster is what the test's scene says; the test changes the scene while `up` runs.
"""

import fcntl
import json
import os
import pty
import select
import shlex
import shutil
import subprocess
import sys
import termios
import uuid
from contextlib import suppress
from pathlib import Path

import pytest

from tests.kits.cli.cli_kit import SHAPE
from tests.kits.waiting import until

needs_tmux = pytest.mark.skipif(shutil.which("tmux") is None, reason="there is no tmux here")

PROGRAM = (
    f"""
import json, sys, threading, time
from datetime import UTC, datetime, timedelta
from msgspec.structs import replace
sys.path.append({str(Path(__file__).parents[3])!r})
"""
    """
from cluster_reconciler.actors import ClusterError, ClusterEvent, EventKind, LeftLease
from cluster_reconciler.actors.interfaces.cli.arguments import Options, make_parser
from cluster_reconciler.actors.interfaces.cli.output import Output, open_missing_std_streams
from cluster_reconciler.actors.interfaces.cli.up.command import up
from tests.kits.cli import live_words
from tests.kits.cli.fake_internals import fake_internals, start_with

LEFT = (LeftLease("w-0", 1, "process", "lease-1", "run 7, node w-0, attempt 1", True, "stage x"),)

def scene():
    with open("scene.json") as file:
        return json.load(file)

def node(name, now):
    what = "leaving" if now.get("leaving") else now["nodes"].get(name, now["others"])
    if what in ("ready", "starting", "leaving"):
        return getattr(live_words, what)(name)
    return live_words.failing(name, error=what)

def status():
    now = scene()
    names = [f"{group}-{i}" for group, count in now["groups"].items() for i in range(count)]
    seen = live_words.status(*(node(name, now) for name in names))
    return replace(seen, at=datetime.now(UTC))

class Fake:
    found = ()
    leftovers = ()

    def __init__(self, loaded, *_):
        self.shape = loaded.shape
        self.internals = fake_internals(self)
        self.ended = threading.Event()

    def wait_converged(self, timeout=None):
        while not self.ended.wait(0.05):
            if scene().get("converged", True):
                return status()
        raise ClusterError("closed")

    def status(self, *, details=True):
        if scene().get("silent"):
            self.ended.wait()
        return status()

    def events(self):
        told = 0
        while not self.ended.wait(0.02):
            for kind, node, text in scene().get("events", [])[told:]:
                told += 1
                at = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
                yield ClusterEvent(at, EventKind(kind), node, 1, text)

    def drain_timeout(self):
        return timedelta(minutes=2)

    def drain(self, timeout=None):
        while scene().get("holds"):
            time.sleep(0.02)

    def possibly_left(self):
        return LEFT if scene().get("holds") else ()

    def unchecked(self):
        return ()

    def close(self, drain=True):
        self.ended.set()

open_missing_std_streams()
start_with(Fake)
sys.exit(up(make_parser().parse_args(sys.argv[1:], Options()), Output(colour=True)))
"""
)


class Scene:
    """What the fake cluster is at the moment."""

    def __init__(self, folder):
        self._file = folder / "scene.json"
        self._now = {"groups": {"w": 1}, "nodes": {}, "others": "ready"}
        (folder / "program.py").write_text(PROGRAM)
        (folder / "shape.yaml").write_text(SHAPE)
        self.set()

    def set(self, **changes):
        """`groups`: counts; `nodes`: what some are: ready, starting, or the text of an error;
        `others`: what the rest is; `events`: kind, node, text; `leaving`, `holds`, `silent`."""
        self._now |= changes
        beside = self._file.with_suffix(".new")
        beside.write_text(json.dumps(self._now))
        beside.rename(self._file)  # `up` never reads a part of it.


class Terminal:
    """A shell in a tmux server of its own."""

    def __init__(self, folder, columns, lines):
        self._name = f"reconciler-{os.getpid()}-{uuid.uuid4().hex[:8]}"
        folder, python = shlex.quote(str(folder)), shlex.quote(sys.executable)
        shell = f"cd {folder}; exec env PS1='$ ' TZ=UTC PY={python} bash --norc --noprofile"
        size = "-x", str(columns), "-y", str(lines)
        self._tmux("-f", "/dev/null", "new-session", "-d", "-s", "t", *size, shell)
        self.wait(lambda rows: rows[0].startswith("$"))

    def type(self, command):
        self._tmux("send-keys", "-t", "t", "-l", command)
        self.press("Enter")

    def press(self, *keys):
        self._tmux("send-keys", "-t", "t", *keys)

    def resize(self, columns, lines):
        self._tmux("resize-window", "-t", "t", "-x", str(columns), "-y", str(lines))

    def rows(self):
        """What is seen, without the empty rows below it."""
        return self._tmux("capture-pane", "-p", "-t", "t").rstrip("\n").split("\n")

    def cursor_is_visible(self):
        return self._tmux("display-message", "-p", "-t", "t", "#{cursor_flag}").strip() == "1"

    def wait(self, seen):
        """The rows, as soon as `seen` holds for them."""
        rows = []

        def is_shown():
            rows[:] = self.rows()
            return seen(rows)

        until(is_shown, lambda: "\n".join(["never seen; now:", *rows]))
        return rows

    def wait_for(self, *texts):
        """The rows, as soon as all the texts are seen."""
        return self.wait(lambda rows: all(text in "\n".join(rows) for text in texts))

    def wait_for_a_change(self):
        before = self.rows()
        self.wait(lambda rows: rows != before)

    def end(self):
        path = self._tmux("display-message", "-p", "#{socket_path}").strip()
        self._tmux("kill-server")
        Path(path).unlink(missing_ok=True)

    def _tmux(self, *words):
        env = {
            name: value for name, value in os.environ.items() if name not in {"TMUX", "NO_COLOR"}
        }
        words = "tmux", "-u", "-L", self._name, *words
        return subprocess.run(words, env=env, capture_output=True, text=True, check=True).stdout


class Pty:
    """`up` as the leader of a session on a pty of its own; the test is the terminal."""

    def __init__(self, folder, *arguments, waits=True, **environment):
        """`waits`: a write to a full terminal blocks; otherwise it fails."""
        self._read = b""
        self._end, theirs = pty.openpty()
        os.set_blocking(theirs, waits)
        inherited = {n: v for n, v in os.environ.items() if n not in {"NO_COLOR", "TERM"}}
        self.process = subprocess.Popen(
            [sys.executable, "program.py", "up", "shape.yaml", *arguments],
            cwd=folder, env={"TERM": "xterm", **inherited, **environment}, start_new_session=True,
            stdin=theirs, stdout=theirs, stderr=theirs,
            # Make it the controlling terminal, so that a hang-up is signalled.
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509
        )  # fmt: skip
        os.close(theirs)

    @property
    def written(self):
        return self._read.decode()

    def _read_while(self, goes_on):
        def read():
            if self._end is not None and select.select([self._end], [], [], 0)[0]:
                with suppress(OSError):  # Nobody writes any more.
                    self._read += os.read(self._end, 65536)
            return not goes_on()

        until(read, lambda: f"until now: {self._read!r}")

    def read_until(self, text):
        """All that was written so far, as soon as the text is in it."""
        self._read_while(lambda: text.encode() not in self._read)
        return self.written

    def wait(self):
        """The exit code; what is still written is read."""
        self._read_while(lambda: self.process.poll() is None)
        return self.process.returncode

    def wait_until_full(self):
        """Until more was written than the terminal holds; nothing is read."""
        size = lambda: fcntl.ioctl(self._end, termios.FIONREAD, b"\0" * 4)
        until(lambda: int.from_bytes(size(), sys.byteorder) > 4000)

    def hang_up(self):
        """The terminal goes away."""
        os.close(self._end)
        self._end = None

    def end(self):
        self.process.kill()
        self.process.wait()
        if self._end is not None:
            self.hang_up()


def _opener(kind, folder):
    opened = []

    def open_one(*arguments, **options):
        opened.append(kind(folder, *arguments, **options))
        return opened[-1]

    yield open_one
    for one in opened:
        one.end()


@pytest.fixture
def scene(tmp_path):
    return Scene(tmp_path)


@pytest.fixture
def terminal(tmp_path, scene):
    yield from _opener(Terminal, tmp_path)


@pytest.fixture
def on_pty(tmp_path, scene):
    yield from _opener(Pty, tmp_path)
