"""Machines whose GPUs are handed out, and what was last seen of them."""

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
"""A survey is not repeated sooner, or sooner than it took."""
USABLE_S = 30.0
"""While the next one takes long, it counts for so long."""


class Site(Protocol):
    """One machine.  Methods are those of `Ledger`, and raise ProviderError."""

    @property
    def name(self) -> str:
        """For messages.  No other site of the provider has it."""

    def survey(self) -> Survey:
        """It may run beside any other call."""

    def take(self, claim: Claim, uuids: Sequence[str]) -> bool:
        """It returns within seconds."""

    def lend(self, claim: Claim, uuids: Sequence[str]) -> None:
        """It returns within seconds."""

    def queue(self, reservation: Reservation, uuids: Sequence[str]) -> None:
        """It returns within seconds."""

    def let_go(self, key: str) -> None:
        """It returns at once, and never raises."""


Capacities = Sequence[tuple[Site, int | None]]
"""The machines that a node may use, the best first, each with its free slots or None."""


class ThisMachine:
    """See `Site`."""

    name = THIS_MACHINE

    def __init__(self) -> None:
        self._ledger = Ledger()

    def survey(self) -> Survey:
        """See `Site`."""
        return self._ledger.survey()

    def take(self, claim: Claim, uuids: Sequence[str]) -> bool:
        """See `Site`."""
        try:
            return self._ledger.take(claim, uuids)
        except OSError as error:
            raise ProviderError(f"the claim on a GPU cannot be written: {error}") from error

    def queue(self, reservation: Reservation, uuids: Sequence[str]) -> None:
        """See `Site`."""
        try:
            self._ledger.queue(reservation, uuids)
        except OSError as error:
            raise ProviderError(f"the turn at a GPU cannot be written: {error}") from error

    def lend(self, claim: Claim, uuids: Sequence[str]) -> None:
        """See `Site`."""
        try:
            self._ledger.lend(claim["key"], uuids)
        except OSError as error:
            raise ProviderError(f"the claim on a GPU cannot be removed: {error}") from error

    def let_go(self, key: str) -> None:
        """See `Site`."""
        self._ledger.let_go(key)


class _Look:
    """One survey, in a thread of its own."""

    def __init__(self, site: Site, good: Survey | None) -> None:
        self.good = good
        """The latest that has found devices: this one or an earlier one."""
        self.began, self.ended, self.is_outdated = monotonic(), math.inf, False
        self.found = failed(f"{site.name} has not listed its GPUs yet", lasts=False)
        self.thread = threading.Thread(target=self._run, args=[site], name="gpus", daemon=True)
        self.thread.start()

    def _run(self, site: Site) -> None:
        try:
            found = site.survey()
        except ProviderError as error:
            found = failed(str(error), lasts=error.error.needs_user)
        except Exception as error:  # noqa: BLE001 - or nodes would wait for it for ever
            found = failed(f"its GPUs cannot be listed: {type(error).__name__}: {error}")
        if found["devices"]:
            self.good = found
        elif self.good:  # As while its driver is updated.  Nodes wait for the devices to return.
            found["lasts"] = False
        self.found, self.ended = found, monotonic()

    def is_due(self) -> bool:
        if self.ended == math.inf:
            return False
        pause = min(max(FRESH_S, self.ended - self.began), USABLE_S / 2)
        return self.is_outdated or monotonic() > self.ended + pause


class Surveys:
    """Any number of waiting nodes share one survey, and a slow machine holds up no other.  Safe for
    threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._looks: dict[str, _Look] = {}
        self._earlier: dict[str, _Look] = {}

    def of(self, sites: Iterable[Site], timeout: float) -> dict[str, Survey]:
        """By name.  It waits until the latest surveys are so many seconds old."""
        with self._lock:
            looks = {site.name: self._latest(site) for site in sites}
        found = {}
        for name, look in looks.items():
            look.thread.join(max(0.0, look.began + timeout - monotonic()))
            earlier = self._earlier.get(name, look)
            is_better = look.ended == math.inf and monotonic() < earlier.ended + USABLE_S
            found[name] = earlier.found if is_better else look.found
        return found

    def _latest(self, site: Site) -> _Look:
        look = self._looks.get(site.name)
        if look is None or look.is_due():
            if look is not None:
                self._earlier[site.name] = look
            look = self._looks[site.name] = _Look(site, look.good if look else None)
        return look

    def last(self, site: Site) -> Survey | None:
        """The latest that has found devices, however old it is."""
        return look.good if (look := self._looks.get(site.name)) else None

    def outdate(self, site: Site) -> None:
        """Its holders have changed."""
        if look := self._looks.get(site.name):
            look.is_outdated = True
