"""Commands in processes of their own.  Their output goes to files, which the test watches."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.kits.cli.cli_kit import insist
from tests.kits.waiting import DEADLINE_S, until

MODULE = ("-m", "cluster_reconciler.actors")


class Command:
    """The command line with these words, or another Python program."""

    def __init__(
        self,
        folder,
        *words,
        program=MODULE,
        out=None,
        err=None,
        stdin=subprocess.DEVNULL,
        user=None,
        **env,
    ):
        """`out` and `err`: files or descriptors for stdout and stderr.  `user`: a uid to run as."""
        self.state = folder / "state"
        self._out, self._errors = folder / "stdout", folder / "stderr"
        with self._errors.open("wb") as errors, self._out.open("wb") as stdout:
            self.process = subprocess.Popen(
                [sys.executable, *program, *map(str, words)],
                cwd=folder,
                env={**os.environ, "TZ": "UTC", "XDG_STATE_HOME": str(self.state), **env},
                stdin=stdin,
                stdout=stdout if out is None else out,
                stderr=errors if err is None else err,
                start_new_session=True,
                **({} if user is None else {"user": user, "group": user, "extra_groups": []}),
            )

    @property
    def out(self):
        return self._out.read_text()

    @property
    def errors(self):
        return self._errors.read_text()

    def wait_for(self, *texts):
        """Until all the texts were printed, on either stream."""

        def printed():
            ended = self.process.poll() is not None
            said = self.out + self.errors
            missing = [text for text in texts if text not in said]
            assert not (missing and ended), f"it has ended without {missing}: {said}"
            return not missing

        until(printed, lambda: f"no {texts} in: {self.out}\n{self.errors}")

    def send(self, number):
        self.process.send_signal(number)

    def insist(self, number):
        return insist(self.process, number)

    def wait(self):
        """The exit code, as a shell names it."""
        code = self.process.wait(timeout=DEADLINE_S)
        assert "Traceback" not in self.errors
        return code if code >= 0 else 128 - code

    def processes(self):
        """Running processes that use the state directory, the command itself among them."""
        marker = str(self.state)
        found = []
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                state = (folder / "stat").read_text().rpartition(")")[2].split()[0]
                told = b"".join((folder / name).read_bytes() for name in ("environ", "cmdline"))
                place = str((folder / "cwd").readlink())
                if state != "Z" and (marker.encode() in told or place.startswith(marker)):
                    found.append(int(folder.name))
        return found

    def leases(self):
        """The directories of leases that exist."""
        return sorted((self.state / "cluster-reconciler").glob("run-*/*"))

    def await_nothing_left(self):
        until(lambda: not self.processes(), lambda: f"still running: {self.processes()}")

    def kill(self):
        """End the command and all processes that it started."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if self.process.stdin is not None:
            self.process.stdin.close()


def _starter(folder, *first):
    started = []

    def start(*words, **options):
        started.append(Command(folder, *first, *words, **options))
        return started[-1]

    yield start
    for one in started:
        one.kill()


@pytest.fixture
def command(tmp_path):
    """Start a command in the test's folder; it is killed after the test."""
    yield from _starter(tmp_path)


@pytest.fixture
def up(tmp_path):
    """The same for `up`."""
    yield from _starter(tmp_path, "up")
