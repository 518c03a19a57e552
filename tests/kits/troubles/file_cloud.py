"""A plug-in with only the four required methods, which sets no optional field of `Machine`.

A machine is a folder.  The test marks its state with files; see `plug_in.py`.
"""

import json
import os
import signal
from contextlib import suppress
from pathlib import Path

from cluster_reconciler import CommandAddress, Machine, SshAddress


class Machines:
    def __init__(self, folder):
        self._cloud = Path(folder)

    def create(self, name, tags, shape):
        self._connect()
        machine = self._cloud / f"m{len([*self._cloud.glob('m*')]) + 1}"
        machine.mkdir(exist_ok=True)
        (machine / "new").write_text(json.dumps([name, dict(tags)]))
        (machine / "new").rename(machine / "order")
        return machine.name

    def list(self, tags):
        self._connect()
        orders = {one.parent.name: json.loads(one.read_text()) for one in self._orders()}
        return [
            Machine(machine, name, own, alive=not self._is("stopped", machine))
            for machine, (name, own) in orders.items()
            if tags.items() <= own.items() and not self._is("destroyed", machine)
        ]

    def address(self, machine):
        self._connect()
        if any(self._is(state, machine) for state in ("booting", "stopped", "destroyed")):
            return None
        if (ssh := self._cloud / "ssh").exists():
            return SshAddress(**json.loads(ssh.read_text()))
        return CommandAddress(("/bin/sh", str(self._cloud / "login"), machine))

    def destroy(self, machine):
        self._connect()
        (self._cloud / f"destroyed-{machine}").touch()
        power_off(self._cloud / machine)
        return True

    def _connect(self):
        if (self._cloud / "offline").exists():
            raise OSError("Network is unreachable")

    def _orders(self):
        return sorted(self._cloud.glob("m*/order"))

    def _is(self, state, machine):
        return (self._cloud / f"{state}-{machine}").exists()


def power_off(home):
    """End the processes that have this HOME.  None of them sees the end of another."""
    while pids := _processes(home):
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)


def _processes(home):
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"HOME={home}".encode() in (process / "environ").read_bytes().split(b"\0"):
                found.append(int(process.name))
    return found
