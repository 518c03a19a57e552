"""The machines whose GPUs are assigned to nodes, and a cache of the latest state of their GPUs."""

import math
import threading
from collections.abc import Iterable, Sequence
from time import monotonic
from typing import Protocol

from cluster_reconciler.executors.node.gpus.ledger import GpuLedger
from cluster_reconciler.executors.node.gpus.nvidia_smi import failed_survey
from cluster_reconciler.executors.node.gpus.records import GpuClaim, GpuReservation, GpuSurvey
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE

FRESH_S = 1.0
"""The minimum seconds between two queries of a machine's GPUs.  A slow query lengthens the pause.
"""
USABLE_S = 30.0
"""The seconds for which the last list of a machine's GPUs is still used while a new query has not
finished.
"""


class GpuHost(Protocol):
    """A machine whose GPUs can be listed, and claimed for a node's exclusive use.

    The methods mirror those of `GpuLedger`, which stores the claims on the machine, but raise
    ProviderError.
    """

    @property
    def name(self) -> str:
        """Return the machine's name for messages, which is unique within its provider."""

    def list_gpus(self) -> GpuSurvey:
        """Return the machine's GPUs, and which node holds each.  Other calls may run
        concurrently.
        """

    def claim_gpus(self, claim: GpuClaim, uuids: Sequence[str]) -> bool:
        """Claim all these GPUs or none, and return whether it succeeded.  This must return within
        seconds.
        """

    def lend(self, claim: GpuClaim, uuids: Sequence[str]) -> None:
        """Let other nodes use the GPUs `uuids`, which the node in `claim` holds but does not need
        now.  Implementations must not block for more than a few seconds.
        """

    def reserve_next_turn(self, reservation: GpuReservation, uuids: Sequence[str]) -> None:
        """Make a waiting group of nodes the next in line for these GPUs.  This must return within
        seconds.
        """

    def release_locks(self, key: str) -> None:
        """Release this process's locks on the GPUs that the node or group `key` holds or waits for.

        Implementations must not block or raise.
        """


Capacities = Sequence[tuple[GpuHost, int | None]]
"""The machines that a node may use, best first.  Each comes with the number of further nodes that
it has room for, or None for no limit.
"""


class LocalGpuHost:
    """Lists and claims the GPUs of the machine on which the reconciler runs."""

    name = THIS_MACHINE

    def __init__(self) -> None:
        self._ledger = GpuLedger()

    def list_gpus(self) -> GpuSurvey:
        """Return this computer's GPUs, and the node to which each is assigned."""
        return self._ledger.survey()

    def claim_gpus(self, claim: GpuClaim, uuids: Sequence[str]) -> bool:
        """Claim all these local GPUs for a node, or none, and return whether that succeeded."""
        try:
            return self._ledger.claim_gpus(claim, uuids)
        except OSError as error:
            raise ProviderError(f"cannot write the GPU reservation file: {error}") from error

    def reserve_next_turn(self, reservation: GpuReservation, uuids: Sequence[str]) -> None:
        """Make a waiting group of nodes the next in line for these local GPUs."""
        try:
            self._ledger.reserve_gpus(reservation, uuids)
        except OSError as error:
            raise ProviderError(f"cannot write the GPU queue file: {error}") from error

    def lend(self, claim: GpuClaim, uuids: Sequence[str]) -> None:
        """Withdraw an idle node's claim on these local GPUs, so that other nodes can use them."""
        try:
            self._ledger.release_gpus(claim["key"], uuids)
        except OSError as error:
            raise ProviderError(f"cannot remove the GPU reservation file: {error}") from error

    def release_locks(self, key: str) -> None:
        """Release this process's locks on the GPUs that the node or group `key` has or awaits."""
        self._ledger.release_locks(key)


class _GpuSurveyQuery:
    """Queries a machine once for its GPUs and their users, in a background thread."""

    def __init__(self, site: GpuHost, good: GpuSurvey | None) -> None:
        self.good = good
        """The latest non-empty list of the machine's GPUs, from this query or an earlier one, or
        None.
        """
        self.began, self.ended, self.is_outdated = monotonic(), math.inf, False
        self.result = failed_survey(f"{site.name} has not listed its GPUs yet", lasts=False)
        self.thread = threading.Thread(target=self._run, args=[site], name="gpus", daemon=True)
        self.thread.start()

    def _run(self, site: GpuHost) -> None:
        """List the GPUs of the machine `site`, and store the list or the failure in `result`."""
        try:
            survey = site.list_gpus()
        except ProviderError as error:
            survey = failed_survey(str(error), lasts=error.error.needs_user)
        except Exception as error:  # noqa: BLE001 - or nodes would wait for it for ever
            survey = failed_survey(f"its GPUs cannot be listed: {type(error).__name__}: {error}")
        if survey["devices"]:
            self.good = survey
        elif self.good:
            # The GPUs have disappeared, as during a driver update.  Treat the fault as temporary,
            # so that nodes wait.
            survey["lasts"] = False
        self.result, self.ended = survey, monotonic()

    def needs_refresh(self) -> bool:
        """Return whether this query has finished, and its list of GPUs is now out of date."""
        if self.ended == math.inf:
            return False
        pause = min(max(FRESH_S, self.ended - self.began), USABLE_S / 2)
        return self.is_outdated or monotonic() > self.ended + pause


class GpuSurveyCache:
    """Queries the GPUs of machines, and caches the results for all nodes that wait for GPUs.

    Each query has its own thread, so a slow machine does not delay the others.  This class is
    thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._queries: dict[str, _GpuSurveyQuery] = {}
        self._earlier: dict[str, _GpuSurveyQuery] = {}

    def query(self, sites: Iterable[GpuHost], timeout: float) -> dict[str, GpuSurvey]:
        """Return the state of the GPUs on each of these machines, by machine name.  Recent answers
        are cached.

        Each query gets `timeout` seconds from its start.  If it takes longer, the machine's
        previous answer is used, provided that it is not too old.
        """
        with self._lock:
            queries = {site.name: self._current_query(site) for site in sites}
        surveys = {}
        for name, query in queries.items():
            query.thread.join(max(0.0, query.began + timeout - monotonic()))
            earlier = self._earlier.get(name, query)
            is_better = query.ended == math.inf and monotonic() < earlier.ended + USABLE_S
            surveys[name] = earlier.result if is_better else query.result
        return surveys

    def _current_query(self, site: GpuHost) -> _GpuSurveyQuery:
        """Return the machine's latest GPU query, starting a new one if that is missing or
        outdated.
        """
        query = self._queries.get(site.name)
        if query is None or query.needs_refresh():
            if query is not None:
                self._earlier[site.name] = query
            query = self._queries[site.name] = _GpuSurveyQuery(site, query.good if query else None)
        return query

    def last_known_survey(self, site: GpuHost) -> GpuSurvey | None:
        """Return the latest non-empty list of the machine's GPUs, however old it is, or None if
        there is none.
        """
        query = self._queries.get(site.name)
        return query.good if query else None

    def invalidate(self, site: GpuHost) -> None:
        """Mark the cached list of the machine's GPUs as outdated, so that it is fetched again.

        Call this after assigning, reserving or freeing any of those GPUs.
        """
        if query := self._queries.get(site.name):
            query.is_outdated = True
