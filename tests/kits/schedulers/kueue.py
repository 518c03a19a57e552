"""A stand-in for Kueue's handling of one pod group, on a real cluster.

It follows pkg/controller/jobs/pod/pod_controller.go of Kueue.  The group is admitted once it is
whole.  A failed pod keeps its finalizer until it is replaced or the group has finished, and a pod
beyond the group's size is deleted.  It has no webhook, so the template brings the gate.
"""

import json
import threading
from contextlib import contextmanager

FINALIZER, GROUP = "kueue.x-k8s.io/managed", "kueue.x-k8s.io/pod-group-name"


def group_template(size):
    return {
        "metadata": {
            "labels": {"kueue.x-k8s.io/queue-name": "gpus", GROUP: "train"},
            "annotations": {"kueue.x-k8s.io/pod-group-total-count": str(size)},
        },
        "spec": {"schedulingGates": [{"name": "kueue.x-k8s.io/admission"}]},
    }


@contextmanager
def kueue(cluster, size):
    """Yields the names of the pods that it has deleted as too many."""
    has_ended, excess = threading.Event(), []

    def patch(pod, **parts):
        words = "patch", "pod", pod["metadata"]["name"], "--type=merge", "-p", json.dumps(parts)
        cluster.admin(*words, check=False)

    def release(pods):
        for pod in pods:
            patch(pod, metadata={"finalizers": None})

    def reconcile():
        pods = sorted(cluster.pods().values(), key=lambda pod: pod["metadata"]["creationTimestamp"])
        phases = [pod["status"]["phase"] for pod in pods]
        notes = [pod["metadata"]["annotations"] for pod in pods]
        is_final = any(one.get("kueue.x-k8s.io/retriable-in-group") == "false" for one in notes)
        is_idle = {*phases} <= {"Succeeded", "Failed"}
        if phases.count("Succeeded") == size or (is_final and is_idle):
            release(pods)
            return
        active = [pod for pod in pods if _is_runnable_or_succeeded(pod)]
        for pod in active[size:]:
            excess.append(pod["metadata"]["name"])
            cluster.admin("delete", "pod", excess[-1], check=False)
        if len(active) >= size:
            release(pod for pod in pods if pod not in active)
            for pod in active[:size]:
                if pod["spec"].get("schedulingGates"):
                    patch(pod, metadata={"finalizers": [FINALIZER]}, spec={"schedulingGates": None})

    def serve():
        while not has_ended.wait(0.5):
            reconcile()

    (thread := threading.Thread(target=serve)).start()
    try:
        yield excess
    finally:
        has_ended.set()
        thread.join()
        release(cluster.pods().values())


def _is_runnable_or_succeeded(pod):
    is_withdrawn = "deletionTimestamp" in pod["metadata"] and "nodeName" not in pod["spec"]
    return not is_withdrawn and pod["status"]["phase"] != "Failed"
