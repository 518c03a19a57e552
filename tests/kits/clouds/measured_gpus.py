"""Simulated rented GPUs, for the tests and pictures of the dashboard.

The nodes are real processes of this machine.  Their prices and their use of GPUs are made up.
"""

import random
import time
from datetime import timedelta

from cluster_reconciler.actors.runtime.monitors import usage
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.executors.usage import GpuReading, Reading
from tests.kits.control.shop import Shop

GIB = 2**30


class _Measured(MachinesProvider):
    def ends_after(self, _spec):
        return timedelta(hours=2)

    def measure_nodes(self, identities):
        return {identity: _reading(identity.node) for identity in identities}


def _reading(node):
    now, own = time.monotonic(), random.Random(node)
    if node.startswith("notebook"):
        return Reading(now, now * 0.01, GIB // 2, (GpuReading(0, GIB),))
    gpu = GpuReading(96, 71 * GIB)
    return Reading(now, now * own.uniform(5, 7), int(own.uniform(21, 26) * GIB), (gpu,))


def rented(folder, unattended):
    """A node counts as idle sooner than usual, so that nobody needs to wait for minutes."""
    usage.IDLE_AFTER = timedelta(seconds=5)
    return _Measured(Shop(folder), kind="cloud", unattended=unattended, state_dir=f"{folder}/nodes")
