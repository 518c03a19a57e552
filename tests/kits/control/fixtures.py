"""A user with a state directory of their own.  The verbs run in the test's process."""

import json
import os
import shlex
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.control.client.selection import find_run
from cluster_reconciler.actors.runs.control.run_dir.folder import active_run_folders, runs_dir
from tests.kits.waiting import until

COMMAND = "echo up $WORD; exec sleep 300"


class User:
    def __init__(self, folder, capfd):
        self.folder, self._capfd = folder, capfd

    def write(
        self,
        file="cluster.toml",
        *,
        top='name = "job"',
        count=2,
        word="a",
        command=COMMAND,
        more="",
    ):
        (self.folder / file).parent.mkdir(exist_ok=True)
        (self.folder / file).write_text(
            f'{top}\nretry = {{ initial_delay = "20ms" }}\n[groups.w]\ncount = {count}\n'
            f'command = {json.dumps(command)}\nenv.WORD = "{word}"\nready.output = "up"\n{more}\n'
        )

    def __call__(self, line, code=0):
        """Both streams of the command, which must end with this code."""
        found = main(shlex.split(line))
        self.out, errors = self._capfd.readouterr()
        assert found == code, self.out + errors
        return self.out + errors

    def json(self, line, code=0):
        self(f"{line} --json", code)
        return json.loads(self.out.splitlines()[-1])

    def kill(self, number=signal.SIGKILL, name=None):
        folder = find_run(name)
        pid = folder.pid()
        assert pid
        os.kill(pid, number)
        until(lambda: folder.pid() is None)

    def processes(self, name=None):
        """Those of this user's nodes, by their folders."""
        found = set()
        for one in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                is_ours = self.folder in (one / "cwd").readlink().parents
                if is_ours and name in {None, (one / "comm").read_text().strip()}:
                    found.add(int(one.name))
        return found

    def commands(self, count):
        """The pids of the nodes' commands, once there are so many."""
        until(lambda: len(self.processes("sleep")) == count, self.processes)
        return self.processes("sleep")


@pytest.fixture
def user(tmp_path, monkeypatch, capfd):
    """The state directory's path is too long for the address of a socket."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ("state" * 20)))
    monkeypatch.chdir(tmp_path)
    made = User(tmp_path, capfd)
    made.write()
    yield made
    for pid in filter(
        None, (*(folder.pid() for folder in active_run_folders()), *made.processes())
    ):
        if pid != os.getpid():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    shutil.rmtree(runs_dir(), ignore_errors=True)  # This ends a reader that still follows.
