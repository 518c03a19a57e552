"""Decides which host to blame for a machine that fails before anything has run on it.

The job is never to blame for that; `decider/losses.py` says what it costs.  These rules need
only `Machine.host`.  Other fields, such as `unfit_host` and `was_taken`, settle a case sooner.

A suspected host is avoided only while another suitable host exists, and no rule here fails a job.
So a cluster that heals is used again.
"""

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.remote.clock import monotonic
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord
from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import (
    UNFIT_S,
    RecentlyFailedHosts,
)
from cluster_reconciler.executors.support.shortages import is_shortage
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import AttemptIdentity, Disposition, LogicalNodeId, RunId
from cluster_reconciler.messages.addresses import group_of

STRIKES = 2
"""How many machines in a row must fail on a host before the host is suspected."""
OTHER_HOSTS_MAX = 2
"""How many other hosts a node tries after an error that its own settings could have caused too."""
SILENT_S = 60.0
"""The seconds of failed logins after which a machine that is removed counts against its host."""
HOLD_S = 60.0
"""The seconds before a machine that cannot start on its host is replaced, if no other host is worth
trying at once.  A run that is just starting ends meanwhile, with the cause.
"""

_Group = tuple[RunId, str]


def group_key(identity: AttemptIdentity) -> _Group:
    """Return the node's run id and group name, which together identify its group."""
    return identity.run_id, group_of(identity.node)


class HostBlame:
    """Judges the machines that fail unused, and names the hosts to stay off.  Thread-safe.

    Suspicion is kept for each group, because the cause may be that group's image or settings.
    """

    def __init__(self, held: Callable[[], Sequence[LeaseRecord]], *, can_move: bool) -> None:
        """`held` lists the present machines.  `can_move` says that a machine on another host can
        be ordered, and costs nothing.
        """
        self.unfit = RecentlyFailedHosts()
        """The hosts that the provider itself has blamed."""
        self.needs_suspects: Callable[[LeaseRecord, bool], bool] = lambda _, overdue: overdue
        """A callback that returns whether a queued machine must give up its place, to use the hosts
        that it avoids.  Its second argument says that the suspicion of those hosts has lapsed.
        """
        self._held, self._can_move, self._lock = held, can_move, threading.Lock()
        self._strikes: defaultdict[tuple[_Group, str], set[int]] = defaultdict(set)
        """The attempts that have failed since their host's latest login, by group and host."""
        self._suspected_at: dict[tuple[_Group, str], float] = {}
        self._moves: Counter[tuple[RunId, LogicalNodeId]] = Counter()

    # -- new machines -----------------------------------------------------------------------------

    def choose_hosts_to_avoid(self, record: LeaseRecord, excluded: frozenset[str]) -> None:
        """Store in `record` which hosts its new machine should avoid, besides the `excluded`."""
        group, job = group_key(record.identity), record.lifecycle
        excluded |= self.unfit.hosts_to_avoid(record.identity.run_id)
        suspects = self._suspects_of(group) - excluded
        record.avoided, record.suspects = excluded | suspects, suspects
        # A job can wait for a host on which another job of its group works, because that one ends.
        can_wait = bool(suspects) and job.is_job and not job.together
        can_wait = can_wait and any(
            other.is_connected and other.host not in record.avoided
            for other in self._held()
            if group_key(other.identity) == group
        )
        record.last_resorts = frozenset() if can_wait else suspects

    def _suspects_of(self, group: _Group) -> frozenset[str]:
        """Return the hosts that the group has come to suspect within the last hour."""
        with self._lock:
            return frozenset(
                host
                for (suspecting, host), at in self._suspected_at.items()
                if suspecting == group and monotonic() < at + UNFIT_S
            )

    def why_order_again(self, record: LeaseRecord) -> str:
        """Return why to replace a queued machine by one that may use the suspected hosts, or "".

        Unless the provider knows better, that is due once their hour has passed.
        """
        group = group_key(record.identity)
        is_overdue = record.suspects.isdisjoint(self._suspects_of(group))
        if not (record.machine and self.needs_suspects(record, is_overdue) and record.suspects):
            return ""
        with self._lock:
            for host in record.suspects:
                self._suspected_at.pop((group, host), None)
        hosts = join_first_few(sorted(record.suspects))
        return f"no host other than {hosts} took it, so it is requested again for any host"

    def record_login(self, record: LeaseRecord) -> None:
        """Reset the host's count of failed machines, because a machine there has answered."""
        with self._lock:
            self._strikes.pop((group_key(record.identity), record.host), None)

    # -- failed machines --------------------------------------------------------------------------

    def add_verdict(self, record: LeaseRecord, error: ProviderError) -> None:
        """Judge a machine whose lookup has failed with `error`, and put the verdict into that."""
        if error.error.disposition is not Disposition.ATTEMPT_ENDING or record.has_had_login:
            return
        error.error = replace(
            error.error,
            is_unfit=record.is_new and self.judge(record),
            lacks_capacity=bool(record.listed and record.listed.gone_offer),
            machine_has_ended=record.has_died,
        )

    def judge(self, record: LeaseRecord) -> bool:
        """Count a machine on which nothing has run against its host, unless it was only taken back.

        Return whether the provider blames the host, so that the machine counts as unusable.
        """
        listed = record.listed
        if listed and listed.unfit_host and not listed.never_starts:
            self.unfit.add(record.identity.run_id, listed.unfit_host)
            record.is_unfit = True
            return True
        was_taken = record.is_spot or (listed and (listed.was_taken or listed.gone_offer))
        if record.host and not was_taken:
            key = group_key(record.identity), record.host
            with self._lock:
                self._strikes[key].add(record.identity.attempt)
                if len(self._strikes[key]) >= STRIKES:
                    self._suspected_at[key] = monotonic()
        return False

    def judge_removal(self, record: LeaseRecord) -> None:
        """Judge a machine that is being removed, if all logins to it have failed for long."""
        link = record.node.link if record.node and record.is_unused else None
        is_silent = link and link.fault and not is_shortage(link.fault)
        if link and is_silent and monotonic() > link.unreachable_since + SILENT_S:
            self.judge(record)

    def should_try_other_host(self, record: LeaseRecord) -> bool:
        """Suspect the host of an unused machine that has refused its node, as for a full disk.

        Return whether the node should move at no cost.  It should not if the machine got this host
        although it was to avoid it, because then no other host is to be had.
        """
        if not (self._can_move and record.host):
            return False
        node = record.identity.run_id, record.identity.node
        with self._lock:
            self._suspected_at[group_key(record.identity), record.host] = monotonic()
            self._moves[node] += 1
            return record.host not in record.avoided and self._moves[node] <= OTHER_HOSTS_MAX

    def should_replace(self, record: LeaseRecord) -> bool:
        """Return whether to replace a machine that is listed as unable to start.

        That is worth it only if the listing blames the machine's host.  An image for another CPU,
        for example, may work on another host or on one that joins later.
        """
        listed = record.listed
        if listed is None or listed.alive or not listed.unfit_host:
            return False
        if record.replace_at is None:
            record.replace_at = monotonic() + (0 if self.should_try_other_host(record) else HOLD_S)
        return monotonic() >= record.replace_at
