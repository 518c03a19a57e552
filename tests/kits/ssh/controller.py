"""A user's laptop, and a controller with a real sshd."""

import os
import select
import shutil
import subprocess
import sys
import termios
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from tests.kits.cli.process_kit import Command
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import DEADLINE_S, until

PROGRAM = [sys.executable, "-P", "-m", "cluster_reconciler"]


class Keyboard(ExitStack):
    """A command on a terminal of 30 rows and 100 columns."""

    def __init__(self, words, folder, env):
        super().__init__()
        self._end, theirs = os.openpty()
        self.callback(os.close, self._end)
        termios.tcsetwinsize(theirs, (30, 100))
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
        self.process = self.enter_context(
            subprocess.Popen(["setsid", "--ctty", *words], cwd=folder, env=env, **streams)
        )
        self.callback(self.process.kill)
        os.close(theirs)
        self.seen = ""

    def type_after(self, text, keys=""):
        def is_seen():
            with suppress(OSError):
                while select.select([self._end], [], [], 0)[0]:
                    self.seen += os.read(self._end, 65536).decode()
            return text in self.seen

        until(is_seen, lambda: self.seen)
        os.write(self._end, keys.encode())


class Laptop:
    """Its project is the folder `project`, and its controller is `h0`."""

    def __init__(self, folder, lab, host, opened):
        self.lab, self.host, self._opened = lab, host, opened
        self.project, self.state = folder / "project", folder / "state"
        self.project.mkdir()
        self.env = {
            "HOME": str(lab.folder.parent),
            "XDG_STATE_HOME": str(self.state),
            "SSH_AUTH_SOCK": "",
        }
        self.there = host.home / ".local/state/cluster-reconciler"
        self.mirror = Path(f"{self.there}/controller/mirror{self.project}")

    def write(self, name, text):
        (self.project / name).parent.mkdir(parents=True, exist_ok=True)
        (self.project / name).write_text(text)

    def __call__(self, *words, code=0, cwd=None, stdin="", **env):
        """Run a command line to its end.  `said` has both of its streams."""
        done = subprocess.run(
            [*PROGRAM, *map(str, words)],
            cwd=cwd or self.project,
            env={**os.environ, **self.env, **env},
            input=stdin,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        done.said = done.stdout + done.stderr
        assert done.returncode == code, done.said
        return done

    def start(self, *words, **env):
        """Its output goes to the files `stdout` and `stderr` of the project."""
        command = Command(self.project, *words, program=PROGRAM[1:], **self.env, **env)
        command.state = self.state
        self._opened.callback(command.kill)
        return command

    def on_terminal(self, *words, **env):
        return self._opened.enter_context(
            Keyboard([*PROGRAM, *words], self.project, {**os.environ, **self.env, **env})
        )

    def outputs(self, name):
        found = (self.project / "outputs").glob(f"[!.]*/{name}")
        return {path.parent.name: path.read_text().strip() for path in found}


@contextmanager
def controller_in(folder, settings=QUICK):
    with Lab(folder / ".ssh", settings) as lab:
        lab.host()
        yield lab


@contextmanager
def laptop_in(folder, lab, host=None):
    """Afterwards the host has only its installed releases, which saves the next test their time."""
    host = host or lab.hosts[0]
    with ExitStack() as opened:
        laptop = Laptop(folder, lab, host, opened)
        try:
            yield laptop
        finally:
            opened.close()
            host.power_off()
            for path in (*laptop.there.glob("*"), *laptop.there.glob("controller/*")):
                if path.name not in {"controller", "releases", "user"}:
                    shutil.rmtree(path, ignore_errors=True)
            host.power_on()
