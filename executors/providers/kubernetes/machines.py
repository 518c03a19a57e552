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

from cluster_reconciler.executors.durations import duration
from cluster_reconciler.executors.fleet import Demand, lists_providers
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.machines import Address, Machine, Pace, Throttled, Traits
from cluster_reconciler.executors.node.loop import FOREVER
from cluster_reconciler.executors.provider import BootstrapContext, ProviderError
from cluster_reconciler.executors.providers.common.first_process import (
    first_command,
    unused_timeout,
)
from cluster_reconciler.executors.providers.common.node_spec import is_job, time_to_finish
from cluster_reconciler.executors.providers.kubernetes import states
from cluster_reconciler.executors.providers.kubernetes.jobs import FirstPods, wrapped
from cluster_reconciler.executors.providers.kubernetes.kubeconfig import KubernetesTarget, find
from cluster_reconciler.executors.providers.kubernetes.kubectl import (
    REQUEST_S,
    ROLE,
    Creator,
    Kubectl,
    KubernetesRefused,
)
from cluster_reconciler.executors.providers.kubernetes.manifest import (
    DISK,
    POD_GROUP,
    PRODUCT,
    RETRIABLE,
    VOLUME,
    PodOptions,
    Products,
    is_in_group,
    keep_off,
    labels_of,
    manifest_of,
    protect,
)
from cluster_reconciler.executors.providers.kubernetes.scale_ups import ScaleUps
from cluster_reconciler.executors.providers.kubernetes.states import START_S, Starts
from cluster_reconciler.executors.providers.kubernetes.template import CONTAINER, Json
from cluster_reconciler.executors.providers.remote.agent.runner import LOST_AFTER
from cluster_reconciler.executors.providers.remote.provider import MachinesProvider
from cluster_reconciler.executors.renting import Finding, failed_check
from cluster_reconciler.executors.text import some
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
ALONE = "cluster-reconciler/seconds-alone"
"""The name of the pod annotation that records for how many seconds the pod keeps running without a
reconciler.  A later reconciler reads it, because its own `unattended` setting may be shorter.
"""

_NAME = re.compile(r"[a-z0-9][a-z0-9.-]*")
_RIGHTS = ("create pods", "get pods", "list pods", "delete pods", "create pods/exec")
_JOB_RIGHTS = ("create jobs", "get jobs", "list jobs", "delete jobs", *_RIGHTS[1:])


class _Known(Struct):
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
        )
        self._python, self._alone, self._boot_of = python, alone, boot_of
        self.finishes_jobs: Callable[[], bool] = bool
        self.may_move: Callable[[Mapping[str, str]], bool] = lambda _tags: False
        """A callback that returns whether the pod with these tags has other providers to go to."""
        self._is_unused = is_unused
        self._kubectl = Kubectl(target)
        self._creator = Creator(self._kubectl)
        self._wraps = wraps
        self._jobs = FirstPods(self._kubectl, file_of)
        self._starts = Starts(self._kubectl, start_timeout, self._give_up)
        self._scale_ups = ScaleUps(self._kubectl)
        self._known: dict[str, _Known] = {}
        self._has_seen_all = False
        self._lock = threading.Lock()
        self._products = Products(self._kubectl.text)

    def create(self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape) -> str:
        """Create a pod or a Job, and return its name."""
        return self.create_avoiding(name, tags, shape, ())

    def create_avoiding(
        self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape, hosts: Collection[str]
    ) -> str:
        """Create a pod or a Job that stays off these hosts, and return its name.  Safe to
        repeat."""
        manifest = self._manifest(name, tags, shape, hosts)
        try:
            uid = self._creator.create(manifest, PodOptions.of(shape.options).pod_template)
        except KubernetesRefused as refusal:
            if refusal.reason != "AlreadyExists":
                raise
            earlier = self._look_up(name)
            if earlier is None:
                raise
            if not earlier.machine.alive or earlier.machine.tags != tags:
                reason = f"an earlier {manifest['kind'].lower()} still has the name {name}"
                raise ProviderError(reason, Disposition.ATTEMPT_ENDING) from None
            return name
        made = _Known(uid, Machine(name, name, tags), monotonic(), is_job=self._wraps)
        made.pod = None if self._wraps else (name, uid)
        with self._lock:
            self._known[name] = made
        return name

    def _manifest(
        self, name: str, tags: Mapping[str, str], shape: DesiredNodeShape, hosts: Collection[str]
    ) -> Json:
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
        keep_off(pod, hosts)
        if is_job(boot):
            protect(pod, has_owner=self._wraps)
        return wrapped(pod) if self._wraps else pod

    def list(self, tags: Mapping[str, str]) -> Sequence[Machine]:
        """List the pods and Kubernetes Jobs that have these tags, as `Machine` objects.

        A pod that has vanished from Kubernetes stays in this list until `destroy` is called, so
        that the caller can still see why it ended.
        """
        began = monotonic()
        pods = self._pods(tags)
        jobs = {job["metadata"]["uid"]: job for job in self._jobs_with(tags)}
        owners: dict[tuple[str, str], Sequence[Json]] = {
            (job["metadata"]["name"], uid): () for uid, job in jobs.items()
        }
        for pod in sorted(pods, key=lambda pod: pod["metadata"].get("creationTimestamp", "")):
            owners[states.owner_of(pod)] = *owners.get(states.owner_of(pod), ()), pod
        listed = {}
        for (name, uid), its_pods in owners.items():
            with self._lock:
                known = self._known.get(name)
                if known is None or known.uid != uid:
                    is_news = known is None or (known.since < began and name not in listed)
                    its_tags = states.tags_of(its_pods[0] if its_pods else jobs[uid])
                    known = _Known(uid, Machine(name, name, its_tags), monotonic())
                    if not is_news:  # Another object has this name now.
                        continue
                    self._known[name] = known
            listed[name] = self._take(known, jobs.get(uid), its_pods)
        gone = []
        with self._lock:
            for name, known in [*self._known.items()]:
                is_due = known.since < began and tags.items() <= known.machine.tags.items()
                if is_due and name not in listed:
                    if known.deleted_at is None:
                        listed[name] = known.machine = states.vanished(known.machine)
                    else:
                        del self._known[name]
                    gone.append(known)
        for known in gone:
            self._forget(known)
        return [machine for machine in listed.values() if tags.items() <= machine.tags.items()]

    def _take(self, known: _Known, job: Json | None, pods: Sequence[Json]) -> Machine:
        """Work out a node's current status from its Kubernetes Job, if any, and its pods.  Store
        the status in the cache entry `known`, and return it.

        `pods` must be sorted oldest first.
        """
        last = known.machine
        by_uid = {pod["metadata"]["uid"]: pod for pod in pods}
        known.is_job = known.uid not in by_uid
        oldest = next(iter(by_uid), "")
        if not known.first_pod:
            first = self._jobs.first_pod(last.tags, known.uid, oldest) if known.is_job else oldest
            known.first_pod = first
        if known.first_pod and not pods and last.alive:  # A later listing may have found that pod.
            again = (pod for pod in self._pods(last.tags) if states.owner_of(pod)[1] == known.uid)
            by_uid = {pod["metadata"]["uid"]: pod for pod in again}
        pod = by_uid.get(known.first_pod) or by_uid.get(oldest)
        known.pod = (pod["metadata"]["name"], pod["metadata"]["uid"]) if pod else None
        known.has_labels = pod is None or _has_labels(pod, last.tags)
        if pod is not None and known.first_pod in by_uid:
            known.image_id = known.image_id or states.image_id_of(pod)
            machine = self._starts.judged(pod, self._machine(pod))
            if machine.is_queued and self.may_move(machine.tags):
                machine = self._scale_ups.judged(pod, machine)
        elif job is not None and not known.first_pod:
            machine = self._jobs.without_pod(job)
        else:
            machine = states.vanished(last)
        if job is not None and job["spec"].get("suspend") and not machine.alive:
            machine = replace(machine, cause="its Job was suspended, as when a queue preempts it")
        if known.is_job:
            is_over = job is None and all(map(states.is_only_held, pods))
            machine = replace(machine, is_over=is_over)
        known.machine = machine
        return machine

    def with_image_id(self, name: str, end: LifeEnd) -> LifeEnd:
        """Add the image that the machine's pod was listed with to the end of a command in it."""
        known = self._known.get(name)
        if known is None or not known.image_id:
            return end
        return replace(end, software=replace(end.software or Software(), image_id=known.image_id))

    def _forget(self, known: _Known) -> None:
        self._starts.forget(known.first_pod)
        if known.is_job:
            self._jobs.forget(known.machine.tags, known.uid)

    def _jobs_with(self, tags: Mapping[str, str]) -> Sequence[Json]:
        """Return the Kubernetes Jobs with these tags.  The request is skipped if `wrap_in_job` is
        off and no known pod belongs to a Job.
        """
        if not (self._wraps or any(known.is_job for known in self._known.copy().values())):
            return ()
        path = _selected(self._kubectl.jobs, tags)
        jobs: Sequence[Json] = self._kubectl.ask("get", path)["items"]
        return jobs

    def _pods(self, tags: Mapping[str, str]) -> Sequence[Json]:
        """Return the pods with these tags, even if someone has removed their labels.

        A label selector would miss such pods, so the whole namespace is listed in three cases: on
        the first call, when a live pod seems to be gone, and while a known pod has no labels.
        """
        with self._lock:
            known = [k for k in self._known.values() if tags.items() <= k.machine.tags.items()]
        if self._has_seen_all and all(entry.has_labels or entry.machine.is_over for entry in known):
            path = _selected(self._kubectl.pods, tags)
            pods: Sequence[Json] = self._kubectl.ask("get", path)["items"]
            alive = [entry for entry in known if entry.machine.alive and entry.deleted_at is None]
            if {entry.pod[1] for entry in alive if entry.pod} <= {
                p["metadata"]["uid"] for p in pods
            }:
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
        name, uid = states.owner_of(pod)
        known = self._known.get(name)
        return known.machine.tags if known and known.uid == uid else states.tags_of(pod)

    def _is_original(self, pod: Json) -> bool:
        """Return whether we created this pod, as opposed to a copy such as `kubectl debug` makes.

        A pod's command line contains a key derived from its name.  In a copy, the key and the name
        do not match.
        """
        key = first_command(self._python, states.owner_of(pod)[0], 0)[-2]
        return any(key in container.get("command", ()) for container in pod["spec"]["containers"])

    def address(self, machine: str) -> Address | None:
        """Return the address of the machine's pod, or None if it has none.

        `MachinesProvider` does not call this, because `list` already returns the addresses.
        """
        known = self._look_up(machine)
        return known.machine.address if known else None

    def _look_up(self, name: str) -> _Known | None:
        """Ask the server for our pod or Job of this name.  Return None if there is none."""
        job = self._get(self._kubectl.jobs, name) if self._wraps else None
        if tags := states.tags_of(job or self._get(self._kubectl.pods, name) or {}):
            self.list(tags)
        return self._known.get(name) if tags else None

    def destroy(self, machine: str) -> bool:
        """Delete the pod or Job, and return whether it is gone.

        The request includes the uid, so a late request cannot delete a newer object of the same
        name.
        """
        known = self._known.get(machine) or self._look_up(machine)
        if known is None:
            return True
        # Process 1 does not get a TERM that comes while it is still loading.
        soon = {"gracePeriodSeconds": 1} if self._is_unused(known.machine.tags) else {}
        had_job, pod = self._remove(known, **soon)
        if not had_job and (pod is None or states.is_only_held(pod)):
            with self._lock:
                self._known.pop(machine, None)
            self._forget(known)
            return True
        if pod is not None and known.deleted_at is None:
            _warn_of_quota(pod["metadata"])
        known.deleted_at = known.deleted_at or monotonic()
        if pod is not None and monotonic() > known.deleted_at + OVERDUE_S:
            self._force_if_due(pod)
        return False

    def _remove(self, known: _Known, **options: int) -> tuple[bool, Json | None]:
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

    def _give_up(self, name: str) -> None:
        if known := self._known.get(name):
            self._remove(known, gracePeriodSeconds=1)

    def _alone_of(self, tags: Mapping[str, str]) -> float:
        """Return the seconds for which the pod with these tags may keep running its command without
        a reconciler.
        """
        job = time_to_finish(self._boot_of(tags)) if self.finishes_jobs() else 0.0
        return min(max(self._alone, job), FOREVER)

    def _force_if_due(self, pod: Json) -> None:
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
        self._delete(f"{self._kubectl.pods}/{name}", metadata["uid"], gracePeriodSeconds=0)

    def _delete(self, path: str, uid: str, **options: int | str) -> Json | None:
        """Delete the object with this uid.  Return the server's answer, or None if it was gone."""
        body = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": uid}}
        try:
            return self._kubectl.ask("delete", path, body | options)
        except KubernetesRefused as refusal:
            is_replaced = refusal.reason == "Conflict" and uid in str(refusal)
            if refusal.reason == "NotFound" or is_replaced:
                return None
            raise

    def _get(self, path: str, name: str) -> Json | None:
        try:
            return self._kubectl.ask("get", f"{path}/{name}") if _NAME.fullmatch(name) else None
        except KubernetesRefused as refusal:
            if refusal.reason == "NotFound":
                return None
            raise

    def _machine(self, pod: Json) -> Machine:
        machine = states.machine_of(pod, self._kubectl.words, self._python)
        return replace(machine, tags=self._tags(pod))

    def diagnose(self, groups: Sequence[RunNodeGroupSpec]) -> Sequence[Finding]:
        """Check the connection to the cluster, the permissions, and each group's pod manifest, for
        `doctor`.  If one of the first two checks fails, the rest are skipped.
        """
        _, context, namespace, _ = self._kubectl.target
        rights = _JOB_RIGHTS if self._wraps else _RIGHTS
        try:
            lacking = [right for right in rights if not self._kubectl.may(right)]
        except ProviderError as error:
            return [failed_check("cluster", error, "correct that")]
        where = f"context {context}" if context else "the cluster of this pod"
        text = f"{where} answers, and pods go to namespace {namespace}"
        findings = [Finding("cluster", "ok", text)]
        if lacking:
            text = f"you may not {', '.join(lacking)} in namespace {namespace}"
            return [*findings, Finding("rights", "error", text, f"check `namespace`, or {ROLE}")]
        findings.append(Finding("rights", "ok", f"you may {', '.join(rights)}"))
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
            manifest = self._manifest(f"cr-doctor-{os.urandom(6).hex()}", {}, group.shape, ())
            made = self._kubectl.create_one(manifest, "dryRun=All")
            if self._wraps:
                yield Finding(topic, "ok", "the server accepts a Job in a dry run, but sees no pod")
            else:
                text = "the server accepts one in a dry run, which pulls no image"
                yield Finding(topic, "ok", text)
                limit = _disk_limit(made)
                if limit and not _disk_limit(manifest):
                    text = f"the namespace evicts a pod with more than {limit} of files"
                    yield Finding(f"disk of {group.group_id}", "warning", text, "set `disk`")
        except Throttled as refusal:
            yield Finding(topic, "warning", str(refusal), "its nodes wait until there is room")
        except ProviderError as error:
            yield failed_check(topic, error, "correct that")
            return
        if model := PodOptions.of(group.shape.options).resources.gpu_model:
            topic = f"GPUs of {group.group_id}"
            wanted = self._products.of(model)
            present = self._products.present()
            if present is None:
                yield Finding(topic, "ok", f"its pods ask for a {PRODUCT} of {', '.join(wanted)}")
            elif fitting := sorted(present.keys() & wanted):
                yield Finding(topic, "ok", f"the cluster has {some(fitting)}")
            else:
                text = f"no node's label {PRODUCT} fits {model}; it has {some(sorted(present))}"
                text = text if present else f"no node has the label {PRODUCT}"
                advice = "change `gpu`, or give only a number and a nodeSelector in `pod_template`"
                yield Finding(topic, "warning", text, advice)


def _disk_limit(pod: Json) -> str:
    node_container = next(
        container for container in pod["spec"]["containers"] if container["name"] == CONTAINER
    )
    return str(node_container["resources"].get("limits", {}).get(DISK, ""))


def _warn_of_quota(metadata: Json) -> None:
    """After a pod is deleted, warn if Kueue, the Kubernetes job queue, may go on reserving quota
    for the pod's group.

    Kueue does that unless the pod is annotated as not retriable.  Earlier releases did not set that
    annotation, and a pod template can override it.
    """
    if is_in_group(metadata) and metadata.get("annotations", {}).get(RETRIABLE) != "false":
        group = {**metadata.get("labels", {}), **metadata.get("annotations", {})}[POD_GROUP]
        logger.warning(
            "Kueue may keep the quota of pod group {0}; once it has ended, run "
            "`kubectl delete workload {0} -n {1}`",
            group,
            metadata["namespace"],
        )


def _selected(path: str, tags: Mapping[str, str]) -> str:
    selector = ",".join(f"{key}={value}" for key, value in labels_of(tags).items())
    return f"{path}?labelSelector={quote(selector)}"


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
        wrap_in_job: bool = False,
        python: str = "python3",
        state_dir: str = f"{VOLUME}/state",
        lost_after: timedelta | float = LOST_AFTER,
        unattended: timedelta | float = 0,
        **others: Any,  # noqa: ANN401
    ) -> None:
        """Create the provider without connecting.  Durations are timedeltas or seconds.

        A missing `kubeconfig`, `context`, `namespace` or `server` is looked up now, as kubectl
        would.  `others` are the arguments of `MachinesProvider`.  Raises ValueError or
        ProviderError.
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
            wraps=wrap_in_job,
            file_of=self._file_of,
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

    def watch_demand(self, run_id: RunId, demand: Demand) -> None:  # noqa: ARG002
        """Use `demand` to learn which jobs list several providers."""

        def may_move(tags: Mapping[str, str]) -> bool:
            identity = self._ownership.identity(tags)
            return identity is not None and lists_providers(demand, identity.node)

        self.machines.may_move = may_move

    def start_bootstrap(self, session: BootstrapSessionSpec, context: BootstrapContext) -> None:
        """Start or attach to the node, and report its pod's image with the command's end."""
        _, name = self._task_machines.of(context.identity, session.lease_id)

        def report(seen: SessionObservation) -> None:
            if isinstance(seen, CommandEnded):
                seen = replace(seen, end=self.machines.with_image_id(name, seen.end))
            context.report(seen)

        super().start_bootstrap(session, replace(context, report=report))

    def stop_command(
        self, identity: AttemptIdentity, lease: LeaseFacts, life: int
    ) -> LifeEnd | None:
        """Stop the node's command, and return how it ended and with which image, if known."""
        _, name = self._task_machines.of(identity, lease.lease_id)
        end = super().stop_command(identity, lease, life)
        return end and self.machines.with_image_id(name, end)

    def _boot_of(self, tags: Mapping[str, str]) -> BootSpec | None:
        identity = self._ownership.identity(tags)
        spec = self._leases.records.of(identity).spec if identity else None
        return spec.boot if spec else None

    def _file_of(self, tags: Mapping[str, str], name: str) -> Path | None:
        identity = self._ownership.identity(tags)
        return self._ownership.file_of_run(identity.run_id, name) if identity else None

    def _is_unused(self, tags: Mapping[str, str]) -> bool:
        identity = self._ownership.identity(tags)
        return identity is not None and self._leases.records.of(identity).is_unused
