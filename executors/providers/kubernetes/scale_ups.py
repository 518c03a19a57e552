"""Tells from a pending pod's events whether an autoscaler is adding a host for it.

Such a pod counts as placed, so that its task does not leave for another provider of its list.

Karpenter drops its `Nominated` events after a burst of ten, but reports every pod that it cannot
place.  So one pod's nomination also covers the pods of its group that were pending at that time.
"""

import math
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.ownership import NODE
from cluster_reconciler.executors.providers.kubernetes.kubectl import Kubectl
from cluster_reconciler.executors.providers.kubernetes.states import ASK_MAX_S, ASK_S, seconds_since
from cluster_reconciler.executors.providers.kubernetes.template import Json
from cluster_reconciler.messages.addresses import group_of

SCALE_UP_S = 900.0
"""The seconds after which a scale-up counts as failed, as by Cluster Autoscaler's own default.

They count from its first event, because Karpenter goes on nominating hosts that never come.
"""
ADDING = "the host that an autoscaler is adding for its pod"
_NOMINATED = "Nominated"
_SCALE_UP_REASONS = {"TriggeredScaleUp", _NOMINATED}
"""The reasons with which Cluster Autoscaler and Karpenter announce a host for a pod."""
_FAILURES = {"NotTriggerScaleUp", "FailedScaleUp"}
_KARPENTER_FAILURE = "Failed to schedule pod"
"""The start of Karpenter's message.  Its reason is that of the scheduler's ordinary events."""


class ScaleUpMonitor:
    """Detects whether an autoscaler is adding a host for a pending pod.  Thread-safe."""

    def __init__(self, kubectl: Kubectl) -> None:
        self._kubectl = kubectl
        self._lock = threading.Lock()
        self._events: dict[str, list[Json]] = {}
        """The events of each pod, by its uid."""
        self._nominated: dict[str, str] = {}
        """The group of each pod that Karpenter has nominated, by the pod's uid."""
        self._asked_at = -math.inf

    def mark_if_scaling_up(self, pod: Json, machine: Machine) -> Machine:
        """Return the pod's status, `machine`, noting if an autoscaler is adding a host for it.

        In that case `is_placed` is set, which keeps the pod's task from moving to another provider.
        """
        is_gated = bool(pod["spec"].get("schedulingGates"))
        lacks_host = machine.is_queued and not pod["spec"].get("nodeName")
        if is_gated or machine.never_starts or not lacks_host:
            return machine
        events = self._events_of(pod)
        nominations = self._nomination_ages(pod, group_of(machine.tags.get(NODE, "")))
        beginnings = _event_ages_in_seconds(
            event for event in events if event.get("reason") in _SCALE_UP_REASONS
        )
        failed_ago = min(
            _event_ages_in_seconds(filter(_is_scale_up_failure, events)), default=math.inf
        )
        if _is_scaling_up(beginnings, failed_ago) or _is_scaling_up(nominations, failed_ago):
            return replace(machine, waiting=ADDING, is_placed=True)
        return machine

    def _nomination_ages(self, pod: Json, group: str) -> Iterator[float]:
        """Return the ages, in seconds, of Karpenter's promises of a host for pods of `group`.

        Karpenter is an autoscaler, and calls such a promise a nomination.  Events from before this
        pod's creation are skipped.
        """
        uid, created = pod["metadata"]["uid"], pod["metadata"]["creationTimestamp"]
        with self._lock:
            if any(map(_is_karpenter_nomination, self._events.get(uid, ()))):
                self._nominated[uid] = group
            peers = (peer for peer, its_group in self._nominated.items() if its_group == group)
            events = [event for peer in peers for event in self._events[peer]]
        ages = _event_ages_in_seconds(filter(_is_karpenter_nomination, events))
        return (age for age in ages if age <= seconds_since(created))

    def _events_of(self, pod: Json) -> Sequence[Json]:
        """Return the pod's events from a shared cache, which is refreshed less often for older
        pods.
        """
        waited = seconds_since(pod["metadata"]["creationTimestamp"])
        gap = min(max(ASK_S, waited / 4), ASK_MAX_S)
        with self._lock:
            if monotonic() >= self._asked_at + gap:
                # If the query fails, keep the old events.  That is safe, because callers check each
                # event's age.
                with suppress(ProviderError):
                    self._events = self._fetch_pod_events()
                for uid in self._nominated.keys() - self._events.keys():
                    del self._nominated[uid]
                self._asked_at = monotonic()
            return self._events.get(pod["metadata"]["uid"], ())

    def _fetch_pod_events(self) -> dict[str, list[Json]]:
        """Return the Kubernetes events of all pods in the namespace, by the uid of their pod."""
        path = f"{self._kubectl.events}?fieldSelector=involvedObject.kind%3DPod"
        events: dict[str, list[Json]] = {}
        for event in self._kubectl.request("get", path)["items"]:
            events.setdefault(event["involvedObject"].get("uid", ""), []).append(event)
        return events


def _is_scaling_up(beginnings: Iterable[float], failed_ago: float) -> bool:
    """Return whether an autoscaler began to add a host recently, and after its last failure.

    `beginnings` says how many seconds ago each scale-up began, and `failed_ago` how many seconds
    ago one last failed.
    """
    begun_ago = max((age for age in beginnings if age < failed_ago), default=math.inf)
    return begun_ago < SCALE_UP_S


def _is_karpenter_nomination(event: Json) -> bool:
    """Return whether the event says that the autoscaler Karpenter has chosen a host for the pod."""
    return event.get("reason") == _NOMINATED


def _is_scale_up_failure(event: Json) -> bool:
    """Return whether this Kubernetes event says that an autoscaler could not add a host."""
    if event.get("reason") == "FailedScheduling":
        return str(event.get("message")).startswith(_KARPENTER_FAILURE)
    return event.get("reason") in _FAILURES


def _event_ages_in_seconds(events: Iterable[Json]) -> Iterator[float]:
    """Yield the seconds since each event's first and last occurrence."""
    for event in events:
        series = event.get("series") or {}
        first = event.get("firstTimestamp") or event.get("eventTime")
        last = event.get("lastTimestamp") or series.get("lastObservedTime")
        yield from map(seconds_since, filter(None, (first, last)))
