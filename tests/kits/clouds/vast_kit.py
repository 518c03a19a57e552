"""A user with an account at the fake Vast.ai, and a project folder."""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.kits.clouds.fake_vast import KEY, FakeVast
from tests.kits.clouds.rack import Rack
from tests.kits.waiting import DEADLINE_S, until

PROGRAM = (sys.executable, "-m", "cluster_reconciler")


def environment(folder):
    """With it, nothing of the real user is read."""
    return {
        "HOME": str(folder),
        "XDG_STATE_HOME": str(folder / "state"),
        "XDG_CONFIG_HOME": str(folder / "config"),
        "VAST_API_KEY": KEY,
        "NO_PROXY": "*",
        "no_proxy": "*",
        "SSH_AUTH_SOCK": "",
    }


class Project:
    """Runs the real command line."""

    def __init__(self, folder, fake):
        self.fake, self.folder, self.log = fake, folder / "project", folder / "log"
        self.env, self.process = {**os.environ, **environment(folder)}, None
        self.folder.mkdir()

    def write(self, group, top="", provider=""):
        (self.folder / "cluster.toml").write_text(
            f"name = 'train'\n{top}\n[providers.vast]\napi_key = 'env:VAST_API_KEY'\n"
            f"{self.fake.table()}{provider}\n[groups.worker]\nprovider = 'vast'\n{group}\n"
        )

    def run(self, *words, seconds=DEADLINE_S):
        """The exit code, and all that it has printed."""
        try:
            done = subprocess.run(
                [*PROGRAM, *words], cwd=self.folder, env=self.env, stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=seconds,
                check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired as error:
            error.add_note((error.output or b"").decode(errors="replace"))
            raise
        return done.returncode, done.stdout

    def up(self):
        self.start("up", "--logs")

    def start(self, *words):
        """Start a command in the background.  `said` returns its output."""
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*PROGRAM, *words], cwd=self.folder, env=self.env, stdout=log, stderr=log,
                stdin=subprocess.DEVNULL, start_new_session=True,
            )  # fmt: skip

    def said(self):
        return self.log.read_text()

    def until(self, holds, what, takes_s=0):
        until(lambda: self.process.poll() is not None or holds(), what, takes_s=takes_s)
        assert self.process.returncode is None or holds(), f"`up` ended before: {what}"

    def kill(self):
        if self.process is not None:
            self.process.kill()
            self.process.wait()


@contextmanager
def project_at_vast(folder, **settings):
    """It prints the end of the log to standard error."""
    with ExitStack() as stack:
        fake = stack.enter_context(FakeVast(stack.enter_context(Rack(folder / "rack")), **settings))
        project = Project(folder, fake)
        stack.callback(project.kill)
        try:
            yield project
        finally:
            if project.log.exists():
                print(*project.said().splitlines()[-40:], sep="\n", file=sys.stderr)
        assert not fake.faults


@pytest.fixture
def vast(user, tmp_path, monkeypatch):
    """The fake Vast.ai, as the provider `vast` of a `cluster.toml` in the `user`'s folder."""
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
        table = f"[providers.vast]\nimage = 'pytorch/pytorch'\n{project.fake.table()}"
        Path("cluster.toml").write_text(table)
        yield project.fake
        assert not project.fake.existing()
