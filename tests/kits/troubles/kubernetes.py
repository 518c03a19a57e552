"""The column of Kubernetes."""

import io
import json
import tarfile
import tempfile
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from tests.kits.schedulers.box import INSIDE
from tests.kits.schedulers.kubernetes_cluster import IMAGE, NAMESPACE, python_files
from tests.kits.troubles.site import NOT_RENTED, Impossible, Site
from tests.kits.troubles.stage import Stage, for_another_cpu

_BAD_HOST = "broken"
_REJECTION = {
    "phase": "Failed",
    "reason": "UnexpectedAdmissionError",
    "message": "Pod was rejected: Allocate failed due to no healthy devices present",
}


class Kubernetes(Site):
    """A machine is a pod, which is taken through the Eviction API."""

    kind = "kubernetes"
    taken_cause = "evicted"
    death_cause = "137.*memory"
    take_spot_while_booting = NOT_RENTED
    stop = Impossible("a pod that has ended never starts again, and its files are gone")
    move = Impossible("`kubectl exec` reaches a pod by its name, through the API server")

    def __init__(self, folder, cluster):
        super().__init__(folder)
        self._cluster, self._has_bad_host = cluster, False

    def open(self):
        shared = Path(tempfile.mkdtemp(prefix="stage-", dir=self._cluster.folder))
        self.stage = Stage(shared, f"{INSIDE}/{shared.name}")
        mount = {"name": "stage", "mountPath": self.stage.inside}
        spec = {
            "containers": [{"name": "node", "volumeMounts": [mount]}],
            "volumes": [{"name": "stage", "hostPath": {"path": self.stage.inside}}],
        }
        (self.project / "pod.yaml").write_text(json.dumps({"spec": spec}))
        self.provider["image"], self.group["pod_template"] = IMAGE, "pod.yaml"
        self._earlier = self._scheduled_pods()

    def _scheduled_pods(self):
        uids = "-ojsonpath={.items[*].involvedObject.uid}"
        return {
            *self._cluster.admin("get", "events", "--field-selector=reason=Scheduled", uids).split()
        }

    def machines(self):
        return len(self._scheduled_pods() - self._earlier)

    @contextmanager
    def outage(self):
        self._cluster.signal("api")
        try:
            yield
        finally:
            self._cluster.start_api()

    @contextmanager
    def take(self):
        self.take_for_good()
        yield

    def take_for_good(self):
        pods = self._cluster.pods()
        [name] = (name for name, pod in pods.items() if "deletionTimestamp" not in pod["metadata"])
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        eviction["deleteOptions"] = {"gracePeriodSeconds": 5}
        path = f"/api/v1/namespaces/{NAMESPACE}/pods/{name}/eviction"
        self._cluster.admin("create", "--raw", path, "-f-", stdin=json.dumps(eviction))
        return self.taken_cause

    def add_spare_machine(self):
        """The host has room for another pod."""

    def break_first_host(self):
        """Add a large, idle host, which the scheduler prefers.  `tend` plays its kubelet."""
        labels = {"kubernetes.io/hostname": _BAD_HOST}
        node = {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": _BAD_HOST, "labels": labels},
        }
        self._cluster.admin("create", "-f-", stdin=json.dumps(node))
        self.callback(self._cluster.admin, "delete", "node", _BAD_HOST)
        self._has_bad_host, self.group["cpus"] = True, 1

        def is_usable():
            self.tend()
            return not self._cluster.admin("get", "node", _BAD_HOST, "-ojsonpath={.spec.taints}")

        self._cluster.until(is_usable)
        return "no healthy devices"

    def tend(self):
        if not self._has_bad_host:
            return
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        size = {"cpu": "64", "memory": "512Gi", "pods": "110"}
        ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now}
        self._set_status("node", _BAD_HOST, capacity=size, allocatable=size, conditions=[ready])
        for name, pod in self._cluster.pods().items():
            if pod["spec"].get("nodeName") == _BAD_HOST and pod["status"]["phase"] == "Pending":
                self._set_status("pod", name, **_REJECTION)

    def _set_status(self, kind, name, **status):
        patch = json.dumps({"status": status})
        self._cluster.admin("patch", kind, name, "--subresource=status", "-p", patch)

    def break_all_machines(self):
        layer, program = io.BytesIO(), for_another_cpu()
        shell = tarfile.TarInfo("bin/sh")
        shell.size, shell.mode = len(program), 0o755
        with tarfile.open(fileobj=layer, mode="w") as tar:
            tar.addfile(shell, io.BytesIO(program))
        layers = python_files(), layer.getvalue()
        self.provider["image"] = self._cluster.add_image("localhost/foreign:1", *layers)
        return "exec format error"

    def break_machines_for_a_while(self):
        return self.stage.python_crashes()

    def ask_for_browser(self):
        config = json.loads(self._cluster.kubeconfig.read_text())
        plug_in = {"apiVersion": "client.authentication.k8s.io/v1", "interactiveMode": "Never"}
        config["users"][0]["user"] = {
            "exec": plug_in | {"command": str(self.stage.browser_login())}
        }
        (self.folder / "kubeconfig").write_text(json.dumps(config))
        self.variables["KUBECONFIG"] = str(self.folder / "kubeconfig")
