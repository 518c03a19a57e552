"""The machines whose GPUs are assigned to nodes, and a cache of the latest state of their GPUs."""

import math
import threading
from collections.abc import Iterable, Sequence
from time import monotonic
from typing import Protocol

from cluster_reconciler.executors.node.gpus.ledger import Ledger
from cluster_reconciler.executors.node.gpus.nvidia_smi import failed
from cluster_reconciler.executors.node.gpus.records import Claim, Reservation, Survey
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE

FRESH_S = 1.0
"""The minimum seconds between two queries of a machine's GPUs.  A slow query lengthens the pause.
"""
USABLE_S = 30.0
"""The seconds for which the last list of a machine's GPUs is still used while a new query has not
finished.
"""


class Site(Protocol):
    """A machine whose GPUs can be listed, and claimed for a node's exclusive use.

    The methods mirror those of `Ledger`, which stores the claims on the machine, but raise
    ProviderError.
    """

    @property
    def name(self) -> str:
        """Return the machine's name for messages, which is unique within its provider."""

    def survey(self) -> Survey:
        """Return the machine's GPUs and their holders.  This may run concurrently with any other
        call.
        """

    def take(self, claim: Claim, uuids: Sequence[str]) -> bool:
        """Claim all these GPUs or none, and return whether it succeeded.  This must return within
        seconds.
        """

    def lend(self, claim: Claim, uuids: Sequence[str]) -> None:
        """Let other nodes use the GPUs `uuids`, which the node in `claim` holds but does not need
        now.  Implementations must not block for more than a few seconds.
        """

    def queue(self, reservation: Reservation, uuids: Sequence[str]) -> None:
        """Make a waiting group of nodes the next in line for these GPUs.  This must return within
        seconds.
        """

    def let_go(self, key: str) -> None:
        """Release this process's locks on the GPUs that the node or group `key` holds or waits for.

        Implementations must not block or raise.
        """


Capacities = Sequence[tuple[Site, int | None]]
"""The machines that a node may use, best first.  Each comes with the number of further nodes that
it has room for, or None for no limit.
"""


class ThisMachine:
    """Lists and claims the GPUs of the machine on which the reconciler runs."""

    name = THIS_MACHINE

    def __init__(self) -> None:
        self._ledger = Ledger()

    def survey(self) -> Survey:
        """Return the local GPUs and their holders."""
        return self._ledger.survey()

    def take(self, claim: Claim, uuids: Sequence[str]) -> bool:
        """Claim all these local GPUs for a node, or none, and return whether that succeeded."""
        try:
            return self._ledger.take(claim, uuids)
        except OSError as error:
            raise ProviderError(f"the claim on a GPU cannot be written: {error}") from error

    def queue(self, reservation: Reservation, uuids: Sequence[str]) -> None:
        """Make a waiting group of nodes the next in line for these local GPUs."""
        try:
            self._ledger.queue(reservation, uuids)
        except OSError as error:
            raise ProviderError(f"the turn at a GPU cannot be written: {error}") from error

    def lend(self, claim: Claim, uuids: Sequence[str]) -> None:
        """Withdraw an idle node's claim on these local GPUs, so that other nodes can use them."""
        try:
            self._ledger.lend(claim["key"], uuids)
        except OSError as error:
            raise ProviderError(f"the claim on a GPU cannot be removed: {error}") from error

    def let_go(self, key: str) -> None:
        """Release this process's file locks on the GPU claim or reservation `key`."""
        self._ledger.let_go(key)


class _SurveyTask:
    """Queries a machine once for its GPUs and their users, in a background thread."""

    def __init__(self, site: Site, good: Survey | None) -> None:
        self.good = good
        """The latest non-empty list of the machine's GPUs, from this query or an earlier one, or
        None.
        """
        self.began, self.ended, self.is_outdated = monotonic(), math.inf, False
        self.result = failed(f"{site.name} has not listed its GPUs yet", lasts=False)
        self.thread = threading.Thread(target=self._run, args=[site], name="gpus", daemon=True)
        self.thread.start()

    def _run(self, site: Site) -> None:
        try:
            survey = site.survey()
        except ProviderError as error:
            survey = failed(str(error), lasts=error.error.needs_user)
        except Exception as error:  # noqa: BLE001 - or nodes would wait for it for ever
            survey = failed(f"its GPUs cannot be listed: {type(error).__name__}: {error}")
        if survey["devices"]:
            self.good = survey
        elif self.good:  # As while its driver is updated.  Nodes wait for the devices to return.
            survey["lasts"] = False
        self.result, self.ended = survey, monotonic()

    def is_due(self) -> bool:
        if self.ended == math.inf:
            return False
        pause = min(max(FRESH_S, self.ended - self.began), USABLE_S / 2)
        return self.is_outdated or monotonic() > self.ended + pause


class Surveys:
    """Queries the GPUs of machines, and caches the results for all nodes that wait for GPUs.

    Each query has its own thread, so a slow machine does not delay the others.  This class is
    thread-safe.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._looks: dict[str, _SurveyTask] = {}
        self._earlier: dict[str, _SurveyTask] = {}

    def of(self, sites: Iterable[Site], timeout: float) -> dict[str, Survey]:
        """Return the state of the GPUs on each of these machines, by machine name.  Recent answers
        are cached.

        Each query gets `timeout` seconds from its start.  If it takes longer, the machine's
        previous answer is used, provided that it is not too old.
        """
        with self._lock:
            looks = {site.name: self._latest(site) for site in sites}
        surveys = {}
        for name, look in looks.items():
            look.thread.join(max(0.0, look.began + timeout - monotonic()))
            earlier = self._earlier.get(name, look)
            is_better = look.ended == math.inf and monotonic() < earlier.ended + USABLE_S
            surveys[name] = earlier.result if is_better else look.result
        return surveys

    def _latest(self, site: Site) -> _SurveyTask:
        look = self._looks.get(site.name)
        if look is None or look.is_due():
            if look is not None:
                self._earlier[site.name] = look
            look = self._looks[site.name] = _SurveyTask(site, look.good if look else None)
        return look

    def last(self, site: Site) -> Survey | None:
        """Return the latest non-empty list of the machine's GPUs, however old it is, or None if
        there is none.
        """
        look = self._looks.get(site.name)
        return look.good if look else None

    def outdate(self, site: Site) -> None:
        """Mark the cached list of the machine's GPUs as stale, because their holders have
        changed.
        """
        if look := self._looks.get(site.name):
            look.is_outdated = True
