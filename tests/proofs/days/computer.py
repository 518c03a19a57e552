"""Runs the command line in forks of this process, which saves the imports but shares no state."""

import ctypes
import gc
import os
import signal
import sys
import tempfile
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from cluster_reconciler.actors.cli.main import main
from cluster_reconciler.executors.providers.common.keeper_program import (
    fork_server_program,
    keeper_program,
)
from tests.kits.waiting import until

PR_SET_CHILD_SUBREAPER = 36
_IMPORTED_LATE = (
    "actors.cli.up.command",
    "actors.cli.running.command",
    "actors.cli.plan",
    "actors.cli.plan_jobs",
    "actors.control.run_dir.judging",
    "actors.cli.running.result_table",
    "executors.kinds.common_keys",
    "executors.kinds.login",
    "executors.providers.common.outputs",
    "executors.providers.process.exec",
    "executors.redaction.env_file",
)


def prepare():
    """Import what the commands need, and become the parent of the nodes that they leave."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    for name in _IMPORTED_LATE:
        import_module(f"cluster_reconciler.{name}")
    keeper_program(compiled=True)
    fork_server_program(compiled=True)
    gc.freeze()


class Command:
    """A running command, whose output goes to a new folder in `logs`."""

    def __init__(self, words, logs):
        self.words, self.code = words, None
        self._folder = Path(tempfile.mkdtemp(dir=logs))
        sys.stdout.flush()
        self.pid = os.fork()
        if self.pid == 0:
            try:
                for number, name in enumerate(("in", "out", "err")):
                    os.dup2(os.open(self._folder / name, os.O_RDWR | os.O_CREAT), number)
                code = main(words.split(), exit_now=os._exit)
                sys.stdout.flush()
                os._exit(code)
            finally:
                os._exit(1)

    def has_ended(self):
        if self.code is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            self.code = os.waitstatus_to_exitcode(status) if pid else None
        return self.code is not None

    def output(self, *codes):
        """Wait for one of these exit codes, and return the standard output."""
        until(self.has_ended, self.__str__)
        assert self.code in codes, str(self)
        return (self._folder / "out").read_text()

    def __str__(self):
        texts = ((self._folder / name).read_text() for name in ("err", "out"))
        return f"`{self.words}`, with exit code {self.code}:\n{''.join(texts)}"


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
