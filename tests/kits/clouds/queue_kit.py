"""A scheduler in memory, whose machines are this one."""

import itertools
import threading
from collections import Counter
from contextlib import contextmanager

from msgspec.structs import replace

from cluster_reconciler import Cluster, MachinesProvider
from cluster_reconciler.executors.machines import CommandAddress, Machine, Pace, Throttled, Traits
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import NODE
from tests.kits.clouds.machines_kit import RETRY
from tests.kits.waiting import NEVER

_LINE = (
    'test -e "$0" || exit; '
    '(while test -e "$0" && kill -0 $$; do sleep 0.05; done; kill $$) >/dev/null 2>&1 & exec "$@"'
)


class Scheduler:
    """Jobs run at once unless it `is_full`.  A job's link is cut when its file is removed."""

    kind, settle_time = "ssh", 0

    def __init__(self, folder, poll_interval=0.0, *, is_full=False):
        self.traits = Traits(
            Pace(list=poll_interval), lists_addresses=True, lists_ends=True, is_free=True
        )
        self.folder, self.is_full, self.is_away = folder, is_full, False
        self.jobs, self.calls, self.refuses = {}, Counter(), lambda node: ""
        self.lock, self._numbers = threading.RLock(), itertools.count()

    def _called(self, method):
        self.calls[method] += 1
        if self.is_away:
            raise ProviderError("the server is away")

    def create(self, name, tags, shape):
        with self.lock:
            self._called("create")
            if reason := self.refuses(tags[NODE]):
                raise Throttled(reason)
            key = f"j{next(self._numbers)}"
            self.jobs[key] = Machine(key, name, tags, waiting="Resources", is_queued=True)
            if not self.is_full:
                self.start(key)
            return key

    def list(self, tags):
        with self.lock:
            self._called("list")
            return [*self.jobs.values()]

    def address(self, machine):
        raise AssertionError("the listing has it")

    def destroy(self, machine):
        with self.lock:
            self._called("destroy")
            if machine in self.held():
                self.end(machine, "it was cancelled")
            return False

    def held(self):
        return [key for key, job in self.jobs.copy().items() if not job.is_over]

    def change(self, key, **fields):
        with self.lock:
            self.jobs[key] = replace(self.jobs[key], **fields)

    def start(self, key):
        (self.folder / key).touch()
        address = CommandAddress(("sh", "-c", _LINE, str(self.folder / key)), name=f"job {key}")
        self.change(key, waiting="", is_queued=False, address=replace(address, is_relayed=True))

    def cut(self, key):
        (self.folder / key).unlink(missing_ok=True)

    def end(self, key, cause):
        self.change(key, alive=False, is_over=True, cause=cause, address=None)
        self.cut(key)


@contextmanager
def running(scheduler, shape, *, lost_after=NEVER, retry=RETRY, **options):
    provider = MachinesProvider(scheduler, lost_after=lost_after)
    options = {"debug_invariants": True, **options}
    with Cluster.start(shape, providers=[provider], retry=retry, **options) as cluster:
        yield cluster


def waits(cluster):
    return {node.waits_for for node in cluster.status(details=False).nodes}
