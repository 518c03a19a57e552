"""Runs commands and programs in forks of this process, which saves the imports."""

import ctypes
import gc
import json
import os
import pkgutil
import re
import select
import shlex
import signal
import sys
import tempfile
import traceback
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.executors.providers.common.keeper_program import (
    fork_server_program,
    keeper_program,
)
from tests.kits.pidfd import pidfd_open
from tests.kits.waiting import DEADLINE_S

PR_SET_CHILD_SUBREAPER = 36
_STREAMS = ("in", "out", "err")
_IMPORTED_EARLY = re.compile(
    r"actors\.(?!testing|front|interfaces\.cli\.program)|decider|messages"
    r"|executors\.(kinds|redaction|providers\.(common|process))"
)
"""The modules that the forks may need.  `cli.program` would change the handling of signals."""


def prepare():
    """Import what the commands need."""
    for top in ("actors", "decider", "messages", "executors"):
        package = import_module(f"cluster_reconciler.{top}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            name = module.name.partition(".")[2]
            if _IMPORTED_EARLY.match(name) and not name.endswith("__main__"):
                with suppress(ImportError):  # It needs an extra that is not installed.
                    import_module(module.name)
    keeper_program(compiled=True)
    fork_server_program(compiled=True)
    gc.freeze()


def adopt_orphans():
    """Become the parent of the nodes and reconcilers that commands leave behind."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


class Process:
    """A child of this process, or an orphan that it has adopted."""

    def __init__(self, pid):
        self.pid = pid
        self.code = None

    def has_ended(self):
        if self.code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.code = os.waitstatus_to_exitcode(status) if pid else None
        return self.code is not None

    def wait(self):
        """Wait for the exit without polling, which would take a good part of a seed's time."""
        if self.code is None:
            with open(pidfd_open(self.pid), "rb") as handle:
                select.select([handle], [], [], DEADLINE_S)
        assert self.has_ended(), f"it does not end: {self}"
        return self.code

    def kill(self):
        os.kill(self.pid, signal.SIGKILL)
        self.wait()

    def __str__(self):
        return f"process {self.pid}, with exit code {self.code}"


class Fork(Process):
    """Calls a function that returns an exit code.  Its output goes to a new folder in TMPDIR."""

    def __init__(self, title, function):
        self._title = title
        self._folder = Path(tempfile.mkdtemp(prefix="log-", dir=os.environ["TMPDIR"]))
        (self._folder / "title").write_text(title)
        for name in _STREAMS:
            (self._folder / name).touch()
        sys.stdout.flush()
        super().__init__(os.fork())
        if self.pid == 0:
            self._call(function)

    def _call(self, function):
        code = 1
        try:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            for number, name in enumerate(_STREAMS):
                os.dup2(os.open(self._folder / name, os.O_RDWR), number)
            code = function()
            sys.stdout.flush()
        except Exception:  # The parent shows it, and fails.
            traceback.print_exc()
        finally:
            os._exit(code)

    def printed(self):
        return (self._folder / "out").read_text()

    def output(self, *codes):
        """Wait for one of these exit codes, and return the standard output."""
        assert self.wait() in codes, str(self)
        return self.printed()

    def __str__(self):
        errors = (self._folder / "err").read_text()
        return f"`{self._title}`, with exit code {self.code}:\n{errors}{self.printed()[-3000:]}"


def command(line):
    """Start the command line with these arguments."""
    return Fork(line, lambda: main(shlex.split(line), exit_now=os._exit))


def ask(line, codes=(0,)):
    """Run a subcommand, and return the last object that it prints with `--json`."""
    return json.loads(command(f"{line} --json").output(*codes).splitlines()[-1])


def switch_off():
    """Kill all descendants of this process."""
    while children := [*_children()]:
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        for pid in children:
            os.waitpid(pid, 0)


def _children():
    for name in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError), open(f"/proc/{name}/stat", "rb") as file:
            if int(file.read().rpartition(b")")[2].split()[1]) == os.getpid():
                yield int(name)
