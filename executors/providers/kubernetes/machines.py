"""Kubernetes as a `Machines`, and its provider.  Each node has a bare pod, whose name is its id."""

import os
import re
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any
from urllib.parse import quote

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.machines import Address, Machine, Pace, Throttled, Traits
from cluster_reconciler.executors.node.loop import FOREVER
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.first_process import (
    first_command,
    unused_timeout,
)
from cluster_reconciler.executors.providers.common.node_spec import time_to_finish
from cluster_reconciler.executors.providers.kubernetes import states
from cluster_reconciler.executors.providers.kubernetes.kubeconfig import Target, find
from cluster_reconciler.executors.providers.kubernetes.kubectl import (
    REQUEST_S,
    ROLE,
    STRICT,
    Creator,
    Kubectl,
    Refused,
)
from cluster_reconciler.executors.providers.kubernetes.manifest import (
    PRODUCT,
    VOLUME,
    PodOptions,
    Products,
    keep_off,
    labels_of,
    manifest_of,
)
from cluster_reconciler.executors.providers.kubernetes.states import START_S, Starts
from cluster_reconciler.executors.providers.kubernetes.template import Json
from cluster_reconciler.executors.providers.remote.agent.runner import LOST_AFTER
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.executors.renting import Finding, failed_check
from cluster_reconciler.executors.text import some
from cluster_reconciler.messages import BootSpec, DesiredNodeShape, Disposition, RunNodeGroupSpec

GRACE_S, KILL_S, FETCH_S = 30, 10, 120
"""The least time between TERM and KILL for a pod, and what is added to its group's `stop_time`,
without outputs and with some.  A pod ends as soon as its work is done."""
NOTICE_S = 30.0
"""A keeper notices within this time that nobody is there."""
OVERDUE_S = 20.0
"""A kubelet that works has removed a pod so long after its grace period."""
ALONE = "cluster-reconciler/seconds-alone"
"""An annotation, for a later process with a shorter `unattended`."""

_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")
_RIGHTS = ("create pods", "get pods", "list pods", "delete pods", "create pods/exec")


class _Known(Struct):
    """A pod that we have made or seen.  Its name may recur, but its uid does not."""

    uid: str
    machine: Machine
    since: float
    deleted_at: float | None = None
    """When the server first accepted our request to delete it."""
    has_labels: bool = True


class KubernetesMachines:
    """The pods of one namespace.  See docs/reference/machines/kubernetes.md for its options."""

    kind = "kubernetes"
    settle_time = timedelta(seconds=REQUEST_S)

    def __init__(
        self,
        target: Target,
        *,
        python: str,
        alone: float,
        poll_interval: float,
        start_timeout: float,
        boot_of: Callable[[Mapping[str, str]], BootSpec | None],
        is_unused: Callable[[Mapping[str, str]], bool],
    ) -> None:
        """`alone`: the seconds for which nodes go on without a reconciler.  The two functions get
        the tags of a pod; it is unused if no command can have started there.  Raises ProviderError.
        """
        self.traits = Traits(
            Pace(list=poll_interval),
            lists_addresses=True,
            lists_ends=True,
            is_free=True,
            noun="pod",
        )
        self._python, self._alone, self._boot_of = python, alone, boot_of
        self.finishes_jobs: Callable[[], bool] = bool
        self._is_unused, self._kubectl = is_unused, Kubectl(target)
        self._creator = Creator(self._kubectl)
        self._starts = Starts(
            self._kubectl, start_timeout, partial(self._delete, gracePeriodSeconds=1)
        )
        self._known: dict[str, _Known] = {}
        self._has_seen_all = False
        self._lock = threading.Lock()
        self._products = Products(self._kubectl.text)

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """See `Machines`."""
        return self.create_avoiding(name, tags, shape, ())

    def create_avoiding(
        self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape, hosts: Collection[str]
    ) -> str:
        """See `Avoids`.  The name makes a repeated order harmless."""
        keep_off(pod := self._manifest(name, tags, shape), hosts)
        try:
            uid = self._creator.create(pod, PodOptions.of(shape.options).pod_template)
        except Refused as refusal:
            if refusal.reason != "AlreadyExists" or (found := self._get(name)) is None:
                raise
            earlier, uid = self._machine(found), found["metadata"]["uid"]
            if not earlier.alive or earlier.tags != tags:
                reason = f"an earlier pod still has the name {name}"
                raise ProviderError(reason, Disposition.ATTEMPT_ENDING) from None
        with self._lock:
            self._known[name] = _Known(uid, Machine(name, name, tags), monotonic())
        return name

    def _manifest(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> Json:
        if not shape.image:
            raise ProviderError("its group has no image", needs_user=True, advice="set `image`")
        timeout = unused_timeout(self._alone, self.traits.pace.list)
        boot = self._boot_of(tags)
        has_outputs = bool(boot and boot.lifecycle and boot.lifecycle.outputs)
        try:
            model = PodOptions.of(shape.options).resources.gpu_model
            products = self._products.of(model) if model else ()
            command = first_command(self._python, name, timeout)
            pod = manifest_of(name, tags, shape, command, products, has_outputs=has_outputs)
        except ValueError as error:
            raise ProviderError(f"its pod cannot be made: {error}", needs_user=True) from None
        grace = GRACE_S
        if boot:
            after = FETCH_S if has_outputs else KILL_S
            grace = max(grace, round(boot.stop_time.total_seconds()) + after)
        pod["spec"].setdefault("terminationGracePeriodSeconds", grace)
        pod["metadata"]["annotations"][ALONE] = str(round(self._alone_of(tags)))
        return pod

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """Kubernetes forgets a deleted pod at once.  Here it stays, with the last cause that was
        seen, until it is destroyed."""
        began, pods = monotonic(), self._pods(tags)
        listed = {
            pod["metadata"]["name"]: self._starts.judged(pod, self._machine(pod)) for pod in pods
        }
        gone = []
        with self._lock:
            for pod in pods:
                name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
                known = self._known.get(name)
                if known is not None and known.uid == uid:
                    known.machine = listed[name]
                elif known is None or known.since < began:
                    self._known[name] = _Known(uid, listed[name], monotonic())
                self._known[name].has_labels = _has_labels(pod, tags)
            for name, known in [*self._known.items()]:
                is_due = known.since < began and tags.items() <= known.machine.tags.items()
                if is_due and name not in listed:
                    if known.deleted_at is None:
                        listed[name] = known.machine = states.vanished(known.machine)
                    else:
                        del self._known[name]
                    gone.append(known.uid)
        for uid in gone:
            self._starts.forget(uid)
        return [one for one in listed.values() if tags.items() <= one.tags.items()]

    def _pods(self, tags: Mapping[str, str]) -> Sequence[Json]:
        """Somebody may have removed a pod's labels.  So the whole namespace is listed the first
        time, before a live pod counts as gone, and while one lacks its labels."""
        with self._lock:
            known = [k for k in self._known.values() if tags.items() <= k.machine.tags.items()]
        if self._has_seen_all and all(one.has_labels or one.machine.is_over for one in known):
            selector = quote(",".join(f"{key}={value}" for key, value in labels_of(tags).items()))
            path = f"{self._kubectl.pods}?labelSelector={selector}"
            pods: Sequence[Json] = self._kubectl.ask("get", path)["items"]
            alive = {one.uid for one in known if one.machine.alive and one.deleted_at is None}
            if alive <= {pod["metadata"]["uid"] for pod in pods}:
                return pods
        pods = self._kubectl.ask("get", self._kubectl.pods)["items"]
        self._has_seen_all = True
        return [
            pod
            for pod in pods
            if tags.items() <= self._tags(pod).items()
            if _has_labels(pod, tags) or self._is_original(pod)
        ]

    def _tags(self, pod: Json) -> Mapping[str, str]:
        known = self._known.get(pod["metadata"]["name"])
        is_known = known is not None and known.uid == pod["metadata"]["uid"]
        return known.machine.tags if known and is_known else states.tags_of(pod)

    def _is_original(self, pod: Json) -> bool:
        """A copy, as by `kubectl debug`, has our annotation too, and the key of another name."""
        key = first_command(self._python, pod["metadata"]["name"], 0)[-2]
        return any(key in one.get("command", ()) for one in pod["spec"]["containers"])

    def address(self, machine: str) -> Address | None:
        """`MachinesProvider` takes it from the listing instead."""
        return self._machine(pod).address if (pod := self._get(machine)) else None

    def destroy(self, machine: str) -> bool:
        """Only the pod that was seen under this name is deleted, however late the request is."""
        if (known := self._known.get(machine)) is None:
            if (pod := self._get(machine)) is None or not states.tags_of(pod):
                return True
            known = _Known(pod["metadata"]["uid"], self._machine(pod), monotonic())
            with self._lock:
                self._known[machine] = known
        # Process 1 does not get a TERM that comes while it is still loading.
        soon = {"gracePeriodSeconds": 1} if self._is_unused(known.machine.tags) else {}
        if (pod := self._delete(machine, known.uid, **soon)) is None:
            with self._lock:
                self._known.pop(machine, None)
            self._starts.forget(known.uid)
            return True
        known.deleted_at = known.deleted_at or monotonic()
        if monotonic() > known.deleted_at + OVERDUE_S:
            self._force_if_due(pod)
        return False

    def _alone_of(self, tags: Mapping[str, str]) -> float:
        """For how long the command of this pod goes on without a reconciler."""
        job = time_to_finish(self._boot_of(tags)) if self.finishes_jobs() else 0.0
        return min(max(self._alone, job), FOREVER)

    def _force_if_due(self, pod: Json) -> None:
        """A pod on a silent host never ends for the server, and may still run after a forced
        delete.  So its node gets no successor before its keeper has stopped it."""
        metadata = pod["metadata"]
        if not (due := metadata.get("deletionTimestamp")):
            return
        overdue, name = states.seconds_since(due), metadata["name"]
        if overdue < OVERDUE_S:
            return
        if finalizers := metadata.get("finalizers"):
            cause = f"pod {name} is held by the finalizer {', '.join(finalizers)}"
            raise ProviderError(cause, advice="ask whoever runs the cluster")
        alone = self._alone_of(self._machine(pod).tags)
        with suppress(KeyError, ValueError):
            alone = max(alone, int(metadata["annotations"][ALONE]))
        if overdue < alone + NOTICE_S:
            at = (datetime.fromisoformat(due) + timedelta(seconds=alone + NOTICE_S)).astimezone()
            then = f"which is removed by force after {at:%H:%M:%S}"
            then = "whose job may still run" if alone >= FOREVER else then
            raise ProviderError(
                f"{pod['spec'].get('nodeName')} does not confirm the end of pod {name}, {then}; "
                "if that host is off, run "
                f"`kubectl delete pod {name} -n {metadata['namespace']} --force`"
            )
        self._delete(name, metadata["uid"], gracePeriodSeconds=0)

    def _delete(self, name: str, uid: str, **options: int) -> Json | None:
        """The pod as it is then.  None: it was gone."""
        body = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}}
        try:
            return self._kubectl.ask("delete", f"{self._kubectl.pods}/{name}", body | options)
        except Refused as refusal:
            is_replaced = refusal.reason == "Conflict" and uid in str(refusal)
            if refusal.reason == "NotFound" or is_replaced:
                return None
            raise

    def _get(self, name: str) -> Json | None:
        try:
            path = f"{self._kubectl.pods}/{name}"
            return self._kubectl.ask("get", path) if _NAME.fullmatch(name) else None
        except Refused as refusal:
            if refusal.reason == "NotFound":
                return None
            raise

    def _machine(self, pod: Json) -> Machine:
        machine = states.machine_of(pod, self._kubectl.words, self._python)
        return replace(machine, tags=self._tags(pod))

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """See `Diagnoses`.  Later checks are left out if they could only repeat an error."""
        _, context, namespace, _ = self._kubectl.target
        try:
            lacking = [right for right in _RIGHTS if not self._kubectl.may(right)]
        except ProviderError as error:
            return [failed_check("cluster", error, "correct that")]
        where = f"context {context}" if context else "the cluster of this pod"
        text = f"{where} answers, and pods go to namespace {namespace}"
        findings = [Finding("cluster", "ok", text)]
        if lacking:
            text = f"you may not {', '.join(lacking)} in namespace {namespace}"
            return [*findings, Finding("rights", "error", text, f"check `namespace`, or {ROLE}")]
        findings.append(Finding("rights", "ok", f"you may {', '.join(_RIGHTS)}"))
        with suppress(ProviderError):
            if not self._kubectl.may("list events"):
                text = "you may not list events, so a pod that lacks a volume waits without a cause"
                findings.append(Finding("events", "warning", text, ROLE))
        for group in groups:
            findings += self._about_group(group)
        return findings

    def _about_group(self, group: RunNodeGroupSpec) -> Iterator[Finding]:
        topic = f"pods of {group.group_id}"
        try:
            pod = self._manifest(f"cr-doctor-{os.urandom(6).hex()}", {}, group.shape)
            self._kubectl.ask("create", f"{self._kubectl.pods}?dryRun=All&{STRICT}", pod)
            yield Finding(topic, "ok", "the server accepts one in a dry run, which pulls no image")
        except Throttled as refusal:
            yield Finding(topic, "warning", str(refusal), "its nodes wait until there is room")
        except ProviderError as error:
            yield failed_check(topic, error, "correct that")
            return
        if model := PodOptions.of(group.shape.options).resources.gpu_model:
            topic = f"GPUs of {group.group_id}"
            wanted, present = self._products.of(model), self._products.present()
            if present is None:
                yield Finding(topic, "ok", f"its pods ask for a {PRODUCT} of {', '.join(wanted)}")
            elif fitting := sorted(present.keys() & wanted):
                yield Finding(topic, "ok", f"the cluster has {some(fitting)}")
            else:
                text = f"no node's label {PRODUCT} fits {model}; it has {some(sorted(present))}"
                text = text if present else f"no node has the label {PRODUCT}"
                advice = "change `gpu`, or give only a number and a nodeSelector in `pod_template`"
                yield Finding(topic, "warning", text, advice)


def _has_labels(pod: Json, tags: Mapping[str, str]) -> bool:
    return labels_of(tags).items() <= dict(pod["metadata"].get("labels", {})).items()


class KubernetesProvider(MachinesProvider):
    """Runs each node in a pod.  See docs/reference/machines/kubernetes.md."""

    def __init__(
        self,
        *,
        kubeconfig: Path | str | None = None,
        context: str | None = None,
        namespace: str | None = None,
        server: str | None = None,
        poll_interval: timedelta | float = 0,
        start_timeout: timedelta | float = START_S,
        python: str = "python3",
        state_dir: str = f"{VOLUME}/state",
        lost_after: timedelta | float = LOST_AFTER,
        unattended: timedelta | float = 0,
        **others: Any,  # noqa: ANN401
    ) -> None:
        """Make a provider; this connects nowhere.  Durations are timedeltas or seconds.

        Of the first four, what is left out is looked up now, as kubectl would.  `others` are the
        arguments of `MachinesProvider`.  Raises ValueError or ProviderError.
        """
        alone = max(duration("lost_after", lost_after), duration("unattended", unattended))
        start = duration("start_timeout", start_timeout, above=timedelta(0))
        self.machines = KubernetesMachines(
            find(os.fspath(kubeconfig or ""), context, namespace, server),
            python=python,
            alone=alone.total_seconds(),
            poll_interval=duration("poll_interval", poll_interval).total_seconds(),
            start_timeout=start.total_seconds(),
            boot_of=self._boot_of,
            is_unused=self._is_unused,
        )
        super().__init__(
            self.machines,
            python=python,
            state_dir=state_dir,
            lost_after=lost_after,
            unattended=unattended,
            **others,
        )
        self.machines.finishes_jobs = lambda: self.finishes_jobs

    def _boot_of(self, tags: Mapping[str, str]) -> BootSpec | None:
        identity = self._ownership.identity(tags)
        spec = self._leases.records.of(identity).spec if identity else None
        return spec.boot if spec else None

    def _is_unused(self, tags: Mapping[str, str]) -> bool:
        identity = self._ownership.identity(tags)
        return identity is not None and self._leases.records.of(identity).is_unused
