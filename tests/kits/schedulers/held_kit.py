"""Machines that are first processes on this one, behind a stand-in for a scheduler's server."""

import os
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path

from cluster_reconciler import BootSpec, Cluster, ClusterShape, DesiredNodeShape, RunNodeGroupSpec
from cluster_reconciler.executors.machines import CommandAddress, Machine
from cluster_reconciler.executors.node.machine import pids_by_marked_folder
from cluster_reconciler.executors.providers.common.first_process import (
    first_process_command,
    handover_words,
)
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from tests.kits.node_python import oldest_python

PYTHON = oldest_python()
_CLIENT = """
[ -e "$0/away" ] && { echo "error: the server is away" >&2; exit 1; }
exec "$@" < <(echo $BASHPID >> "$0/streams"; exec cat)
"""


def first_process(stack, name, timeout=600):
    """It ends with the stack, and so does all that it has started."""

    def kill_all():
        for pid in pids_by_marked_folder([name], "HELD").get(name, ()):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    words, env = first_process_command(PYTHON, name, timeout), {**os.environ, "HELD": name}
    process = stack.enter_context(
        subprocess.Popen(words, env=env, stderr=subprocess.PIPE, start_new_session=True)
    )
    stack.callback(kill_all)
    stack.callback(process.kill)
    return process


def address_in(folder, name, login=None):
    words = ("bash", "-c", _CLIENT, str(folder), *handover_words(PYTHON, str(folder / name)))
    return CommandAddress(words, name=f"pod {name}", login=login, is_relayed=True)


class Held(ExitStack):
    settle_time = 0

    def __init__(self, folder, *, starts_machines=True):
        super().__init__()
        self.folder, self.processes, self._tags = Path(folder), {}, {}
        self._starts_machines, self.login = starts_machines, None

    def create(self, name, tags, _shape):
        machine = f"m{len(self.processes)}"
        if self._starts_machines:
            self.processes[machine] = first_process(self, str(self.folder / machine))
        self._tags[machine] = name, tags
        return machine

    def list(self, tags):
        return [
            Machine(machine, name, own)
            for machine, (name, own) in [*self._tags.items()]
            if tags.items() <= own.items()
        ]

    def address(self, machine):
        return address_in(self.folder, machine, self.login)

    def destroy(self, machine):
        self.processes[machine].kill()
        self._tags.pop(machine, None)
        return True

    def close(self):
        """The provider calls it, and machines outlive providers."""

    def start(self, command, count=1, lifecycle=None, **settings):
        self.provider = provider = MachinesProvider(self, kind="held", python=PYTHON, **settings)
        self.callback(provider.close)
        group = RunNodeGroupSpec(
            group_id="w", count=count, provider="held",
            boot=BootSpec(start_swactor_command=command, lifecycle=lifecycle),
            shape=DesiredNodeShape(options={"join_after": "0.05"}),
        )  # fmt: skip
        cluster = Cluster.start(ClusterShape(run_id=1, groups=(group,)), providers=[provider])
        self.callback(cluster.close, drain=False)
        return cluster

    def go_away(self):
        """The server ends all streams, and takes no new ones."""
        (self.folder / "away").touch()
        for pid in (self.folder / "streams").read_text().split():
            os.kill(int(pid), signal.SIGKILL)

    def come_back(self):
        (self.folder / "away").unlink()
