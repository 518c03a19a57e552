"""Schedulers whose machines expire or are released when idle."""

import subprocess
from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, Group, MachinesProvider
from cluster_reconciler.executors.providers.common import first_process as words
from tests.kits.clocks import KeeperClock
from tests.kits.clouds.batch_kit import Batch
from tests.kits.clouds.machines_kit import RETRY
from tests.kits.waiting import DEADLINE_S, until


class Site:
    def __init__(self, folder):
        self.folder, self.batch = folder, Batch()
        self.places, self.lines = folder / "home" / "machines", []

    def provider(self):
        provider = MachinesProvider(self.batch, state_dir=self.folder / "home", unattended=60)
        provider.send_unread_to(lambda _who, _stream, _number, line: self.lines.append(line))
        return provider

    @contextmanager
    def running(self, command, **keys):
        keys = {"restart": "on-failure", "retries": 0, "outputs": ["state"], **keys}
        keys = {key: value for key, value in keys.items() if value is not None}
        if "outputs" in keys:
            keys["outputs_to"] = self.folder / "outputs"
        env = {"STARTS": str(self.folder / "starts"), "GO": str(self.folder / "go")}
        env |= keys.pop("env", {})
        group = Group("job", provider="batch", command=command, env=env, **keys)
        with Cluster.start(
            ClusterShape(run_id=1, groups=[group]), providers=[self.provider()], retry=RETRY,
            lease_check=0.3, debug_invariants=True, store=self.folder / "store.json",
        ) as cluster:  # fmt: skip
            yield cluster

    def starts(self):
        file = self.folder / "starts"
        return sorted(file.read_text().split()) if file.exists() else []

    def await_starts(self, count):
        until(lambda: len(self.starts()) == count, f"{count} commands have started")

    def output(self, node="job-0"):
        return (self.folder / "outputs" / node / "state").read_text()

    def has_ended(self):
        return '"ended"' in next(self.places.glob("*/state.json")).read_text()

    def left(self):
        return sorted(path.name for path in self.places.iterdir())


HOUR = 3600.0
WAITS = 'echo x >> "$STARTS"; until test -f "$GO-$CLUSTER_RECONCILER_NODE"; do sleep 0.02; done'


class Ending(Batch):
    """Its listing has the last words of first processes, as that of Kubernetes."""

    is_holding = False
    stderr = subprocess.PIPE

    def list(self, tags):
        queued = {"address": None, "is_queued": True} if self.is_holding else {}
        return [replace(one, **queued) for one in super().list(tags)]

    def await_end(self, machine):
        """Returns the exit code."""
        code = (first := self._firsts[machine]).wait(DEADLINE_S)
        self.change(
            machine, address=None, cause=words.cause_of_exit(code), last_words=first.stderr.read()
        )
        return code

    def stays(self, machine):
        with pytest.raises(subprocess.TimeoutExpired):
            self._firsts[machine].wait(0.3)
        return True

    def end(self):
        super().end()
        for first in self._firsts.values():
            first.stderr.close()


class Away(Site):
    finishes_jobs = False

    def __init__(self, folder, shared_disk, unattended):
        super().__init__(folder)
        self.batch, self.unattended = Ending(shared_disk), unattended
        self.clock = KeeperClock(folder / "clock")
        self.batch.python = self.clock.python()

    def provider(self):
        settings = dict.fromkeys(("unattended", "lost_after"), self.unattended)
        settings["finishes_jobs"] = self.finishes_jobs
        return MachinesProvider(
            self.batch, state_dir=self.folder / "home", python=self.batch.python, **settings
        )

    def has_ended(self):
        return '"ended"' in next(self.folder.glob("home/*/*/state.json")).read_text()

    def pass_time_until(self, condition):
        """Step the clock of the machines.  It never gets as far as an hour."""
        self.clock.advance_until(condition, step=5)

    def pass_time_until_end(self, machine):
        """Step the clock until the machine ends, and return its exit code."""
        self.pass_time_until(lambda: self.batch._is_over(machine))
        return self.batch.await_end(machine)

    def leave(self, command, *, marks=0, **keys):
        with self.running(command, **keys) as cluster:
            self.await_starts(keys.get("count", 1))
            until(lambda: len([*self.places.glob("*/shared")]) == marks, "they are marked")
            cluster.close(drain=False)

    def go(self, rank=0):
        (self.folder / f"go-job-{rank}").touch()
