"""Keeps the connections to a scheduler's machines within the limit on processes and threads.

Each connection is a program such as `srun`, and login nodes often allow a user only about a hundred
processes and threads.  A job that starts by itself also ends by itself, and leaves its result on
the shared disk, so it can do without a connection.  Any other node is submitted only if one fits,
and a gang only if one fits for every member.
"""

import math
import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from enum import IntEnum

from cluster_reconciler.executors.fleet import NodeDemand, group_size
from cluster_reconciler.executors.node.process_limit import tightest_process_limit
from cluster_reconciler.executors.provider import ProviderError, Wait
from cluster_reconciler.executors.providers.remote.batch.queue_poller import BatchMachineRecord
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecords
from cluster_reconciler.executors.providers.remote.machines.shared_disk import SharedDiskLink
from cluster_reconciler.executors.renting import Finding
from cluster_reconciler.messages import AttemptIdentity, RunId, RunNodeGroupSpec, WaitKind
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.shape import node_name

PER_CONNECTION = 8
"""The processes and threads that a connection is expected to take, until it can be measured."""
PER_RECONCILER = 24
"""The processes and threads of a reconciler without connections, for estimates."""
MEASURE_MIN_S, MEASURE_MAX_S = 2.0, 60.0
"""The seconds for which a measurement is used to refuse a connection, and to grant one."""
GRANT_S = 10.0
"""The seconds for which a granted connection counts, although no record shows it yet."""
ADVICE = "raise that limit, or end other programs there"
GANG_ADVICE = "lower the gang's `count`, or raise that limit"


class Purpose(IntEnum):
    """What a connection is for.  The value is how many processes and threads it must leave free.

    So following never blocks a start, a start never blocks a stop, and some remain for the
    scheduler's other commands, for downloads and for the user.  Following is optional, so it also
    leaves enough for the reconciler of another run.
    """

    STOP = 16
    START = 32
    FOLLOW = 72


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
        self.demands: dict[RunId, NodeDemand] = {}
        self._lock = threading.Lock()
        self._granted_at: dict[tuple[RunId, str], float] = {}
        self._measured_at = -math.inf
        self._free = math.inf
        """The processes and threads that remain once all promised connections are open."""
        self._is_unused = True
        self._limit, self._largest_gang = "", math.inf

    def refusal(self, identity: AttemptIdentity, purpose: Purpose) -> str:
        """Grant the node a connection and return "", or else return which limit is in the way."""
        record = self._records.get(identity)
        return (
            ""
            if record and _has_share(record)
            else self._grant({identity.node}, identity.run_id, purpose)
        )

    def reserve_for_start(self, identity: AttemptIdentity, *, is_gang: bool) -> Wait | None:
        """Reserve connections for the node or its whole gang, or else return why it must wait."""
        size = group_size(self.demands.get(identity.run_id), identity.node) if is_gang else 1
        if size == 1:
            limit = self.refusal(identity, Purpose.START)
            what = f"a free connection before it is submitted: {limit}; {ADVICE}"
            return Wait(what, kind=WaitKind.QUEUE) if limit else None
        members = {node_name(group_of(identity.node), index) for index in range(size)}
        members -= {r.identity.node for r in self._records.of_run(identity.run_id) if _has_share(r)}
        if not (limit := self._grant(members, identity.run_id, Purpose.START)):
            return None
        never_fits = size > self._largest_gang
        why = (
            f"{self._why_gang_never_fits()}; {GANG_ADVICE}" if never_fits else f"{limit}; {ADVICE}"
        )
        what = f"{size} free connections before its gang is submitted: {why}"
        return Wait(what, kind=WaitKind.QUEUE, needs_user=never_fits)

    def diagnose(
        self, groups: Sequence[RunNodeGroupSpec], starts_alone: Callable[[RunNodeGroupSpec], bool]
    ) -> list[Finding]:
        """Report, for `doctor`, if the groups may run more nodes at once than can be connected."""
        self._measure()
        needy = [group for group in groups if not starts_alone(group)]
        for group in needy:
            job = group.boot.lifecycle
            if job and job.together and group.count > self._largest_gang:
                text = f"gang {group.group_id} cannot start: {self._why_gang_never_fits()}"
                return [Finding("processes", "error", text, GANG_ADVICE)]
        wanted = sum(min(group.count, group.parallel or group.count) for group in groups)
        fitting = _connections_within(self._free, Purpose.START if needy else Purpose.FOLLOW)
        if wanted <= fitting:
            return []
        text = (
            f"{self._limit}, which is enough for connections to about {fitting} of {wanted} nodes. "
            "Further jobs that start by themselves run without live logs and metrics, and other "
            "nodes wait unsubmitted"
        )
        return [Finding("processes", "warning", text, ADVICE)]

    def _why_gang_never_fits(self) -> str:
        return f"{self._limit}, which is enough to connect at most {self._largest_gang} members"

    def _grant(self, nodes: Collection[str], run_id: RunId, purpose: Purpose) -> str:
        """Grant all the nodes a connection and return "", or grant none and return the limit."""
        keys = [(run_id, node) for node in nodes]
        with self._lock:
            since = monotonic() - GRANT_S
            new = sum(self._granted_at.get(key, -math.inf) <= since for key in keys)
            needed = new * PER_CONNECTION + purpose
            lasts_s = MEASURE_MAX_S if self._free >= needed else MEASURE_MIN_S
            if new and monotonic() >= self._measured_at + lasts_s:
                self._measure()
            # Always try one necessary connection, because no other could end and free its share.
            is_forced = self._is_unused and new == 1 and purpose is not Purpose.FOLLOW
            if new and self._free < needed and not is_forced:
                return self._limit
            self._granted_at |= dict.fromkeys(keys, monotonic())
            self._free, self._is_unused = self._free - new * PER_CONNECTION, False
            return ""

    def _measure(self) -> None:
        """Measure what is free, and deduct the connections that are promised but not yet open."""
        now, records = monotonic(), self._records.copy().values()
        self._granted_at = {key: at for key, at in self._granted_at.items() if now < at + GRANT_S}
        shares = {(r.identity.run_id, r.identity.node): r for r in records if _has_share(r)}
        users = self._granted_at.keys() | shares.keys()
        promised = users - {key for key, record in shares.items() if record.is_connected}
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
            self._largest_gang = _connections_within(limit if found else math.inf, Purpose.START)
        self._measured_at, self._is_unused = monotonic(), not users


def _has_share(record: BatchMachineRecord) -> bool:
    """Return whether the machine has a connection, or was submitted on the promise of one."""
    is_promised = (record.machine or record.is_unconfirmed) and not record.starts_alone
    return bool(record.node or is_promised) and not record.is_ending


def _connections_within(free: float, purpose: Purpose) -> float:
    """Estimate how many connections a new reconciler could open, if `free` processes remain."""
    most = (free - PER_RECONCILER - purpose) / PER_CONNECTION
    return most if math.isinf(most) else max(int(purpose is not Purpose.FOLLOW), int(most))
