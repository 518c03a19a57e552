"""The pod of a node: the user's template, with the group's keys and our own parts merged in.

A node's `env` is not here.  It reaches the pod later, through the input of `kubectl exec`.

`restartPolicy` is `OnFailure` for a group with `outputs`, so that they survive a killed container.
The pods of a Kueue pod group are marked as not retriable, so that Kueue frees their quota once all
have ended.
"""

# ruff: noqa: S108  # the paths are those of a container

import json
import re
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from hashlib import sha256

from cluster_reconciler.executors.node.keeper.pod import VARIABLE
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.common.resources import ResourceOptions, Resources
from cluster_reconciler.executors.providers.gpus.key import matches_gpu_model
from cluster_reconciler.executors.providers.kubernetes import template
from cluster_reconciler.executors.providers.kubernetes.template import CONTAINER, Json
from cluster_reconciler.messages import DesiredNodeShape

PRODUCT = "nvidia.com/gpu.product"
VALUE = re.compile(r"[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?", re.ASCII)
"""Matches a valid value of a Kubernetes label."""

_KNOWN_PRODUCTS = {
    "Tesla-T4": 16,
    "Tesla-P100-PCIE-16GB": 16,
    "Tesla-V100-PCIE-16GB": 16,
    "Tesla-V100-PCIE-32GB": 32,
    "Tesla-V100S-PCIE-32GB": 32,
    "Tesla-V100-SXM2-16GB": 16,
    "Tesla-V100-SXM2-32GB": 32,
    "NVIDIA-A10": 24,
    "NVIDIA-A10G": 24,
    "NVIDIA-A30": 24,
    "NVIDIA-A40": 48,
    "NVIDIA-A100-PCIE-40GB": 40,
    "NVIDIA-A100-80GB-PCIe": 80,
    "NVIDIA-A100-SXM4-40GB": 40,
    "NVIDIA-A100-SXM4-80GB": 80,
    "NVIDIA-L4": 24,
    "NVIDIA-L40": 48,
    "NVIDIA-L40S": 48,
    "NVIDIA-H100-PCIe": 80,
    "NVIDIA-H100-80GB-HBM3": 80,
    "NVIDIA-H100-NVL": 94,
    "NVIDIA-H200": 141,
    "NVIDIA-H200-NVL": 141,
    "NVIDIA-GH200-480GB": 96,
    "NVIDIA-B200": 180,
    "NVIDIA-RTX-A4000": 16,
    "NVIDIA-RTX-A5000": 24,
    "NVIDIA-RTX-A6000": 48,
    "NVIDIA-RTX-6000-Ada-Generation": 48,
    "Quadro-RTX-6000": 24,
    "Quadro-RTX-8000": 48,
    "NVIDIA-GeForce-GTX-1080-Ti": 11,
    "NVIDIA-GeForce-RTX-2080-Ti": 11,
    "NVIDIA-GeForce-RTX-3090": 24,
    "NVIDIA-GeForce-RTX-4090": 24,
    "NVIDIA-GeForce-RTX-5090": 32,
}
"""Common values of the GPU product label, each with the GPU's memory in GB."""
_FACTS = ("product", "memory")
_PARTIAL_GPU = re.compile(r"(?i)\b(mig|shared)\b")
"""Matches GPU product labels that denote shared or partitioned (MIG) GPUs.  Such GPUs are used only
if the requested model asks for them.
"""
GPU, DISK = "nvidia.com/gpu", "ephemeral-storage"
POD_GROUP, RETRIABLE = "kueue.x-k8s.io/pod-group-name", "kueue.x-k8s.io/retriable-in-group"
MANAGED, GATE = "kueue.x-k8s.io/managed", "kueue.x-k8s.io/admission"
"""The names by which to recognise a pod that the Kueue job queue manages.  `MANAGED` is a label and
a finalizer.  `GATE` is the scheduling gate that holds the pod until Kueue admits it.
"""
TAGS = "cluster-reconciler/tags"
"""The annotation that holds a machine's tags as JSON, since labels cannot hold every value."""
AVOIDED = "cluster-reconciler/avoided-hosts"
"""The annotation that names the hosts which we, and not the pod's template, keep the pod off."""
VOLUME = "/cluster-reconciler"
"""The path at which each pod mounts the scratch volume for the node's files.  Any user can write
there, even if the root file system is read-only.
"""


class GpuProductLabels:
    """Finds the values of the Kubernetes GPU product label that match a GPU model.  Thread-safe.

    Node affinity needs exact values.  They come from a built-in list and, if the user is allowed to
    list nodes, from one request to the cluster.
    """

    def __init__(self, kubectl: Callable[..., str]) -> None:
        self._kubectl = kubectl
        self._lock = threading.Lock()
        self._has_asked = False
        self._present: dict[str, float] | None = None

    def matching_labels(self, model: str) -> list[str]:
        """Return the values of the GPU product label that match this GPU model.  Common values are
        included even if no Kubernetes node has them yet.
        """
        return gpu_product_label_values(model, (self.memory_by_gpu_product() or {}).items())

    def memory_by_gpu_product(self) -> dict[str, float] | None:
        """Return the GPU models on the cluster's hosts, each with its memory in MiB (0 if unknown).

        The keys are values of NVIDIA's GPU product label.  Return None if the user may not list
        Kubernetes nodes.
        """
        product, memory = (rf"{{.metadata.labels.nvidia\.com/gpu\.{fact}}}" for fact in _FACTS)
        output = f'--output=jsonpath={{range .items[*]}}{product} {memory}{{"\\n"}}{{end}}'
        with self._lock:
            if not self._has_asked:
                try:
                    text = self._kubectl("get", "nodes", f"--selector={PRODUCT}", output)
                    rows = re.findall(r"(?m)^(\S+) (\d*)", text)
                    self._present = {name: float(mib or 0) for name, mib in rows}
                except ProviderError as error:
                    if "forbidden" not in str(error).lower():
                        raise ProviderError(str(error), needs_user=error.error.needs_user) from None
                self._has_asked = True
            return self._present


def gpu_product_label_values(model: str, of_nodes: Iterable[tuple[str, float]] = ()) -> list[str]:
    """Return the values of the Kubernetes GPU product label that stand for the GPU `model`.

    Candidates come from a built-in table and from `of_nodes`, which lists the values found on the
    cluster's hosts, each with the GPU's memory in MiB (0 if unknown).  If none matches, likely
    spellings are guessed.
    """
    known = [*((name, gb * 1024.0) for name, gb in _KNOWN_PRODUCTS.items()), *of_nodes]
    values = {
        name
        for name, mib in known
        if matches_gpu_model(model, name, mib)
        and bool(_PARTIAL_GPU.search(name)) == bool(_PARTIAL_GPU.search(model))
    }
    written = re.sub(r"[^A-Za-z0-9._]+", "-", model).strip("-._")
    guessed = () if values else ("NVIDIA-", "NVIDIA-GeForce-", "Tesla-")
    values |= {
        written,
        *(start + spelling for start in guessed for spelling in (written, written.upper())),
    }
    return sorted(filter(VALUE.fullmatch, values))


class PodOptions(ResourceOptions, frozen=True):
    """The keys of `shape.options` that the Kubernetes provider uses."""

    pod_template: str = ""
    pod_disk_gb: str = ""


def labels_from_tags(tags: Mapping[str, str]) -> dict[str, str]:
    """Convert `tags`, the key-value pairs that identify a machine, to Kubernetes labels.

    A value that is invalid in a label is replaced by its hash.
    """
    return {
        key: text if VALUE.fullmatch(text) else sha256(text.encode()).hexdigest()[:32]
        for key, text in tags.items()
    }


def build_pod_manifest(
    name: str,
    tags: Mapping[str, str],
    shape: DesiredNodeShape,
    command: Sequence[str],
    products: Sequence[str],
    *,
    has_outputs: bool = False,
) -> Json:
    """Build the manifest of a node's pod.  Raises ValueError.

    `products` lists the acceptable GPU product labels, and is empty if any host will do.  With
    `has_outputs`, the container restarts after a failure, such as an out-of-memory kill under
    cgroup v2.  The reason is that outputs can only be fetched from a running container.
    """
    options = PodOptions.of(shape.options)
    pod = template.load_pod_template(options.pod_template or "{}")
    metadata = pod.get("metadata", {})
    spec = pod.get("spec", {})
    containers = spec.get("containers", [])
    main: Json = next(
        (container for container in containers if container["name"] == CONTAINER),
        {"name": CONTAINER},
    )
    # Run sidecars as init containers, which end with the node's container.  Ordinary containers
    # would keep the pod and its GPUs occupied.
    sidecars = [
        container | {"restartPolicy": "Always"} for container in containers if container is not main
    ]
    spec["initContainers"], spec["containers"] = (
        [*spec.get("initContainers", ()), *sidecars],
        [main],
    )
    spec["restartPolicy"] = "OnFailure" if has_outputs else "Never"
    command = [*command, f"{VOLUME}/{name}.wait"] if has_outputs else command
    # Keep Kubernetes from adding variables for each Service to the node's environment.  For
    # example, a Service named "redis" would set REDIS_PORT, which the command might use.
    spec.setdefault("enableServiceLinks", False)
    if "serviceAccountName" not in spec:
        spec.setdefault("automountServiceAccountToken", False)
    main["image"] = shape.image
    # Escape "$", because Kubernetes expands $(NAME) in a command.
    main["command"] = [word.replace("$", "$$") for word in command]
    main["env"] = [*main.get("env", ()), {"name": VARIABLE, "value": f"{VOLUME}/home"}]
    # Remove any custom `terminationMessagePath`, because the container's main process writes the
    # job's result to the default path.
    main.pop("terminationMessagePath", None)
    for container in (main, *spec["initContainers"]):
        container.setdefault("terminationMessagePolicy", "FallbackToLogsOnError")
    _add_resources(spec, main, options.resources, options.pod_disk_gb)
    _mount_scratch_volumes(spec, main)
    if products:
        _add_required_node_affinity(
            spec, "matchExpressions", {"key": PRODUCT, "operator": "In", "values": [*products]}
        )
    metadata |= {
        "name": name,
        "labels": metadata.get("labels", {}) | labels_from_tags(tags),
        "annotations": metadata.get("annotations", {}) | {TAGS: json.dumps(dict(tags))},
    }
    # Tell Kueue, the Kubernetes job queue, that this pod will not be replaced within its pod group.
    # Otherwise Kueue keeps the group's quota reserved after the pods have ended.
    if is_in_kueue_group(metadata):
        metadata["annotations"].setdefault(RETRIABLE, "false")
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def is_in_kueue_group(metadata: Json) -> bool:
    """Return whether the pod belongs to a Kueue pod group."""
    return POD_GROUP in {*metadata.get("labels", ()), *metadata.get("annotations", ())}


def protect_from_autoscalers(pod: Json, *, has_owner: bool) -> None:
    """Annotate the pod so that autoscalers do not evict it.

    The annotation for the Cluster Autoscaler is added only with `has_owner`, because that
    autoscaler spares pods without an owner anyway.
    """
    annotations = pod["metadata"]["annotations"]
    annotations.setdefault("karpenter.sh/do-not-disrupt", "true")
    if has_owner:
        annotations.setdefault("cluster-autoscaler.kubernetes.io/safe-to-evict", "false")


def _add_resources(spec: Json, container: Json, wanted: Resources, disk_gb: str) -> None:
    """Set the container's requests and limits for CPUs, memory, GPUs and disk.

    If the pod needs GPUs, also make its `spec` tolerate the taint of GPU hosts.
    """
    amounts = {
        "cpu": wanted.cpus and f"{round(wanted.cpus * 1000)}m",
        "memory": wanted.memory_bytes and f"{-(-wanted.memory_bytes // 1024)}Ki",
        GPU: wanted.gpus and str(wanted.gpus),
        DISK: disk_gb and f"{disk_gb}Gi",
    }
    resources = container.setdefault("resources", {})
    for side in ("requests", "limits"):
        resources[side] = dict(resources.get(side, {})) | {k: v for k, v in amounts.items() if v}
    tolerations = spec.setdefault("tolerations", [])
    if wanted.gpus and not any(toleration.get("key") == GPU for toleration in tolerations):
        tolerations.append({"key": GPU, "operator": "Exists", "effect": "NoSchedule"})


def _mount_scratch_volumes(spec: Json, container: Json) -> None:
    """Mount scratch volumes in the pod's container: one for the reconciler's files, and one at
    /dev/shm.  If the root file system is read-only, mount a third at /tmp.

    /dev/shm is replaced because the default 64 MB is too small for PyTorch's data loader.
    """
    folders: dict[str, Json] = {VOLUME: {}, "/dev/shm": {"medium": "Memory"}}
    if container.get("securityContext", {}).get("readOnlyRootFilesystem"):
        folders["/tmp"] = {}
    mounts = container.setdefault("volumeMounts", [])
    taken = {str(mount.get("mountPath")).rstrip("/") for mount in mounts}
    for path, options in folders.items():
        if path not in taken:
            name = "cluster-reconciler" + path.removeprefix(VOLUME).replace("/", "-")
            mounts.append({"name": name, "mountPath": path})
            spec.setdefault("volumes", []).append({"name": name, "emptyDir": options})


def exclude_hosts(pod: Json, hosts: Collection[str]) -> None:
    """Edit the pod's manifest so that Kubernetes never schedules it on these hosts.

    The node affinity is required, not preferred: a broken host is usually idle, so the scheduler
    would pick it despite a preference.  There is one `matchFields` entry per host, because
    Kubernetes allows only one value in each.
    """
    for host in hosts:
        expression = {"key": "metadata.name", "operator": "NotIn", "values": [host]}
        _add_required_node_affinity(pod["spec"], "matchFields", expression)


def prefer_other_hosts(pod: Json, hosts: Collection[str]) -> None:
    """Edit the pod's manifest so that it goes to these hosts only if no other has capacity.

    Excluding a host that is only suspected would leave the pod pending if no other host exists.
    The highest weight outweighs the scheduler's default preference for an idle host.
    """
    if hosts:
        others = [{"key": "metadata.name", "operator": "NotIn", "values": [host]} for host in hosts]
        affinity = pod["spec"].setdefault("affinity", {}).setdefault("nodeAffinity", {})
        key = "preferredDuringSchedulingIgnoredDuringExecution"
        preference = {"weight": 100, "preference": {"matchFields": others}}
        affinity[key] = [*(affinity.get(key) or ()), preference]


def _add_required_node_affinity(spec: Json, kind: str, expression: Json) -> None:
    """Restrict the pod `spec` to hosts that match `expression`.  `kind` is "matchExpressions" or
    "matchFields".

    Kubernetes accepts a host that matches any one term of the node affinity, so the expression is
    added to every term.
    """
    affinity = spec.setdefault("affinity", {}).setdefault("nodeAffinity", {})
    required = affinity.setdefault("requiredDuringSchedulingIgnoredDuringExecution", {})
    required["nodeSelectorTerms"] = [
        term | {kind: [*term.get(kind, ()), expression]}
        for term in required.get("nodeSelectorTerms") or [{}]
    ]
