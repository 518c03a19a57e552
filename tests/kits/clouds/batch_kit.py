"""A batch scheduler whose machines are first processes on this one.  It enforces no limit."""

import itertools
import os
import signal
import subprocess
import sys
import uuid
from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.executors.machines import CommandAddress, Machine, Traits
from cluster_reconciler.executors.node.machine import pids_by_marked_folder
from cluster_reconciler.executors.providers.common.first_process import (
    first_process_command,
    handover_words,
)
from tests.kits.waiting import NEVER_S, until

MARK = "BATCH_KIT_MARK"


class Batch:
    kind, settle_time = "batch", 0
    python = sys.executable
    stderr = None
    """Where the first processes write their errors."""

    def __init__(self, shared_disk=CommandAddress((), name="login"), time_left=None):  # noqa: B008
        self.traits = Traits(
            lists_addresses=True, is_free=True, lists_ends=True, shared_disk=shared_disk
        )
        self.machines, self.time_left = {}, time_left
        self._firsts, self._numbers, self._key = {}, itertools.count(), uuid.uuid4().hex

    def create(self, name, tags, shape):
        key = f"m{next(self._numbers)}"
        words = first_process_command(self.python, name, NEVER_S)
        env = {**os.environ, MARK: self._key + key}
        self._firsts[key] = subprocess.Popen(words, env=env, stderr=self.stderr, text=True)
        step = "env", f"{MARK}={self._key}{key}-step", *handover_words(sys.executable, name)
        address = CommandAddress(step, name=f"job {key}", is_relayed=True)
        self.machines[key] = Machine(key, name, tags, address=address, time_left=self.time_left)
        return key

    def list(self, tags):
        return [
            replace(one, alive=False, is_over=True) if self._is_over(one.id) else one
            for one in self.machines.copy().values()
        ]

    def address(self, machine):
        raise AssertionError("the listing has the addresses")

    def destroy(self, machine):
        self.kill(machine, "it was cancelled")
        return True

    def of(self, node):
        """The id of the node's latest machine."""
        return [one.id for one in self.machines.copy().values() if node in one.tags.values()][-1]

    def change(self, machine, **fields):
        self.machines[machine] = replace(self.machines[machine], **fields)

    def terminate(self, machine, cause, *, cuts_links):
        """As Slurm does it, or without `cuts_links` as Kubernetes does."""
        self.change(machine, alive=False, cause=cause)
        if cuts_links:
            self.change(machine, address=None)
            self._end_all(f"{machine}-step")
        self._firsts[machine].terminate()

    def suspend(self, machine):
        self.change(machine, waiting="it is suspended", is_queued=True)
        self._freeze(machine)
        self._end_all(f"{machine}-step")

    def kill(self, machine, cause):
        """As when its node fails."""
        if machine in self.machines and self.machines[machine].alive:
            self.change(machine, alive=False, cause=cause)
        self._freeze(machine)  # None may see the end of another.
        self._end_all(f"{machine}-step")
        self._end_all(machine)
        self._firsts[machine].wait()

    def end(self):
        for machine in [*self._firsts]:
            self.destroy(machine)

    def _freeze(self, machine):
        for pid in self._pids(machine):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)

    def _is_over(self, machine):
        return self._firsts[machine].poll() is not None

    def _pids(self, mark):
        return pids_by_marked_folder([self._key + mark], MARK).get(self._key + mark, [])

    def _end_all(self, mark):
        def are_gone():
            pids = self._pids(mark)
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not pids

        until(are_gone, f"{mark} has ended")
