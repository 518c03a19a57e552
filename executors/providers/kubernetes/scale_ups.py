"""Tells from a pending pod's events whether an autoscaler is adding a host for it.

Such a pod counts as placed, so that its task does not leave for another provider of its list.
"""

import math
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.kubernetes.kubectl import Kubectl
from cluster_reconciler.executors.providers.kubernetes.states import ASK_MAX_S, ASK_S, seconds_since
from cluster_reconciler.executors.providers.kubernetes.template import Json

SCALE_UP_S = 900.0
"""The seconds after which a scale-up counts as failed, as by Cluster Autoscaler's own default.

They count from its first event, because Karpenter goes on nominating hosts that never come.
"""
ADDING = "the host that an autoscaler is adding for its pod"
_BEGINNINGS = {"TriggeredScaleUp", "Nominated"}
"""The reasons with which Cluster Autoscaler and Karpenter announce a host for a pod."""
_FAILURES = {"NotTriggerScaleUp", "FailedScaleUp"}
_KARPENTER_FAILURE = "Failed to schedule pod"
"""The start of Karpenter's message.  Its reason is that of the scheduler's ordinary events."""


class ScaleUps:
    """Reads the events of the pods that wait for a host.  Thread-safe."""

    def __init__(self, kubectl: Kubectl) -> None:
        self._kubectl = kubectl
        self._lock = threading.Lock()
        self._events: dict[str, list[Json]] = {}
        """The events of each pod, by its uid."""
        self._asked_at = -math.inf

    def judged(self, pod: Json, machine: Machine) -> Machine:
        """Return the pod's status `machine`, marked as placed if a host is being added for it."""
        is_gated = bool(pod["spec"].get("schedulingGates"))
        lacks_host = machine.is_queued and not pod["spec"].get("nodeName")
        if is_gated or machine.never_starts or not lacks_host:
            return machine
        if not _is_scaling_up(self._events_of(pod)):
            return machine
        return replace(machine, waiting=ADDING, is_placed=True)

    def _events_of(self, pod: Json) -> Sequence[Json]:
        """Return the pod's events.  One request serves all pods, and older ones need fewer."""
        waited = seconds_since(pod["metadata"]["creationTimestamp"])
        gap = min(max(ASK_S, waited / 4), ASK_MAX_S)
        with self._lock:
            if monotonic() >= self._asked_at + gap:
                with suppress(ProviderError):  # The last events stand, and go stale by themselves.
                    self._events = self._read()
                self._asked_at = monotonic()
            return self._events.get(pod["metadata"]["uid"], ())

    def _read(self) -> dict[str, list[Json]]:
        path = f"{self._kubectl.events}?fieldSelector=involvedObject.kind%3DPod"
        events: dict[str, list[Json]] = {}
        for event in self._kubectl.ask("get", path)["items"]:
            events.setdefault(event["involvedObject"].get("uid", ""), []).append(event)
        return events


def _is_scaling_up(events: Sequence[Json]) -> bool:
    """Return whether a scale-up has begun since the last failure, and is not overdue."""
    failed_ago = min(_ages(filter(_is_failure, events)), default=math.inf)
    beginnings = _ages(event for event in events if event.get("reason") in _BEGINNINGS)
    begun_ago = max((age for age in beginnings if age < failed_ago), default=math.inf)
    return begun_ago < SCALE_UP_S


def _is_failure(event: Json) -> bool:
    if event.get("reason") == "FailedScheduling":
        return str(event.get("message")).startswith(_KARPENTER_FAILURE)
    return event.get("reason") in _FAILURES


def _ages(events: Iterable[Json]) -> Iterator[float]:
    """Yield the seconds since each event's first and last occurrence."""
    for event in events:
        series = event.get("series") or {}
        first = event.get("firstTimestamp") or event.get("eventTime")
        last = event.get("lastTimestamp") or series.get("lastObservedTime")
        yield from map(seconds_since, filter(None, (first, last)))
