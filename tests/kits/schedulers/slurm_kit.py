"""The command line in a project whose provider is the test cluster of Slurm."""

import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.kits.cli.in_process import printed_by
from tests.kits.cli.process_kit import MODULE, Command
from tests.kits.schedulers.idle_timer import LIFT_IDLE_TIMER
from tests.kits.waiting import DEADLINE_S, until

SERVICE = 'command = "echo pid $$; exec sleep 600"\nready.output = "pid"'


class Project:
    def __init__(self, folder, slurm, monkeypatch):
        self.folder, self.slurm, self._monkeypatch = folder, slurm, monkeypatch
        self._commands = []
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
        monkeypatch.setenv("PROJECT_UNDER_TEST", str(folder))

    def write(self, group, provider="", top=""):
        """The keys of group `w`, of its provider, and of the file."""
        table = f'[providers.hpc]\nkind = "slurm"\n{provider}'
        text = f'name = "t"\n{top}\n{table}\n[groups.w]\nprovider = "hpc"\n{group}\n'
        (self.folder / "cluster.toml").write_text(text)

    def through_login(self):
        """The provider's keys for that."""
        return f'login = "login"\nssh_config = "{self.slurm.ssh_config()}"\n'

    def run(self, *words, code=0, stdin=b"", **env):
        """Its stdout and stderr as one text; in `printed` its stdout as bytes."""
        done = subprocess.run(
            [sys.executable, *MODULE, *words], cwd=self.folder, env={**os.environ, **env},
            input=stdin, capture_output=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        self.printed, said = done.stdout, (done.stdout + done.stderr).decode(errors="replace")
        assert "Traceback" not in said
        assert code in {None, done.returncode}, said
        return said

    def start(self, *words, patch="", **env):
        """Start a command that goes on, after the Python in `patch`.  Its output gets a folder.

        It has no idle timer, unless `PYTHONPATH` selects an earlier release.
        """
        if "PYTHONPATH" not in env:
            patch = LIFT_IDLE_TIMER + patch
        (own := self.folder / f"command-{len(self._commands)}").mkdir()
        go_there = f"{patch}\nimport os, runpy; os.chdir({str(self.folder)!r}); "
        program = "-c", f"{go_there}runpy.run_module({MODULE[1]!r}, run_name='__main__')"
        state = str(self.folder / "state")
        self._commands.append(Command(own, *words, program=program, XDG_STATE_HOME=state, **env))
        return self._commands[-1]

    def nodes(self):
        status, _ = printed_by("status", "--json", folder=self.folder)
        return json.loads(status or "{}").get("nodes") or []

    def until(self, holds, takes_s=0):
        """Until it holds for the list of nodes, which is returned."""
        seen = []

        def poll_nodes():
            seen[:] = self.nodes()
            return seen and holds(seen)

        until(poll_nodes, lambda: json.dumps(seen, indent=1), takes_s=takes_s)
        return seen

    def until_ready(self):
        return self.until(lambda nodes: all(node["state"] == "running" for node in nodes))

    def until_waiting(self, text):
        return self.until(lambda nodes: all(text in (node["waits_for"] or "") for node in nodes))

    def until_failure(self, takes_s=0):
        """The reason of the first node's."""
        return self.until(lambda nodes: nodes[0]["last_failure"], takes_s)[0]["last_failure"]

    def processes(self, text):
        """Those of this project, outside the cluster, with this text in their command line."""
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                mark = f"PROJECT_UNDER_TEST={self.folder}\0".encode()
                is_here = os.readlink(process / "ns/pid") == os.readlink("/proc/self/ns/pid")
                is_ours = is_here and mark in (process / "environ").read_bytes()
                if is_ours and text.encode() in (process / "cmdline").read_bytes():
                    found.append(int(process.name))
        return [pid for pid in found if pid != os.getpid()]

    def kill(self, text=""):
        for pid in self.processes(text):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def before(self, client, script):
        """Puts a shell script in front of a client.  It finds the real one in `$real`."""
        (own := self.folder / "bin").mkdir(exist_ok=True)
        real = shlex.quote(str(self.slurm.clients / client))
        (own / client).write_text(
            f'#!/bin/sh\nreal={real}\ncd {self.folder}\n{script}\nexec $real "$@"\n'
        )
        (own / client).chmod(0o755)
        self._monkeypatch.setenv("PATH", f"{own}:{os.environ['PATH']}")

    def sleepers(self):
        """The pids of the commands of `SERVICE`, as the cluster knows them."""
        found = self.slurm.run("pgrep", "-xf", "(.*sh -c echo pid .*)?sleep 600", check=False)
        return sorted(found.split())

    def close(self):
        for command in self._commands:
            command.kill()
        self.kill()


@pytest.fixture
def project(tmp_path, slurm, monkeypatch):
    made = Project(tmp_path, slurm, monkeypatch)
    yield made
    made.close()
