"""A user who rents machines from the plug-in in `shop.py`."""

import json
import os
import pty
import select
import shutil
from pathlib import Path

import pytest

from tests.kits.cli.process_kit import Command
from tests.kits.waiting import DEADLINE_S

SERVICE = 'command = "echo up; exec sleep 300"\nready.output = "up"'
JOB = 'command = "sleep 300"\nrestart = "never"'


class Customer:
    def __init__(self, user):
        self.user, self.folder, self.started = user, user.folder / "shop", []
        self.folder.mkdir()
        shutil.copy(Path(__file__).with_name("shop.py"), user.folder / "shop_kind.py")
        self.knobs()

    def knobs(self, **values):
        (self.folder / "new").write_text(json.dumps(values))
        (self.folder / "new").replace(self.folder / "knobs")

    def write(self, group=SERVICE, *, count=2, budget="", timed=False):
        own = "" if timed else f'state_dir = "{self.folder}/nodes"'
        (self.user.folder / "cluster.toml").write_text(
            f'name = "job"\n{budget and f"budget = {{ {budget} }}"}\n'
            'retry = { initial_delay = "200ms", max_delay = "500ms" }\n'
            f'[providers.shop]\nkind = "shop_kind:{"timed" if timed else "Shop"}"\n'
            f'folder = "{self.folder}"\n{own}\n[groups.w]\nprovider = "shop"\ncount = {count}\n'
            + group.replace("FOLDER", str(self.folder))
        )

    @property
    def machines(self):
        return len([*self.folder.glob("*.machine")])

    @property
    def orders(self):
        return len([*self.folder.glob("*.order")])

    def command(self, line, **more):
        state = os.environ["XDG_STATE_HOME"]
        self.started.append(Command(self.user.folder, *line.split(), XDG_STATE_HOME=state, **more))
        return self.started[-1]

    def asked(self, line, answer):
        """The exit code, and what a terminal shows up to the question."""
        ours, theirs = pty.openpty()
        try:
            command, shown = self.command(line, stdin=theirs, err=theirs), b""
            while b"[y/N]" not in shown:
                assert select.select([ours], [], [], DEADLINE_S)[0], shown
                shown += os.read(ours, 4096)
            if isinstance(answer, str):
                os.write(ours, f"{answer}\n".encode())
            else:
                command.send(answer)
            return command.wait(), " ".join(shown.decode().split())
        finally:
            os.close(ours)
            os.close(theirs)


@pytest.fixture
def shop(user):
    made = Customer(user)
    made.write()
    yield made
    for command in made.started:
        command.process.kill()
        command.process.wait()
