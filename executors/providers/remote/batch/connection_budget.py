"""Keeps the connections to a scheduler's machines within the limit on processes and threads.

Each connection is a program such as `srun`, and login nodes often allow a user only about a hundred
processes and threads.  A job that starts by itself also ends by itself, and leaves its result on
the shared disk, so it can do without a connection.  Any other node is submitted only if one fits.
"""

import math
import threading
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum

from cluster_reconciler.executors.node.process_limit import tightest_process_limit
from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.executors.providers.remote.batch.queue_poller import BatchMachineRecord
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.executors.providers.remote.machines.shared_disk import SharedDiskLink
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import AttemptIdentity, RunNodeGroupSpec, WaitKind

PER_CONNECTION = 8
"""The processes and threads that a connection is expected to take, until it can be measured."""
PER_RECONCILER = 24
"""The processes and threads of a reconciler without connections, for the estimate of `doctor`."""
MEASURE_MIN_S, MEASURE_MAX_S = 2.0, 60.0
"""The seconds for which a measurement is used to refuse a connection, and to grant one."""
GRANT_S = 10.0
"""The seconds for which a granted connection counts, although no record shows it yet."""
ADVICE = "raise that limit, or end other programs there"


class Purpose(IntEnum):
    """What a connection is for.  The value is how many processes and threads it must leave free.

    So following never blocks a start, a start never blocks a stop, and some remain for the
    scheduler's other commands, for downloads and for the user.
    """

    STOP = 16
    START = 32
    FOLLOW = 40


def connection_wait(limit: str, *, runs_alone: bool = False) -> Wait:
    """Return the status of a running machine that gets no connection because of `limit`."""
    what = "a connection to its job, which runs meanwhile" if runs_alone else "a connection"
    return Wait(f"{what}: {limit}", math.inf, kind=WaitKind.CONNECTION, starts_alone=runs_alone)


class ConnectionBudget:
    """Grants connections while the measured limit leaves enough free.  Thread-safe."""

    def __init__(self, records: LeaseRecords[BatchMachineRecord]) -> None:
        self._records, self._links = records, records.runner.links
        address = records.machines.traits.shared_disk
        self._login = None if address is None else SharedDiskLink(self._links, address)
        """The login host, on which the connections run.  None means this computer."""
        self._lock = threading.Lock()
        self._granted_at: dict[AttemptIdentity, float] = {}
        self._measured_at = -math.inf
        self._free = math.inf
        """The processes and threads that remain once all promised connections are open."""
        self._is_unused = True
        self._limit = ""

    def refusal(self, identity: AttemptIdentity, purpose: Purpose) -> str:
        """Grant the node a connection and return "", or else return which limit is in the way."""
        with self._lock:
            if monotonic() < self._granted_at.get(identity, -math.inf) + GRANT_S:
                return ""
            lasts_s = MEASURE_MAX_S if self._fits(purpose) else MEASURE_MIN_S
            if monotonic() >= self._measured_at + lasts_s:
                self._measure()
            # Always try one connection, because no other could end and free its share.
            if not (self._fits(purpose) or self._is_unused):
                return self._limit
            self._granted_at[identity], self._is_unused = monotonic(), False
            self._free -= PER_CONNECTION
            return ""

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> list[Finding]:
        """Warn, for `doctor`, if the groups may run more nodes at once than can be connected."""
        self._measure()
        wanted = sum(min(group.count, group.parallel or group.count) for group in groups)
        spare = self._free - PER_RECONCILER - Purpose.START
        if spare >= wanted * PER_CONNECTION or wanted < 2:
            return []
        text = (
            f"{self._limit}, which is enough for connections to about "
            f"{max(1, int(spare // PER_CONNECTION))} of {wanted} nodes. Further jobs that start by "
            "themselves run without live logs and metrics, and other nodes wait unsubmitted"
        )
        return [Finding("processes", "warning", text, ADVICE)]

    def _fits(self, purpose: Purpose) -> bool:
        return self._free - PER_CONNECTION >= purpose

    def _measure(self) -> None:
        """Measure what is free, and deduct the connections that are promised but not yet open."""
        now, records = monotonic(), self._records.copy().values()
        self._granted_at = {key: at for key, at in self._granted_at.items() if now < at + GRANT_S}
        users = self._granted_at.keys() | {
            record.identity
            for record in records
            if not record.is_ending and (record.node or not record.starts_alone)
        }
        promised = users - {record.identity for record in records if record.is_connected}
        # Keep the last figures while the login host is unreachable.
        with suppress(ProviderError):
            if self._login is None:
                host, found = "this computer", tightest_process_limit()
            else:
                answer = self._links.run(self._login.ask("process_limit"))
                host, found = "the login node", answer["limit"]
            free, limit, name = found or (math.inf, 0, "")
            self._free = free - PER_CONNECTION * len(promised)
            self._limit = f"{host} allows you only {limit} processes and threads ({name})"
        self._measured_at, self._is_unused = monotonic(), not users
