"""Implements `Machines` and the provider for Kubernetes.  A machine is a pod or a Job, identified
by its name.
"""

import os
import re
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path
from time import monotonic
from typing import Any
from urllib.parse import quote

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.executors.fleet import NodeDemand, job_has_several_providers
from cluster_reconciler.executors.machines import Address, Machine, Pace, Throttled, Traits
from cluster_reconciler.executors.node.loop import FOREVER
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError
from cluster_reconciler.executors.providers.common.first_process import (
    first_process_command,
    unused_timeout,
)
from cluster_reconciler.executors.providers.common.node_spec import is_job, max_seconds_to_finish
from cluster_reconciler.executors.providers.kubernetes import states
from cluster_reconciler.executors.providers.kubernetes.departures import DepartedHosts
from cluster_reconciler.executors.providers.kubernetes.jobs import JobPodTracker, job_manifest
from cluster_reconciler.executors.providers.kubernetes.kubeconfig import (
    KubernetesTarget,
    resolve_target,
)
from cluster_reconciler.executors.providers.kubernetes.kubectl import (
    REQUEST_S,
    ROLE_ADVICE,
    Kubectl,
    KubernetesRefused,
    PodCreator,
)
from cluster_reconciler.executors.providers.kubernetes.manifest import (
    AVOIDED,
    DISK,
    POD_GROUP,
    PRODUCT,
    RETRIABLE,
    VOLUME,
    GpuProductLabels,
    PodOptions,
    build_pod_manifest,
    exclude_hosts,
    is_in_kueue_group,
    labels_from_tags,
    prefer_other_hosts,
    protect_from_autoscalers,
)
from cluster_reconciler.executors.providers.kubernetes.scale_ups import ScaleUpMonitor
from cluster_reconciler.executors.providers.kubernetes.states import START_S, PodStartMonitor
from cluster_reconciler.executors.providers.kubernetes.template import CONTAINER, Json
from cluster_reconciler.executors.providers.remote.agent.runner import LOST_AFTER
from cluster_reconciler.executors.providers.remote.machines.records import LeaseRecord
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.executors.renting import Finding, failed_check
from cluster_reconciler.executors.support.durations import checked_duration, checked_unattended
from cluster_reconciler.executors.support.log import logger
from cluster_reconciler.executors.support.text import join_first_few
from cluster_reconciler.messages import (
    AttemptIdentity,
    BootSpec,
    BootstrapSessionSpec,
    CommandEnded,
    DesiredNodeShape,
    Disposition,
    LeaseFacts,
    LifeEnd,
    RunId,
    RunNodeGroupSpec,
    SessionObservation,
)
from cluster_reconciler.messages.lives import Software

GRACE_S, KILL_S, FETCH_S = 30, 10, 120
"""These values set how many seconds Kubernetes gives a deleted pod before killing it.

The pod gets its command's `stop_time` plus a margin: `FETCH_S` if it has outputs to fetch, or else
`KILL_S`.  The total is at least `GRACE_S`.  The pod ends sooner if its work is done.
"""
NOTICE_S = 30.0
"""The most seconds that a command's supervisor (its keeper) needs to notice that the reconciler is
gone.
"""
OVERDUE_S = 20.0
"""The seconds past its termination grace period after which a deleted pod counts as stuck."""
EVICTION_S = 3.0
"""The seconds to wait for a kubelet to report that it has evicted a pod.  It reports that only
after sending KILL, which comes 2 s after TERM.
"""
UNATTENDED_ANNOTATION = "cluster-reconciler/seconds-alone"
"""The name of the pod annotation that records for how many seconds the pod keeps running without a
reconciler.  A later reconciler reads it, because its own `unattended` setting may be shorter.
"""

_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")
_RIGHTS = ("create pods", "get pods", "list pods", "delete pods", "create pods/exec")
_JOB_RIGHTS = ("create jobs", "get jobs", "list jobs", "delete jobs", *_RIGHTS[1:])


class _KnownMachine(Struct):
    """The cached status of a pod or Kubernetes Job.  The uid tells it apart from a later one with
    the same name.
    """

    uid: str
    machine: Machine
    since: float
    deleted_at: float | None = None
    """When the server first accepted our request to delete the pod or Job."""
    has_labels: bool = True
    is_job: bool = False
    pod: tuple[str, str] | None = None
    """The name and the uid of the machine's pod, as last listed."""
    first_pod: str = ""
    """The uid of the machine's first pod.  Replacement pods of a Job are never used."""
    image_id: str = ""
    is_unschedulable: bool = False


class KubernetesMachines:
    """Creates, lists and deletes pods in one namespace.  See
    docs/reference/machines/kubernetes.md."""

    kind = "kubernetes"
    settle_time = timedelta(seconds=REQUEST_S)

    def __init__(
        self,
        target: KubernetesTarget,
        *,
        python: str,
        alone: float,
        poll_interval: float,
        start_timeout: float,
        boot_of: Callable[[Mapping[str, str]], BootSpec | None],
        is_unused: Callable[[Mapping[str, str]], bool],
        wraps: bool = False,
        file_of: Callable[[Mapping[str, str], str], Path | None] = lambda _tags, _name: None,
    ) -> None:
        """Set up access to the namespace.  Raises ProviderError.

        `alone` is how many seconds nodes may run without a reconciler.  `wraps` puts each pod in a
        Kubernetes Job.

        The callbacks get a pod's tags.  `boot_of` returns the pod's startup settings.  `is_unused`
        returns True if the pod has certainly not started a command.  `file_of` returns the file
        that records a Job's first pod.
        """
        self.traits = Traits(
            Pace(list=poll_interval),
            lists_addresses=True,
            lists_ends=True,
            is_free=True,
            noun="pod",
            cause_delay=EVICTION_S,
            destroys_at_any_time=True,
        )
        self._python, self._alone, self._boot_of = python, alone, boot_of
        self.finishes_jobs: Callable[[], bool] = bool
        self.may_move: Callable[[Mapping[str, str]], bool] = lambda _tags: False
        """A callback that returns whether the pod with these tags has other providers to go to."""
        self._is_unused = is_unused
        self._kubectl = Kubectl(target)
        self._creator = PodCreator(self._kubectl)
        self._wraps = wraps
        self._jobs = JobPodTracker(self._kubectl, file_of)
        self._starts = PodStartMonitor(self._kubectl, start_timeout, self._delete_with_short_grace)
        self._scale_ups = ScaleUpMonitor(self._kubectl)
        self._has_left = DepartedHosts(self._kubectl).has_left
        self._known: dict[str, _KnownMachine] = {}
        self._has_seen_all = False
        self._lock = threading.Lock()
        self.last_resorts_of: Callable[[Mapping[str, str]], Collection[str]] = lambda _tags: ()
        """A callback that returns the avoided hosts that the pod with these tags may still use."""
        self._products = GpuProductLabels(self._kubectl.run_command)

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Create a pod or a Job, and return its name."""
        return self.create_avoiding(name, tags, shape, ())

    def create_avoiding(
        self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape, hosts: Collection[str]
    ) -> str:
        """Create a pod or a Job that stays off these hosts, and return its name.  Safe to
        repeat."""
        manifest = self._build_pod_or_job_manifest(name, tags, shape, hosts)
        try:
            uid = self._creator.create(manifest, PodOptions.of(shape.options).pod_template)
        except KubernetesRefused as refusal:
            if refusal.reason != "AlreadyExists":
                raise
            earlier = self._fetch_machine_by_name(name)
            if earlier is None:
                raise
            if not earlier.machine.alive or earlier.machine.tags != tags:
                reason = f"an earlier {manifest['kind'].lower()} still has the name {name}"
                raise ProviderError(reason, Disposition.ATTEMPT_ENDING) from None
            return name
        made = _KnownMachine(uid, Machine(name, name, tags), monotonic(), is_job=self._wraps)
        made.pod = None if self._wraps else (name, uid)
        with self._lock:
            self._known[name] = made
        return name

    def _build_pod_or_job_manifest(
        self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape, hosts: Collection[str]
    ) -> Json:
        """Build the manifest of a node's pod, inside a Kubernetes Job if `wrap_in_job` is set.

        `hosts` names the hosts that the pod should avoid.
        """
        if not shape.image:
            raise ProviderError(
                "cannot create a pod: the node's group has no image",
                needs_user=True,
                advice="set `image`",
            )
        timeout = unused_timeout(self._alone, self.traits.pace.list)
        boot = self._boot_of(tags)
        has_outputs = bool(boot and boot.lifecycle and boot.lifecycle.outputs)
        try:
            model = PodOptions.of(shape.options).resources.gpu_model
            products = self._products.matching_labels(model) if model else ()
            command = first_process_command(self._python, name, timeout)
            pod = build_pod_manifest(name, tags, shape, command, products, has_outputs=has_outputs)
        except ValueError as error:
            raise ProviderError(f"cannot create the node's pod: {error}", needs_user=True) from None
        grace = GRACE_S
        if boot:
            after = FETCH_S if has_outputs else KILL_S
            grace = max(grace, round(boot.stop_time.total_seconds()) + after)
        pod["spec"].setdefault("terminationGracePeriodSeconds", grace)
        pod["metadata"]["annotations"][UNATTENDED_ANNOTATION] = str(
            round(self._unattended_seconds(tags))
        )
        present = {host for host in hosts if not self._has_left(host)}
        last_resorts = present.intersection(self.last_resorts_of(tags))
        if present:
            pod["metadata"]["annotations"][AVOIDED] = " ".join(sorted(present))
        exclude_hosts(pod, sorted(present - last_resorts))
        prefer_other_hosts(pod, sorted(last_resorts))
        if is_job(boot):
            protect_from_autoscalers(pod, has_owner=self._wraps)
        return job_manifest(pod) if self._wraps else pod

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """List the pods and Kubernetes Jobs that have these tags, as `Machine` objects.

        A pod that has vanished from Kubernetes stays in this list until `destroy` is called, so
        that the caller can still see why it ended.
        """
        began = monotonic()
        pods = self._list_pods(tags)
        jobs = {job["metadata"]["uid"]: job for job in self._list_jobs(tags)}
        owners: dict[tuple[str, str], Sequence[Json]] = {
            (job["metadata"]["name"], uid): () for uid, job in jobs.items()
        }
        for pod in sorted(pods, key=lambda pod: pod["metadata"].get("creationTimestamp", "")):
            owners[states.owner_name_and_uid(pod)] = (
                *owners.get(states.owner_name_and_uid(pod), ()),
                pod,
            )
        listed = {}
        for (name, uid), its_pods in owners.items():
            with self._lock:
                known = self._known.get(name)
                if known is None or known.uid != uid:
                    is_news = known is None or (known.since < began and name not in listed)
                    its_tags = states.tags_of(its_pods[0] if its_pods else jobs[uid])
                    known = _KnownMachine(uid, Machine(name, name, its_tags), monotonic())
                    # Skip this pod or Job if the cache holds a newer one with the same name.
                    if not is_news:
                        continue
                    self._known[name] = known
            listed[name] = self._update_status(known, jobs.get(uid), its_pods)
        gone = []
        with self._lock:
            for name, known in [*self._known.items()]:
                is_due = known.since < began and tags.items() <= known.machine.tags.items()
                if is_due and name not in listed:
                    if known.deleted_at is None:
                        listed[name] = known.machine = states.vanished_pod_status(known.machine)
                    else:
                        del self._known[name]
                    gone.append(known)
        for known in gone:
            self._stop_tracking_machine(known)
        return [machine for machine in listed.values() if tags.items() <= machine.tags.items()]

    def _update_status(
        self, known: _KnownMachine, job: Json | None, pods: Sequence[Json]
    ) -> Machine:
        """Work out a node's current status from its Kubernetes Job, if any, and its pods.  Store
        the status in the cache entry `known`, and return it.

        `pods` must be sorted oldest first.
        """
        last = known.machine
        by_uid = {pod["metadata"]["uid"]: pod for pod in pods}
        known.is_job = known.uid not in by_uid
        oldest = next(iter(by_uid), "")
        if not known.first_pod:
            first = (
                self._jobs.original_pod_uid(last.tags, known.uid, oldest)
                if known.is_job
                else oldest
            )
            known.first_pod = first
        # The node had a live pod, but `pods` is empty.  List the pods again before treating the pod
        # as gone, because another thread may have discovered it after `pods` was listed.
        if known.first_pod and not pods and last.alive:
            again = (
                pod
                for pod in self._list_pods(last.tags)
                if states.owner_name_and_uid(pod)[1] == known.uid
            )
            by_uid = {pod["metadata"]["uid"]: pod for pod in again}
        pod = by_uid.get(known.first_pod) or by_uid.get(oldest)
        known.pod = (pod["metadata"]["name"], pod["metadata"]["uid"]) if pod else None
        known.is_unschedulable = pod is not None and states.is_unschedulable(pod)
        known.has_labels = pod is None or _has_labels(pod, last.tags)
        if pod is not None and known.first_pod in by_uid:
            known.image_id = known.image_id or states.image_id_of(pod)
            machine = self._starts.check_start(pod, self._machine_from_pod(pod))
            if machine.is_queued and self.may_move(machine.tags):
                machine = self._scale_ups.mark_if_scaling_up(pod, machine)
            machine = self._end_if_exclusion_is_obsolete(pod, machine)
        elif job is not None and not known.first_pod:
            machine = self._jobs.machine_without_pod(job)
        else:
            machine = states.vanished_pod_status(last)
        if job is not None and job["spec"].get("suspend") and not machine.alive:
            machine = replace(machine, cause="its Job was suspended, as when a queue preempts it")
        if known.is_job:
            is_over = job is None and all(map(states.awaits_only_finalizer, pods))
            machine = replace(machine, is_over=is_over)
        known.machine = machine
        return machine

    def _end_if_exclusion_is_obsolete(self, pod: Json, machine: Machine) -> Machine:
        """Report an unschedulable pod as ended once all hosts that it avoids have left.

        Its affinity cannot be edited, so only a new pod can get a host from Karpenter.
        """
        hosts = pod["metadata"].get("annotations", {}).get(AVOIDED, "").split()
        is_stuck = machine.is_queued and not machine.is_placed and states.is_unschedulable(pod)
        if not (hosts and is_stuck and all(map(self._has_left, hosts))):
            return machine
        cause = f"its pod is replaced, because avoided host {join_first_few(hosts)} is gone"
        return Machine(machine.id, machine.name, machine.tags, alive=False, cause=cause)

    def needs_suspects(self, record: LeaseRecord, is_overdue: bool) -> bool:
        """Return whether to replace a pod that has found no host besides the suspected ones."""
        known = self._known.get(record.machine or "")
        return is_overdue and bool(known and known.is_unschedulable)

    def with_image_id(self, name: str, end: LifeEnd) -> LifeEnd:
        """Return `end`, the report of how a command ended, with its pod's image id if known."""
        known = self._known.get(name)
        if known is None or not known.image_id:
            return end
        return replace(end, software=replace(end.software or Software(), image_id=known.image_id))

    def _stop_tracking_machine(self, known: _KnownMachine) -> None:
        """Drop a deleted machine's startup timer, and the record of its Job's original pod."""
        self._starts.forget(known.first_pod)
        if known.is_job:
            self._jobs.forget(known.machine.tags, known.uid)

    def _list_jobs(self, tags: Mapping[str, str]) -> Sequence[Json]:
        """Return the Kubernetes Jobs with these tags.  The request is skipped if `wrap_in_job` is
        off and no known pod belongs to a Job.
        """
        if not (self._wraps or any(known.is_job for known in self._known.copy().values())):
            return ()
        path = _path_with_selector(self._kubectl.jobs, tags)
        jobs: Sequence[Json] = self._kubectl.request("get", path)["items"]
        return jobs

    def _list_pods(self, tags: Mapping[str, str]) -> Sequence[Json]:
        """Return the pods with these tags, even if someone has removed their labels.

        A label selector would miss such pods, so the whole namespace is listed in three cases: on
        the first call, when a live pod seems to be gone, and while a known pod has no labels.
        """
        with self._lock:
            known = [k for k in self._known.values() if tags.items() <= k.machine.tags.items()]
        if self._has_seen_all and all(entry.has_labels or entry.machine.is_over for entry in known):
            path = _path_with_selector(self._kubectl.pods, tags)
            pods: Sequence[Json] = self._kubectl.request("get", path)["items"]
            alive = [entry for entry in known if entry.machine.alive and entry.deleted_at is None]
            if {entry.pod[1] for entry in alive if entry.pod} <= {
                p["metadata"]["uid"] for p in pods
            }:
                return pods
        pods = self._kubectl.request("get", self._kubectl.pods)["items"]
        self._has_seen_all = True
        return [
            pod
            for pod in pods
            if tags.items() <= self._pod_tags(pod).items()
            if _has_labels(pod, tags) or self._is_original_pod(pod)
        ]

    def _pod_tags(self, pod: Json) -> Mapping[str, str]:
        """Return the key-value pairs that name the pod's owner, run, node and attempt.

        They come from the cache, or from the pod's annotation if the pod is new to us.
        """
        name, uid = states.owner_name_and_uid(pod)
        known = self._known.get(name)
        return known.machine.tags if known and known.uid == uid else states.tags_of(pod)

    def _is_original_pod(self, pod: Json) -> bool:
        """Return whether we created this pod, as opposed to a copy such as `kubectl debug` makes.

        A pod's command line contains a key derived from its name.  In a copy, the key and the name
        do not match.
        """
        key = first_process_command(self._python, states.owner_name_and_uid(pod)[0], 0)[-2]
        return any(key in container.get("command", ()) for container in pod["spec"]["containers"])

    def address(self, machine: str) -> Address | None:
        """Return the address of the machine's pod, or None if it has none.

        `MachinesProvider` does not call this, because `list` already returns the addresses.
        """
        known = self._fetch_machine_by_name(machine)
        return known.machine.address if known else None

    def _fetch_machine_by_name(self, name: str) -> _KnownMachine | None:
        """Ask the server for our pod or Job of this name.  Return None if there is none."""
        job = self._get_object(self._kubectl.jobs, name) if self._wraps else None
        if tags := states.tags_of(job or self._get_object(self._kubectl.pods, name) or {}):
            self.list(tags)
        return self._known.get(name) if tags else None

    def destroy(self, machine: str) -> bool:
        """Delete the pod or Job, and return whether it is gone.

        The request includes the uid, so a late request cannot delete a newer object of the same
        name.
        """
        known = self._known.get(machine) or self._fetch_machine_by_name(machine)
        if known is None:
            return True
        # If no command has started in the pod, delete it with a grace period of one second.  Its
        # main process may still be loading and miss SIGTERM, which would waste the full period.
        soon = {"gracePeriodSeconds": 1} if self._is_unused(known.machine.tags) else {}
        had_job, pod = self._delete_job_and_pod(known, **soon)
        if not had_job and (pod is None or states.awaits_only_finalizer(pod)):
            with self._lock:
                self._known.pop(machine, None)
            self._stop_tracking_machine(known)
            return True
        if pod is not None and known.deleted_at is None:
            _warn_of_held_kueue_quota(pod["metadata"])
        known.deleted_at = known.deleted_at or monotonic()
        if pod is not None and monotonic() > known.deleted_at + OVERDUE_S:
            self._force_delete_if_due(pod)
        return False

    def _delete_job_and_pod(self, known: _KnownMachine, **options: int) -> tuple[bool, Json | None]:
        """Delete the machine's Kubernetes Job and pod.  Return a pair: whether the Job existed, and
        the server's description of the pod (None if there was no pod).

        The Job is deleted first, or it would replace the pod.  The server deletes the Job's other
        pods.
        """
        path = f"{self._kubectl.jobs}/{known.machine.id}"
        job = None
        if known.is_job:
            job = self._delete(path, known.uid, propagationPolicy="Background")
        if (pod := known.pod) is None:
            return job is not None, None
        return job is not None, self._delete(f"{self._kubectl.pods}/{pod[0]}", pod[1], **options)

    def _delete_with_short_grace(self, name: str) -> None:
        """Delete the named pod and any Job of it, giving its containers one second to exit."""
        if known := self._known.get(name):
            self._delete_job_and_pod(known, gracePeriodSeconds=1)

    def _unattended_seconds(self, tags: Mapping[str, str]) -> float:
        """Return the seconds for which the pod with these tags may keep running its command without
        a reconciler.
        """
        job = max_seconds_to_finish(self._boot_of(tags)) if self.finishes_jobs() else 0.0
        return min(max(self._alone, job), FOREVER)

    def _force_delete_if_due(self, pod: Json) -> None:
        """Force-delete a pod that is stuck terminating, but only after its command has certainly
        stopped.

        A pod on an unreachable host may keep running after a forced delete, until its supervisor
        times out.  Forcing it sooner could therefore make the node run twice.
        """
        metadata = pod["metadata"]
        if not (due := metadata.get("deletionTimestamp")):
            return
        overdue = states.seconds_since(due)
        name = metadata["name"]
        if overdue < OVERDUE_S:
            return
        alone = self._unattended_seconds(self._machine_from_pod(pod).tags)
        with suppress(KeyError, ValueError):
            alone = max(alone, int(metadata["annotations"][UNATTENDED_ANNOTATION]))
        if overdue < alone + NOTICE_S:
            at = (datetime.fromisoformat(due) + timedelta(seconds=alone + NOTICE_S)).astimezone()
            then = f"which is removed by force after {at:%H:%M:%S}"
            then = "whose job may still run" if alone >= FOREVER else then
            raise ProviderError(
                f"host {pod['spec'].get('nodeName')} has not confirmed that it has stopped "
                f"pod {name}, {then}; if that host is off, run "
                f"`kubectl delete pod {name} -n {metadata['namespace']} --force`"
            )
        self._delete(f"{self._kubectl.pods}/{name}", metadata["uid"], gracePeriodSeconds=0)

    def _delete(self, path: str, uid: str, **options: int | str) -> Json | None:
        """Delete the object with this uid.  Return the server's answer, or None if it was gone."""
        body = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}}
        try:
            return self._kubectl.request("delete", path, body | options)
        except KubernetesRefused as refusal:
            is_replaced = refusal.reason == "Conflict" and uid in str(refusal)
            if refusal.reason == "NotFound" or is_replaced:
                return None
            raise

    def _get_object(self, path: str, name: str) -> Json | None:
        """Fetch the Kubernetes object `name` under the API `path`, or return None if missing."""
        try:
            return self._kubectl.request("get", f"{path}/{name}") if _NAME.fullmatch(name) else None
        except KubernetesRefused as refusal:
            if refusal.reason == "NotFound":
                return None
            raise

    def _machine_from_pod(self, pod: Json) -> Machine:
        """Convert Kubernetes' description of a pod to a `Machine`, the status used by providers."""
        machine = states.machine_status_from_pod(pod, self._kubectl.words, self._python)
        return replace(machine, tags=self._pod_tags(pod))

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Check the connection to the cluster, the permissions, and each group's pod manifest, for
        `doctor`.  If one of the first two checks fails, the rest are skipped.
        """
        _, context, namespace, _ = self._kubectl.target
        rights = _JOB_RIGHTS if self._wraps else _RIGHTS
        try:
            lacking = [right for right in rights if not self._kubectl.has_permission(right)]
        except ProviderError as error:
            return [failed_check("cluster", error, "correct that")]
        where = f"context {context}" if context else "the cluster of this pod"
        text = f"{where} answers, and pods go to namespace {namespace}"
        findings = [Finding("cluster", "ok", text)]
        if lacking:
            text = f"you may not {', '.join(lacking)} in namespace {namespace}"
            return [
                *findings,
                Finding("rights", "error", text, f"check `namespace`, or {ROLE_ADVICE}"),
            ]
        findings.append(Finding("rights", "ok", f"you may {', '.join(rights)}"))
        with suppress(ProviderError):
            if not self._kubectl.has_permission("list events"):
                text = "you may not list events, so a pod that lacks a volume waits without a cause"
                findings.append(Finding("events", "warning", text, ROLE_ADVICE))
        for group in groups:
            findings += self._diagnose_group(group)
        return findings

    def _diagnose_group(self, group: RunNodeGroupSpec) -> Iterator[Finding]:
        """Yield `doctor` findings on whether Kubernetes accepts the group's pod and has its GPUs.

        The pod or Job is only created in a dry run.
        """
        topic = f"pods of {group.group_id}"
        try:
            manifest = self._build_pod_or_job_manifest(
                f"cr-doctor-{os.urandom(6).hex()}", {}, group.shape, ()
            )
            made = self._kubectl.create_pod_or_job(manifest, "dryRun=All")
            if self._wraps:
                yield Finding(topic, "ok", "the server accepts a Job in a dry run, but sees no pod")
            else:
                text = "the server accepts a pod in a dry run, which pulls no image"
                yield Finding(topic, "ok", text)
                limit = _disk_limit(made)
                if limit and not _disk_limit(manifest):
                    text = f"the namespace evicts a pod with more than {limit} of files"
                    yield Finding(f"disk of {group.group_id}", "warning", text, "set `disk`")
        except Throttled as refusal:
            yield Finding(
                topic, "warning", str(refusal), "the group's nodes wait until there is capacity"
            )
        except ProviderError as error:
            yield failed_check(topic, error, "correct that")
            return
        if model := PodOptions.of(group.shape.options).resources.gpu_model:
            topic = f"GPUs of {group.group_id}"
            wanted = self._products.matching_labels(model)
            present = self._products.memory_by_gpu_product()
            if present is None:
                yield Finding(topic, "ok", f"its pods ask for a {PRODUCT} of {', '.join(wanted)}")
            elif fitting := sorted(present.keys() & wanted):
                yield Finding(topic, "ok", f"the cluster has {join_first_few(fitting)}")
            else:
                text = (
                    f"no node's label {PRODUCT} fits {model}; "
                    f"it has {join_first_few(sorted(present))}"
                )
                text = text if present else f"no node has the label {PRODUCT}"
                advice = "change `gpu`, or give only a number and a nodeSelector in `pod_template`"
                yield Finding(topic, "warning", text, advice)


def _disk_limit(pod: Json) -> str:
    """Return the ephemeral storage limit of the node's container in this pod, or "" if unset."""
    node_container = next(
        container for container in pod["spec"]["containers"] if container["name"] == CONTAINER
    )
    return str(node_container["resources"].get("limits", {}).get(DISK, ""))


def _warn_of_held_kueue_quota(metadata: Json) -> None:
    """After a pod is deleted, warn if Kueue, the Kubernetes job queue, may go on reserving quota
    for the pod's group.

    Kueue does that unless the pod is annotated as not retriable.  Earlier releases did not set that
    annotation, and a pod template can override it.
    """
    if is_in_kueue_group(metadata) and metadata.get("annotations", {}).get(RETRIABLE) != "false":
        group = {**metadata.get("labels", {}), **metadata.get("annotations", {})}[POD_GROUP]
        logger.warning(
            "Kueue may keep reserving quota for pod group {0} after its pods are deleted; "
            "to free that quota once the group has ended, run "
            "`kubectl delete workload {0} -n {1}`",
            group,
            metadata["namespace"],
        )


def _path_with_selector(path: str, tags: Mapping[str, str]) -> str:
    """Return the API `path` with a query that selects only the objects labelled with `tags`."""
    selector = ",".join(f"{key}={value}" for key, value in labels_from_tags(tags).items())
    return f"{path}?labelSelector={quote(selector)}"


def _has_labels(pod: Json, tags: Mapping[str, str]) -> bool:
    """Return whether the pod has a matching Kubernetes label for each key and value in `tags`."""
    return labels_from_tags(tags).items() <= dict(pod["metadata"].get("labels", {})).items()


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
        wrap_in_job: bool = False,
        python: str = "python3",
        state_dir: str = f"{VOLUME}/state",
        lost_after: timedelta | float = LOST_AFTER,
        unattended: timedelta | float | None = None,
        **others: Any,  # noqa: ANN401
    ) -> None:
        """Create the provider without connecting.  Durations are timedeltas or seconds.

        A missing `kubeconfig`, `context`, `namespace` or `server` is looked up now, as kubectl
        would.  `others` are the arguments of `MachinesProvider`.  Raises ValueError or
        ProviderError.
        """
        alone = max(checked_duration("lost_after", lost_after), checked_unattended(unattended))
        start = checked_duration("start_timeout", start_timeout, above=timedelta(0))
        self.machines = KubernetesMachines(
            resolve_target(os.fspath(kubeconfig or ""), context, namespace, server),
            python=python,
            alone=alone.total_seconds(),
            poll_interval=checked_duration("poll_interval", poll_interval).total_seconds(),
            start_timeout=start.total_seconds(),
            boot_of=self._boot_spec_for_tags,
            is_unused=self._has_never_run_command,
            wraps=wrap_in_job,
            file_of=self._run_state_file_path,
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
        self.machines.last_resorts_of = self._last_resorts_for_tags
        self._leases.orders.blame.needs_suspects = self.machines.needs_suspects

    def watch_demand(self, run_id: RunId, demand: NodeDemand) -> None:
        """Register `demand`, which tells whether a pod's task could move to another provider."""

        def has_other_providers(tags: Mapping[str, str]) -> bool:
            """Return whether the pod with these tags runs a job that lists several providers."""
            identity = self._ownership.identity_from_tags(tags)
            return identity is not None and job_has_several_providers(demand, identity.node)

        super().watch_demand(run_id, demand)
        self.machines.may_move = has_other_providers

    def start_bootstrap(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start the node's command in its pod, or reconnect to it.

        When the command ends, the report of its result includes the id of the pod's image.
        """
        _, name = self._task_machines.resolve_pool_machine(context.identity, session.lease_id)

        def report_with_image(seen: SessionObservation) -> None:
            """Pass an event on to the reconciler.  If the command has ended, add its image id."""
            if isinstance(seen, CommandEnded):
                seen = replace(seen, end=self.machines.with_image_id(name, seen.end))
            context.report(seen)

        super().start_bootstrap(session, replace(context, report=report_with_image))

    def stop_command(
        self, identity: AttemptIdentity, lease: LeaseFacts, life: int
    ) -> LifeEnd | None:
        """Stop the node's command, and return how it ended and with which image, if known."""
        _, name = self._task_machines.resolve_pool_machine(identity, lease.lease_id)
        end = super().stop_command(identity, lease, life)
        return end and self.machines.with_image_id(name, end)

    def _boot_spec_for_tags(self, tags: Mapping[str, str]) -> BootSpec | None:
        """Return the command settings of the node whose pod has these tags, or None if unknown."""
        identity = self._ownership.identity_from_tags(tags)
        spec = self._leases.records.get_or_blank(identity).spec if identity else None
        return spec.boot if spec else None

    def _last_resorts_for_tags(self, tags: Mapping[str, str]) -> Collection[str]:
        """Return the suspected hosts that the pod with these tags may use if no other is free."""
        identity = self._ownership.identity_from_tags(tags)
        return self._leases.records.get_or_blank(identity).last_resorts if identity else ()

    def _run_state_file_path(self, tags: Mapping[str, str], name: str) -> Path | None:
        """Return the path of a local file for data that must survive a restart of the reconciler.

        The path depends on `name`, and on the run that a pod's `tags` name.  Return None if the pod
        is not this user's.
        """
        identity = self._ownership.identity_from_tags(tags)
        return self._ownership.file_of_run(identity.run_id, name) if identity else None

    def _has_never_run_command(self, tags: Mapping[str, str]) -> bool:
        """Return whether no command can have started yet in the pod with these tags."""
        identity = self._ownership.identity_from_tags(tags)
        return identity is not None and self._leases.records.get_or_blank(identity).is_unused
