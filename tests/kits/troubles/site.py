"""The part that the adapters of all kinds share: a project with one job, and its `up`."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass

from tests.kits.cli.in_process import printed_by
from tests.kits.cli.reconciler_clock import ReconcilerClock
from tests.kits.forks.client import FORKABLE
from tests.kits.troubles.stage import DATA, Stage
from tests.kits.waiting import until

_SHAPE = """name = "troubles"
{top}
[providers.place]
{provider}
[groups.job]
provider = "place"
{group}
"""
_QUICK = 'retry = { initial_delay = "50ms", max_delay = "1s", endpoint_probe_interval = "200ms" }'


@dataclass(frozen=True)
class Impossible:
    """Takes the place of a lever on a kind where its trouble cannot happen."""

    reason: str


RENTALS_ARE_RATIONED = Impossible("each rental costs money, so three unusable ones fail the job")
NOT_RENTED = Impossible("its machines cost nothing, so there is no limit on their number")


class Site(ExitStack):
    """A place of one kind, where a user runs one job.

    A subclass adapts a kind: it fills in `provider`, counts `machines`, and has the levers that
    `table.py` describes.
    """

    kind = ""
    stage: Stage
    uses_python = True
    """Whether the provider has the setting `python`, through which the stage steers machines."""

    starts_jobs_alone = False
    """Whether a machine can begin the command without a reconciler."""

    taken_cause = ""
    """A regular expression for what the user is told after `take`."""

    death_cause = "memory"
    """The same after its agents were killed.  `ssh` does not pass on which signal has ended one."""

    def __init__(self, folder):
        super().__init__()
        self.folder, self.project, self.process = folder, folder / "project", None
        self.provider, self.group = {"kind": self.kind, "lost_after": "5s"}, {"stop_time": "1s"}
        self.group["outputs"] = ["model"]
        self._top = _QUICK
        self.variables = {"HOME": str(folder), "XDG_STATE_HOME": str(folder / "state")}
        self.variables |= {"XDG_CONFIG_HOME": str(folder / "config"), "SSH_AUTH_SOCK": ""}
        self._out, self._errors = folder / "stdout", folder / "stderr"
        (self.project / "code").mkdir(parents=True)
        (self.project / "code/data").write_bytes(DATA)

    def __enter__(self):
        with ExitStack() as undo:
            undo.callback(self.close)
            self.open()
            self.callback(self.stage.close)
            undo.pop_all()
        return self

    def open(self):
        """Start the servers, and make the `stage`."""
        raise NotImplementedError

    def for_a_night(self):
        """Go back to the default timeouts, and let `pass_time` step all clocks.  Return the site."""
        self.provider.pop("lost_after", None)
        del self.group["stop_time"]
        self._top, self.clock = "", self.new_clock()
        (self.clock.folder / FORKABLE).touch()
        self.variables["PYTHONPATH"] = str(self.clock.folder)
        self.stage.use_stepped_clock()
        return self

    def stop_jobs_without_reconciler(self, after_s=0):
        self._top += f"\nunattended = {after_s}"

    def new_clock(self):
        return ReconcilerClock(self.folder / "clock")

    def pass_time(self, seconds):
        """Let time pass while `up` is frozen or dead."""
        self.stage.advance(seconds)
        self.clock.advance(seconds)

    def machines(self):
        """Return how many machines were ordered."""
        raise NotImplementedError

    def tend(self):
        """Play a part of the service.  This is called again and again while a test waits."""

    def take_while_booting(self, count, start):
        """Take machines whose agent is held before its greeting."""
        self.stage.offer_ticket("login")
        start()
        for number in range(1, count + 1):
            self.until_held("login")
            if number < count:
                self.stage.offer_ticket("login")
            with self.take():
                self.until_failures(number)

    def up(self, **group):
        """Start the job with these keys of its group."""
        provider = {"python": self.stage.python} if self.uses_python else {}
        group = {"command": self.stage.command, **self.group, **group}
        group = group if "workdir" in group else {"copy": "code", **group}
        shape = _SHAPE.format(
            top=self._top, provider=_toml(provider | self.provider), group=_toml(group)
        )
        (self.project / "cluster.toml").write_text(shape)
        with self._out.open("w") as out, self._errors.open("w") as errors:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "cluster_reconciler", "up", "--json", "--yes"],
                cwd=self.project, env=os.environ | self.variables, stdin=subprocess.DEVNULL,
                stdout=out, stderr=errors, start_new_session=True,
            )  # fmt: skip
        self.callback(lambda: print(self.said()))
        self.callback(self.process.wait)
        self.callback(self.process.kill)

    def events(self):
        lines = map(json.loads, self._out.read_text().split("\n")[:-1])
        return [line["event"] for line in lines if line["type"] == "event"]

    def failures(self):
        return sum(event["kind"] == "failed" for event in self.events())

    def run(self, *words):
        """Run a subcommand, and return its stdout."""
        return printed_by(*words, folder=self.project, **self.variables)[0]

    def shows(self, pattern):
        """Return whether the status or a message of `up` matches the regular expression."""
        return bool(re.search(pattern, self.run("status", "--json") + self.said()))

    def leave_silent_machine(self):
        """Take the way out that the status names."""
        self.until(lambda: self.shows("`restart job-0` starts it elsewhere"), "it is named")
        self.run("restart", "job-0")

    def warnings(self):
        """Return the lasting warnings, which `status` shows."""
        return "\n".join(json.loads(self.run("status", "--json") or "{}").get("warnings", ()))

    def said(self):
        """Return what `up` has told the user, without the stages that every machine passes."""
        events = (event for event in self.events() if event["kind"] != "stage")
        lines = (f"{event['at'][11:21]} {event['kind']}: {event['text']}\n" for event in events)
        return "".join(lines) + self._errors.read_text()

    def has_ended(self):
        return self.process.poll() is not None

    def until(self, holds, what, takes_s=0):
        """Wait until the condition holds.  Fail if `up` ends first."""

        def is_over():
            self.tend()
            return self.has_ended() or holds()

        until(is_over, what, takes_s=takes_s)
        assert not self.has_ended() or holds(), f"`up` has ended before this: {what}"

    def until_held(self, point):
        self.until(lambda: self.stage.is_taken(point), f"a machine gets to its {point}")

    def until_failures(self, count):
        self.until(lambda: self.failures() >= count, f"the reconciler reports loss {count}")

    def has_result(self):
        model = self.project / "outputs/job-0/model"
        return model.exists() and model.read_bytes() == DATA

    def proxy_ssh_through(self, program):
        """Give the provider an SSH configuration that reaches every host through `program`."""
        (self.folder / "ssh_config").write_text(f"ProxyCommand {program}\n")
        self.provider["ssh_config"] = str(self.folder / "ssh_config")


def _toml(keys):
    return "\n".join(f"{key} = {json.dumps(value)}" for key, value in keys.items())
