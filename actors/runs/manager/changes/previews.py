"""Decides whether a plan that the user has seen may still be applied after some jobs have ended."""

import threading
from collections import deque

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.runs.control.api.reports import Quote, RunPlan
from cluster_reconciler.decider.account import to_microdollars
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.service_version import Versions

PREVIEWS_MAX = 16


class ApplyPreview(Struct, frozen=True):
    """A plan that `apply` shows to the user for approval, with the data needed to check later that
    the approval still holds.
    """

    plan: RunPlan
    running: ClusterShape
    source: bytes
    """A hash of the shape file, and of the code that was edited."""
    disturbed: frozenset[str]
    """The nodes that the plan stops or starts again."""
    versions: Versions = {}
    """The services' versions that the plan changes."""

    def approval_covers(self, later: ApplyPreview) -> bool:
        """Return whether the user's approval of this plan also holds for the recomputed plan
        `later`.  Prices are not compared.
        """
        return (
            later.source == self.source
            and later.disturbed <= self.disturbed
            and {*later.plan.repeated} <= {*self.plan.repeated}
            and _differ_only_by_ended_jobs(self.running, later.running)
        )

    def covers_price(self, later: Quote | None) -> bool:
        """Return whether the `later` quote is no higher than this plan's."""
        shown = self.plan.quote
        if later is None or shown is None:
            return later is None
        if later.per_hour is None or shown.per_hour is None:
            return shown.per_hour is None and later.machines <= shown.machines
        return to_microdollars(later.per_hour) <= to_microdollars(shown.per_hour)


class RecentApplyPreviews:
    """Remembers the latest previews of changes that `apply` has shown.  It is thread-safe."""

    def __init__(self) -> None:
        self._latest: deque[ApplyPreview] = deque(maxlen=PREVIEWS_MAX)
        self._lock = threading.Lock()

    def add(self, preview: ApplyPreview) -> None:
        """Remember a preview of `apply`, and forget the oldest one if there are too many."""
        with self._lock:
            self._latest.appendleft(preview)

    def find(self, token: str | None, *, restart: bool) -> ApplyPreview | None:
        """Return the latest preview of `apply` with this `token` and `restart`, if any.

        A client sends the token back to say which preview the user has approved.
        """
        with self._lock:
            alike = (each for each in self._latest if each.plan.restart == restart)
            return next((each for each in alike if each.plan.token == token), None)


def _differ_only_by_ended_jobs(before: ClusterShape, after: ClusterShape) -> bool:
    """Return whether the shapes differ only by jobs that were pruned or cancelled."""
    cancelled = (*before.cancelled, *after.cancelled)
    expected = replace(before, cancelled=cancelled, pruned=after.pruned, pinned=after.pinned)
    return expected.canonical() == after.canonical()
