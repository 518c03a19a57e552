"""Interprets a pod's status: why the pod waits, how long it may wait, and why it has ended."""

import json
import math
import re
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.executors.machines import CommandAddress, Machine
from cluster_reconciler.executors.node.batch.first_process import ALONE, UNATTENDED
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.first_process import (
    cause_of_exit,
    for_people,
    handover_words,
)
from cluster_reconciler.executors.providers.common.ownership import NODE, RUN
from cluster_reconciler.executors.providers.kubernetes.kubectl import ROLE, Kubectl
from cluster_reconciler.executors.providers.kubernetes.manifest import GATE, MANAGED, PRODUCT, TAGS
from cluster_reconciler.executors.providers.kubernetes.template import CONTAINER, Json
from cluster_reconciler.executors.text import printable, shortened, some
from cluster_reconciler.messages import WaitKind

_STARTING = "the volumes of its pod, and the pull of its image"
CREATE_IT = "correct `pod_template`, or create what it names"

_DISRUPTIONS = {
    "PreemptionByScheduler": "its pod was preempted for one with a higher priority",
    "EvictionByEvictionAPI": "its pod was evicted from {}, as by `kubectl drain`",
    "DeletionByTaintManager": "its pod was evicted from {}, which is unreachable or has a taint",
    "DeletionByPodGC": "its pod was evicted, because {} has left the cluster",
    "DeletionByDeviceTaintManager": "its pod was evicted from {}: one of its devices has a taint",
}
_SHORTAGES = {
    "ephemeral local storage|local ephemeral storage": "raise `disk`",
    "low on resource: ephemeral-storage": "raise `disk`, which reserves the room",
    "low on resource: memory": "raise `memory`, which reserves it",
    "Usage of EmptyDir volume": "raise its sizeLimit in `pod_template`",
}
"""Maps patterns in a pod's eviction message to advice for the user.  The message is matched because
the `reason` field is the same for all evictions.
"""
_PULLS = {"ErrImagePull", "ImagePullBackOff"}
_NO_IMAGE = re.compile(r"(?i): not found|manifest unknown|access denied|40[13] (unauth|forbid)")
_WRONG = {
    "InvalidImageName": "correct `image`",
    "ErrImageNeverPull": "load the image into the cluster, or change imagePullPolicy",
    "CreateContainerConfigError": CREATE_IT,
}
_NO_VOLUME = re.compile(r'(secret|configmap) "[^"]*" not found|references non-existent \w+ key')
_PROGRESS = {"Pulling", "Pulled", "Created", "Started"}
"""The Kubernetes events, such as "Pulling", that occur only after a pod's volumes are mounted.
Warnings from before such an event are outdated, and are ignored.
"""
_NO_PYTHON = re.compile(r"not found|[Pp]ermission denied|needs Python|No such file|SyntaxError")
START_S, WRONG_S = 3600.0, 600.0
"""The seconds that a pod may take to start: START_S by default, and at most WRONG_S if it is known
to be misconfigured, as with a missing image.
"""
ASK_S, ASK_MAX_S = 4.0, 60.0
"""The minimum and maximum seconds between requests for the Kubernetes events that explain why a pod
is slow to start.
"""
INIT_TRIES = 3
AGAIN = "then `restart` the node, or `apply` a new template"


def machine_of(pod: Json, kubectl: tuple[str, ...], python: str) -> Machine:
    """Convert a pod's status into a `Machine`.  `kubectl` is the command line for its namespace."""
    name = pod["metadata"]["name"]
    status = pod.get("status", {})
    key, _ = owner_of(pod)
    machine = Machine(key, key, tags_of(pod))
    container = _own_status(pod)
    if (ended := _ended(machine, pod, _last_end(container))) is not None:
        if ended.never_starts or not _comes_back(pod):
            return ended
        # The restarted container has lost what `setup` installed, so it only serves its outputs.
        machine = replace(ended, is_offline=True)
    elif _is_dropped(pod):
        cause = "Kueue will never admit its pod, which has joined a pod group that was over"
        return replace(machine, alive=False, cause=cause)
    elif "running" not in container.get("state", {}) or not status.get("podIP"):
        return _waiting(machine, pod)
    words = (*kubectl, "exec", "--stdin", f"--container={CONTAINER}", name, "--")
    words += handover_words(python, key)
    address = CommandAddress(words, status["podIP"], f"pod {name}", is_relayed=True)
    if seconds := pod["spec"].get("activeDeadlineSeconds"):
        machine = replace(machine, time_left=seconds - seconds_since(status["startTime"]))
    return replace(machine, address=address, host=pod["spec"].get("nodeName", ""))


def owner_of(pod: Json) -> tuple[str, str]:
    """Return the name and uid of the pod's Job, or of the pod itself if it has no Job."""
    metadata = pod["metadata"]
    jobs = (
        reference for reference in metadata.get("ownerReferences", ()) if reference["kind"] == "Job"
    )
    owner = next((reference for reference in jobs if reference.get("controller")), metadata)
    return owner["name"], owner["uid"]


def is_only_held(pod: Json) -> bool:
    """Return whether the pod's deletion is complete except for a finalizer, which keeps it visible
    in the API.

    The sign is a `deletionGracePeriodSeconds` of 0.  Kubernetes sets that when the kubelet confirms
    that the pod has stopped, when the pod never had a host, or when the deletion is forced.
    """
    metadata = pod["metadata"]
    return bool(metadata.get("finalizers")) and metadata.get("deletionGracePeriodSeconds") == 0


def vanished(last: Machine) -> Machine:
    """Return the status to report for a pod that no longer exists.  `last` is its last known
    status.

    If `last` already says that the pod has ended and could never start, keep that status.  It stops
    the reconciler from creating another such pod.
    """
    if last.never_starts and not last.alive:
        return last
    cause = last.cause or "its pod was deleted or evicted"
    return Machine(last.id, last.name, last.tags, alive=False, cause=cause, is_over=True)


def tags_of(pod: Json) -> dict[str, str]:
    """Return the tags in the pod's annotation, or an empty dict if the pod is not ours."""
    try:
        return dict(json.loads(pod["metadata"]["annotations"][TAGS]))
    except (KeyError, TypeError, ValueError):
        return {}


def seconds_since(time: str) -> float:
    """Return the seconds that have passed since a Kubernetes timestamp."""
    return (datetime.now(UTC) - datetime.fromisoformat(time)).total_seconds()


def image_id_of(pod: Json) -> str:
    """Return the id of the image with which the node's container first started, or ""."""
    container = _own_status(pod)
    if container.get("restartCount"):  # A restart may have pulled another image.
        return ""
    return str(container.get("imageID") or "").rpartition("://")[2]


def _own_status(pod: Json) -> Json:
    statuses = pod.get("status", {}).get("containerStatuses", ())
    return next((status for status in statuses if status["name"] == CONTAINER), {})


def _last_end(container: Json) -> Json:
    """Return a container's latest termination state, even after a restart, or an empty dict."""
    states = container.get("state", {}), container.get("lastState", {})
    return next((state["terminated"] for state in states if "terminated" in state), {})


def _comes_back(pod: Json) -> bool:
    """Return whether the node's container has failed, and has been or will be restarted."""
    status = pod.get("status", {})
    return bool(
        pod["spec"].get("restartPolicy") == "OnFailure"
        and status.get("phase") == "Running"
        and status.get("podIP")
        and "deletionTimestamp" not in pod["metadata"]
        and _last_end(_own_status(pod)).get("exitCode")
    )


def _is_dropped(pod: Json) -> bool:
    """Return whether the pod is stuck for good in Kueue, the Kubernetes job queue, because it
    joined a pod group that had already finished.

    The sign is that Kueue has removed its finalizer from the pod but left its scheduling gate.  The
    caller must delete such a pod, or Kueue's workload for the group never ends.
    """
    metadata = pod["metadata"]
    return (
        {"name": GATE} in pod["spec"].get("schedulingGates", ())
        and metadata.get("labels", {}).get(MANAGED) == "true"
        and MANAGED not in metadata.get("finalizers", ())
        and not metadata.get("ownerReferences")  # Kueue gives some owners' pods no finalizer.
    )


def _condition(pod: Json, kind: str) -> Json:
    conditions = pod.get("status", {}).get("conditions", ())
    return next((condition for condition in conditions if condition["type"] == kind), {})


def _message_of(part: Json) -> str:
    text = " ".join(str(part.get("message") or "").split())
    text = text or part.get("reason") or "no reason is given"
    return printable(shortened(text.rstrip(". "), 400))


def _last_line(end: Json) -> str:
    """Return the last line of a failed container's termination message, which is its log's tail."""
    lines = str(end.get("message") or "").strip().splitlines()
    return _message_of(end | {"message": lines[-1] if lines else ""})


def _ended(machine: Machine, pod: Json, end: Json) -> Machine | None:
    """If the pod has ended, return a copy of its status `machine` that says so and why.  Otherwise
    return None.

    `end` is the termination state of the node's container, or empty.  It is needed because a
    sidecar can keep the pod in phase Running after that container has exited.
    """
    is_over = pod.get("status", {}).get("phase") in {"Failed", "Succeeded"}
    if not (end or is_over or "deletionTimestamp" in pod["metadata"] or _failed_init(pod)):
        return None
    cause = _outside_cause(pod)
    never_starts = False
    if end and not cause:
        cause, never_starts = _why_exited(pod, end)
    cause = cause or _failed_init(pod) or "its pod has failed"
    machine = replace(machine, last_words=end.get("message", ""), is_over=is_only_held(pod))
    return replace(machine, alive=False, cause=cause, never_starts=never_starts)


def _outside_cause(pod: Json) -> str:
    """Return why the cluster or a person ended the pod, or an empty string if neither did."""
    status = pod.get("status", {})
    host = pod["spec"].get("nodeName", "its host")
    disruption = _condition(pod, "DisruptionTarget")
    if disruption.get("status") == "True" and disruption.get("reason") in _DISRUPTIONS:
        return _DISRUPTIONS[disruption["reason"]].format(host)
    if status.get("reason") == "Evicted":
        message = _message_of(status)
        advice = (f"; {text}" for key, text in _SHORTAGES.items() if re.search(key, message))
        return f"its pod was evicted from {host}: {message}{next(advice, '')}"
    if status.get("reason") == "DeadlineExceeded":
        return "its pod has reached its activeDeadlineSeconds"
    if status.get("reason"):
        return f"{host} has ended its pod: {_message_of(status)}"
    if disruption.get("status") == "True":
        return f"its pod was evicted from {host}: {_message_of(disruption)}"
    of_kueue = _condition(pod, "TerminationTarget")
    if of_kueue.get("status") == "True":
        return f"Kueue has stopped its pod: {_message_of(of_kueue)}"
    return "its pod was deleted" if "deletionTimestamp" in pod["metadata"] else ""


def _has_ended_by_init(pod: Json) -> bool:
    """Return whether the pod ended because an init container failed."""
    return bool(_failed_init(pod)) and not (_outside_cause(pod) or _last_end(_own_status(pod)))


def _why_exited(pod: Json, end: Json) -> tuple[str, bool]:
    """Return why the node's container exited, and whether a new pod would fail the same way."""
    main = next(
        container for container in pod["spec"]["containers"] if container["name"] == CONTAINER
    )
    code = end.get("exitCode", 0)
    message = _message_of(end | {"message": for_people(end.get("message", ""))})
    if code == 0:  # With any other code, a container with outputs would be started again.
        is_alone = ALONE in end.get("message", "")
        return cause_of_exit(UNATTENDED) if is_alone else "its container was told to end", False
    if end.get("reason") == "OOMKilled" and not cause_of_exit(code):  # It may mean an earlier kill.
        limit = main.get("resources", {}).get("limits", {}).get("memory")
        advice = f" (the limit is {limit}); raise `memory`" if limit else "; set `memory`"
        return f"its pod ran out of memory{advice}", False
    if end.get("reason") == "StartError" and '"/bin/sh"' in message:
        return f"the image {main['image']} has no /bin/sh; use one with a shell and Python", True
    if code in {1, 126, 127} and _NO_PYTHON.search(message):
        cause = f"the image {main['image']} has no Python 3.8 or later ({message})"
        return f"{cause}; use another image, or set `python` to its path", True
    return cause_of_exit(code) or f"its container has ended with code {code}: {message}", False


def _init_statuses(pod: Json) -> dict[str, Json]:
    """Return the statuses of the init containers by name, leaving out sidecars."""
    declared = pod["spec"].get("initContainers", ())
    sidecars = {
        container["name"] for container in declared if container.get("restartPolicy") == "Always"
    }
    statuses = pod.get("status", {}).get("initContainerStatuses", ())
    return {status["name"]: status for status in statuses if status["name"] not in sidecars}


def _failed_init(pod: Json) -> str:
    """Return a message about the init container that has failed, or an empty string."""
    for name, status in _init_statuses(pod).items():
        if code := (end := _last_end(status)).get("exitCode"):
            return f"its init container {name} has ended with code {code}: {_last_line(end)}"
    return ""


def _running_init(pod: Json) -> str:
    """Return the name of the running init container, or an empty string."""
    statuses = _init_statuses(pod).items()
    return next((name for name, status in statuses if "running" in status.get("state", {})), "")


def _waiting(machine: Machine, pod: Json) -> Machine:
    """Work out why the pod is not running yet, and return a copy of its status `machine` with that
    reason filled in.
    """
    status = pod.get("status", {})
    has_host = pod["spec"].get("nodeName")
    kind = WaitKind.SCHEDULER if has_host else WaitKind.QUEUE
    machine = replace(machine, is_queued=True, wait_kind=kind)
    if not has_host:
        text = _why_unscheduled(pod)
        if re.search(r'persistentvolumeclaim "[^"]*" not found', text):
            return replace(machine, waiting=f"{text}; {CREATE_IT}", never_starts=True)
        return replace(machine, waiting=text)
    for container in (
        *status.get("initContainerStatuses", ()),
        *status.get("containerStatuses", ()),
    ):
        wait = container.get("state", {}).get("waiting", {})
        reason = wait.get("reason", "")
        message = _message_of(wait)
        if reason in _PULLS:
            # The two reasons take turns, and the status should not change with them.
            message = message.rpartition("ErrImagePull: ")[2]
            text = f"the image {container['image']} cannot be pulled: {message}"
            is_wrong = bool(_NO_IMAGE.search(wait.get("message", "")))
            advice = "; check `image`, and imagePullSecrets in `pod_template`" if is_wrong else ""
            return replace(machine, waiting=text + advice, never_starts=is_wrong)
        if reason in _WRONG:
            text = f"container {container['name']} cannot start: {message}; {_WRONG[reason]}"
            return replace(machine, waiting=text, never_starts=True)
        if reason not in {"", "ContainerCreating", "PodInitializing"}:
            if last := container.get("lastState", {}).get("terminated"):
                message = _last_line(last)
            text = f"container {container['name']} does not start ({reason}): {message}"
            return replace(machine, waiting=text, is_queued=False)
    name = _running_init(pod)
    text = f"its init container {name}" if name else _STARTING
    return replace(machine, waiting=text, is_placed=True)


def _explained(machine: Machine, events: Sequence[Json]) -> Machine:
    """Look in a pod's events for why it is slow to start, such as a missing volume.

    Return the pod's status, `machine`, with any such reason added.
    """
    faults: list[Json] = []
    for event in sorted(
        events, key=lambda event: (event.get("lastTimestamp") or "", event.get("type") != "Warning")
    ):
        if event.get("type") == "Warning":
            faults.append(event)
        elif event.get("reason") in _PROGRESS:
            faults.clear()
    missing = [event for event in faults if _NO_VOLUME.search(event.get("message", ""))]
    if missing:
        return replace(
            machine, waiting=f"{_message_of(missing[-1])}; {CREATE_IT}", never_starts=True
        )
    if faults:
        return replace(machine, waiting=f"the start of its pod: {_message_of(faults[-1])}")
    return machine


def _why_unscheduled(pod: Json) -> str:
    if gates := pod["spec"].get("schedulingGates"):
        return f"its pod is held back by {some([gate['name'] for gate in gates])}"
    condition = _condition(pod, "PodScheduled")
    if condition.get("status") != "False":
        return "a host for its pod"
    message = re.split(r"\.? (?:no new claims|preemption:)", _message_of(condition))[0]
    text = f"its pod is {condition.get('reason', 'Unschedulable')}: {message}"
    if "affinity" in message and PRODUCT in json.dumps(pod["spec"].get("affinity", {})):
        text += f"; the model in `gpu` must fit a node's label {PRODUCT}"
    return text


class Starts:
    """Deletes pods that have been assigned a host but take too long to start, because they tie up
    its GPUs.  Thread-safe.
    """

    def __init__(self, kubectl: Kubectl, timeout: float, delete: Callable[[str], object]) -> None:
        """Allow each pod `timeout` seconds to start.  `delete` is called with the name of a pod or
        Job that takes longer.
        """
        self._kubectl, self._timeout, self._delete = kubectl, timeout, delete
        self._lock = threading.Lock()
        self._since: dict[str, tuple[bool, float]] = {}
        """Maps each starting pod's uid to whether it is known to be stuck, and since when."""
        self._given_up: dict[str, Machine] = {}
        self._failed: dict[tuple[str, str], set[str]] = {}
        """Maps each run and node to the uids of its pods whose init containers have failed.  A
        node's entry is removed when one of its pods starts.
        """
        self._events: Sequence[Json] = ()
        self._asked_at = -math.inf
        self._is_forbidden = False

    def judged(self, pod: Json, machine: Machine) -> Machine:
        """Decide whether to give up on a starting pod, and return an updated copy of its status,
        `machine`.

        A pod that takes too long is deleted.  A node is marked as unable to start once init
        containers have failed in `INIT_TRIES` of its pods.
        """
        uid = pod["metadata"]["uid"]
        node = (machine.tags.get(RUN, ""), machine.tags.get(NODE, ""))
        with self._lock:
            if uid in self._given_up:
                return self._given_up[uid]
            if machine.alive and pod["spec"].get("nodeName") and machine.address is None:
                if not _running_init(pod):
                    return self._placed(uid, machine)
            elif machine.address is not None:
                self._failed.pop(node, None)
            elif _has_ended_by_init(pod):
                # The cause may pass, as for a download.  But no command has run, so `retries`
                # does not count these pods.
                failed = self._failed.setdefault(node, set())
                failed.add(uid)
                if len(failed) >= INIT_TRIES:
                    cause = f"{machine.cause} (in {INIT_TRIES} pods); correct that, {AGAIN}"
                    machine = self._given_up[uid] = replace(machine, cause=cause, never_starts=True)
                    del self._failed[node]
            self._since.pop(uid, None)
            return machine

    def forget(self, uid: str) -> None:
        """Stop tracking the startup of a pod that has been destroyed."""
        with self._lock:
            self._since.pop(uid, None)
            self._given_up.pop(uid, None)

    def _placed(self, uid: str, machine: Machine) -> Machine:
        now = monotonic()
        was_wrong, since = self._since.setdefault(uid, (False, now))
        if machine.is_placed and (was_wrong or now >= since + ASK_S):
            machine = _explained(machine, self._events_of(uid))
            if self._is_forbidden and now >= since + min(ASK_MAX_S, self._timeout):
                machine = replace(machine, waiting=f"{machine.waiting}; to see its events, {ROLE}")
        if machine.never_starts and not was_wrong:
            since = now
            self._since[uid] = True, since
        # A pull that is tried again makes a pod look well for a moment, so the time goes on.
        limit = min(WRONG_S, self._timeout) if machine.never_starts else self._timeout
        if now < since + limit:
            return machine
        took = format_duration(timedelta(seconds=limit))
        advice = "" if machine.never_starts else "; correct that or raise `start_timeout`"
        cause = f"its pod was deleted to free its host, after it had waited {took} for a start"
        with suppress(ProviderError):  # The next listing tries again.
            self._delete(machine.id)
            cause = f"{cause}: {machine.waiting}{advice}, {AGAIN}"
            machine = self._given_up[uid] = Machine(
                machine.id, machine.name, machine.tags, alive=False, never_starts=True, cause=cause
            )
        return machine

    def _events_of(self, uid: str) -> list[Json]:
        """Return a pod's Kubernetes events from a cache that all pods share.  The longer the pods
        have been waiting to start, the less often the cache is refreshed.
        """
        waited = monotonic() - max(since for _, since in self._since.values())
        gap = ASK_MAX_S if self._is_forbidden else min(max(ASK_S, waited / 4), ASK_MAX_S)
        if monotonic() >= self._asked_at + gap:
            which = f"uid%3D{uid}" if len(self._since) == 1 else "kind%3DPod"
            path = self._kubectl.events
            try:
                answer = self._kubectl.ask("get", f"{path}?fieldSelector=involvedObject.{which}")
                self._events, self._is_forbidden = answer["items"], False
            except ProviderError as error:
                self._events, self._is_forbidden = (), "forbidden" in str(error)
            self._asked_at = monotonic()
        return [event for event in self._events if event["involvedObject"].get("uid") == uid]
