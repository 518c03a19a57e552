"""`wrap_in_job`: a Job makes the pod, for clusters that refuse pods without an owner.

The Job has the machine's name, and its first pod is the machine.  The Job may make another, as
after an eviction or a suspension.  That one lacks the files and the `setup`, so it is never used.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from time import monotonic

from msgspec.structs import replace

from cluster_reconciler.executors.machines import Machine
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.kubernetes.kubectl import ROLE_ADVICE, Kubectl
from cluster_reconciler.executors.providers.kubernetes.states import ASK_S, seconds_since, tags_of
from cluster_reconciler.executors.providers.kubernetes.template import Json
from cluster_reconciler.messages import WaitKind

RESTARTS_MAX = 1_000_000
"""A `backoffLimit` that is never reached.  Kubernetes counts each restart of a container or sidecar
against that limit, and then deletes the pod with its outputs.
"""


def job_manifest(pod: Json) -> Json:
    """Build the manifest of a Kubernetes Job that runs this pod.  The Job gets the pod's labels
    too, because job queues and cluster policies look for them there.
    """
    metadata = pod["metadata"]
    spec = pod["spec"]
    template = {"metadata": {k: v for k, v in metadata.items() if k != "name"}, "spec": spec}
    job_spec = {
        "backoffLimit": 0 if spec["restartPolicy"] == "Never" else RESTARTS_MAX,
        "podReplacementPolicy": "Failed",
        "template": template,
    }
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": job_spec}


class JobPodTracker:
    """Remembers each Kubernetes Job's first pod, to tell it from a replacement.  Also explains why
    a Job has no pod.  Calls must not overlap.
    """

    def __init__(
        self, kubectl: Kubectl, file_of: Callable[[Mapping[str, str], str], Path | None]
    ) -> None:
        """Create a tracker of Kubernetes Jobs.  The uid of each Job's first pod is saved for later
        reconcilers, in the file that `file_of(tags, name)` returns.
        """
        self._kubectl, self._file_of = kubectl, file_of
        self._refusals: dict[str, str] | None = {}
        """Why each Job's pod was last refused, by the Job's uid.  None if we may not list events.
        """
        self._asked_at = -math.inf

    def original_pod_uid(self, tags: Mapping[str, str], job: str, present: str) -> str:
        """Return the uid of this Kubernetes Job's original pod, so that a replacement pod can be
        recognized.

        `present` is the uid of the Job's current pod.  The first such uid is saved in a local file,
        because Kubernetes forgets the pods of a suspended Job.
        """
        if file := self._file_of(tags, f"pod-{job}"):
            with suppress(OSError):
                if file.exists():
                    return file.read_text() or present
                if present:
                    file.write_text(present)
        return present

    def forget(self, tags: Mapping[str, str], job: str) -> None:
        """Delete the file that records the first pod of a deleted Job."""
        if file := self._file_of(tags, f"pod-{job}"):
            with suppress(OSError):
                file.unlink()

    def machine_without_pod(self, job: Json) -> Machine:
        """Return the `Machine` for a Kubernetes Job whose pod has not been seen.  It is marked as
        ended if the Job has finished, and otherwise as waiting.
        """
        metadata = job["metadata"]
        status = job.get("status", {})
        machine = Machine(metadata["name"], metadata["name"], tags_of(job))
        ends = (
            condition for condition in status.get("conditions", ()) if condition["status"] == "True"
        )
        if any(condition["type"] in {"Complete", "Failed"} for condition in ends):
            return replace(machine, alive=False, cause="the pod of its Job was deleted or evicted")
        machine = replace(machine, is_queued=True, wait_kind=WaitKind.QUEUE)
        if job["spec"].get("suspend"):
            return replace(machine, waiting="its Job is suspended, as by a queue")
        if seconds_since(metadata["creationTimestamp"]) >= ASK_S:
            self._refresh_pod_creation_errors()
            if self._refusals is None:
                return replace(
                    machine, waiting=f"the pod of its Job; to see its events, {ROLE_ADVICE}"
                )
            if text := self._refusals.get(metadata["uid"]):
                error = self._kubectl.pod_refusal_error(text.removeprefix("Error creating: "))
                text = f"its Job cannot make its pod: {error}"
                return replace(machine, waiting=text, never_starts=error.error.needs_user)
        return replace(machine, waiting="the pod of its Job")

    def _refresh_pod_creation_errors(self) -> None:
        """Read the Kubernetes events again to learn why Jobs cannot create their pods."""
        if monotonic() < self._asked_at + ASK_S:
            return
        path = f"{self._kubectl.events}?fieldSelector=reason%3DFailedCreate"
        try:
            events = self._kubectl.request("get", path)["items"]
            events.sort(key=lambda event: event.get("lastTimestamp") or "")
            self._refusals = {e["involvedObject"].get("uid"): e.get("message") for e in events}
        except ProviderError as error:
            self._refusals = None if "forbidden" in str(error) else self._refusals
        self._asked_at = monotonic()
