"""A real Kubernetes cluster of one node, `box`, with containerd.

    with Kubernetes(folder) as cluster:
        cluster.environment      # `kubectl` on PATH, and a KUBECONFIG of `alice`
        cluster.admin("delete", "pod", name)
        cluster.pods(), cluster.add_namespace("other"), cluster.signal("api"), cluster.start_api()

`alice` has only the role of examples/kubernetes-role.yaml, in the namespace `lab` of her context
`test`.  `IMAGE` has busybox and Python; `BARE_IMAGE` has no Python.  The node has 2 CPUs or more, and
says that it has four `nvidia.com/gpu`.  The programs are looked for in KUBERNETES_BIN, or in
/opt/kubernetes/bin.  `python -m tests.kits.schedulers.kubernetes_cluster FOLDER` keeps one for trials.
"""

import io
import json
import os
import secrets
import shlex
import subprocess
import tarfile
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

from tests.kits.docker.engines import lacking, need, root_files
from tests.kits.schedulers.box import ADDRESS, INSIDE, NETWORK, USER, Box, keep

IMAGE, BARE_IMAGE, NAMESPACE = "localhost/python:1", "localhost/busybox:1", "lab"
BIN = Path(os.environ.get("KUBERNETES_BIN", "/opt/kubernetes/bin"))
ROLE = Path(__file__).parents[3] / "examples" / "kubernetes-role.yaml"

_ADMIN = f"--kubeconfig={INSIDE}/admin.json"
_CONTROL = f"{_ADMIN} --leader-elect=false --secure-port=0"
_API = f"""
{BIN}/kube-apiserver --etcd-servers=http://127.0.0.1:2379 --watch-cache=false
 --bind-address=127.0.0.1 --advertise-address={ADDRESS} --authorization-mode=RBAC
 --tls-cert-file={INSIDE}/crt --tls-private-key-file={INSIDE}/key --token-auth-file={INSIDE}/tokens
 --service-account-issuer=test --service-account-key-file={INSIDE}/key
 --service-account-signing-key-file={INSIDE}/key --service-cluster-ip-range=198.18.1.0/24
"""
_CONTROLLERS = (
    "serviceaccount,resourcequota,namespace,root-ca-cert-publisher,nodelifecycle,"
    "job,garbagecollector"
)
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
    "protectKernelDefaults": True, "cgroupsPerQOS": False, "enforceNodeAllocatable": [],
    "failSwapOn": False, "oomScoreAdj": 0, "makeIPTablesUtilChains": False,
    "volumePluginDir": "/run/flex", "authorization": {"mode": "AlwaysAllow"},
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "evictionHard": {"memory.available": "10Mi"}, "imageGCHighThresholdPercent": 100,
}  # fmt: skip
_CONTAINERD = f"""
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{BARE_IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "{INSIDE}/cni" }}
"""
_SYSCTLS = {"kernel/panic": 10, "kernel/panic_on_oops": 1, "vm/overcommit_memory": 1}
"""A kubelet insists on these, so it is shown plain files in their place."""


class Kubernetes(Box):
    def __init__(self, folder):
        need("containerd", "ctr", "runc", "busybox", "openssl", "/usr/lib/cni/bridge")
        if not (BIN / "kubelet").exists():
            lacking(f"Kubernetes is not installed in {BIN}; see docs/tests.md")
        super().__init__(folder, [BIN.parent])
        with ExitStack() as undo:
            undo.callback(self.close)
            self._start_control_plane()
            self._start_node()
            undo.pop_all()
        self.add_client("kubectl", f"-n {BIN}/kubectl")
        self.kubeconfig = self.folder / f"{USER}.json"
        self.environment = {
            "PATH": f"{self.clients}:{os.environ['PATH']}",
            "KUBECONFIG": str(self.kubeconfig),
        }

    def _start_control_plane(self):
        self.start("etcd", f"{BIN}/etcd --data-dir /run/etcd")
        self.run(*shlex.split(
            f"openssl req -x509 -newkey rsa:2048 -nodes -keyout {INSIDE}/key -out {INSIDE}/crt "
            "-subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        ))  # fmt: skip
        tokens = {name: secrets.token_hex(16) for name in ("admin", USER)}
        self.write("tokens", f"{tokens['admin']},admin,1,system:masters\n{tokens[USER]},{USER},2\n")
        for name, token in tokens.items():
            self.write(f"{name}.json", json.dumps(self._kubeconfig(name, token)))
        self.write("containerd.toml", _CONTAINERD)
        ipam = {"type": "host-local", "subnet": NETWORK}
        network = {"cniVersion": "0.4.0", "name": "t", "type": "bridge", "bridge": "br0"}
        self.write("cni/net.conf", json.dumps({**network, "ipam": ipam}))
        self.start("containerd", f"containerd --config {INSIDE}/containerd.toml")
        self.start("api", _API)
        self.add_image(BARE_IMAGE, root_files(), _temporary_folder())
        self.add_image(IMAGE, python_files())
        self.until(self.is_up)
        self.start("scheduler", f"{BIN}/kube-scheduler {_CONTROL}")
        own = f"--flex-volume-plugin-dir=/run/flex --controllers={_CONTROLLERS}"
        self.start("controllers", f"{BIN}/kube-controller-manager {_CONTROL} {own}")

    def _kubeconfig(self, name, token):
        authority = self.run("base64", "-w0", f"{INSIDE}/crt")
        server = {"server": "https://127.0.0.1:6443", "certificate-authority-data": authority}
        context = {"cluster": "test", "user": name, "namespace": NAMESPACE}
        return {
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": name, "user": {"token": token}}],
            "contexts": [{"name": "test", "context": context}],
        }  # fmt: skip

    def _start_node(self):
        for name, value in _SYSCTLS.items():
            file = self.write(name.replace("/", "."), f"{value}\n")
            self.run("mount", "--bind", file, f"/proc/sys/{name}")
        self.write("kubelet.json", json.dumps(_KUBELET))
        self.start_kubelet()
        self.add_namespace(NAMESPACE)
        self.until(lambda: " Ready " in self.admin("get", "nodes", check=False))
        gpus = dict.fromkeys(("capacity", "allocatable"), {"nvidia.com/gpu": "4"})  # noqa: RUF024
        patch = json.dumps({"status": gpus})
        self.admin("patch", "node", "box", "--subresource=status", "-p", patch)
        self.until(lambda: not self.admin("get", "node", "box", "-ojsonpath={.spec.taints}"))

    def start_kubelet(self):
        own = f"--node-ip={ADDRESS} --node-labels=nvidia.com/gpu.product=NVIDIA-A100-SXM4-80GB"
        self.start("kubelet", f"{BIN}/kubelet {_ADMIN} {own} --config={INSIDE}/kubelet.json")

    def start_api(self):
        """After `signal("api")`."""
        self.start("api", _API)
        self.until(self.is_up)

    def is_up(self):
        return self.admin("get", "--raw=/readyz", check=False) == "ok"

    def admin(self, *words, check=True, stdin=""):
        """Runs kubectl with all rights, in `NAMESPACE`."""
        return self.run(BIN / "kubectl", _ADMIN, *words, check=check, stdin=stdin)

    def add_namespace(self, name):
        """`alice` gets her role there."""
        self.admin("create", "namespace", name)
        self.admin("apply", "-n", name, "-f-", stdin=ROLE.read_text())
        role = "--role=cluster-reconciler"
        self.admin("create", "rolebinding", USER, "-n", name, role, f"--user={USER}")
        self.until(lambda: self.admin("get", "serviceaccount", "default", "-n", name, check=False))

    def pods(self):
        """Of all namespaces, by their names."""
        items = json.loads(self.admin("get", "pods", "--all-namespaces", "-ojson"))["items"]
        return {pod["metadata"]["name"]: pod for pod in items}

    def kill_container(self):
        """As cgroup v2 does for a lack of memory.  Version 1 kills only the largest process."""
        [pod] = self.pods().values()
        container = pod["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
        self.run("ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", container)

    def clear(self):
        """Removes all Jobs, pods, quotas and limits."""
        kinds = "jobs,pods,resourcequotas,limitranges"
        self.admin("delete", kinds, "--all", "-A", "--grace-period=1")

    def add_image(self, name, *layers, **config):
        """`layers` are tars.  `config` is such as `User="1000"`."""
        files = {f"{number}.tar": layer for number, layer in enumerate(layers)}
        manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": [*files]}]
        digests = [f"sha256:{sha256(layer).hexdigest()}" for layer in layers]
        image = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "os": "linux", "rootfs": {"type": "layers", "diff_ids": digests},
            "config": {"Cmd": ["sleep", "inf"], "Env": ["PATH=/usr/bin:/bin"], **config},
        }  # fmt: skip
        files |= {"manifest.json": json.dumps(manifest).encode()}
        files |= {"config.json": json.dumps(image).encode()}
        with tarfile.open(self.folder / "image.tar", "w") as tar:
            for path, data in files.items():
                entry = tarfile.TarInfo(path)
                entry.size = len(data)
                tar.addfile(entry, io.BytesIO(data))
        self.until(lambda: "Server:" in self.run("ctr", "version", check=False))
        self.run("ctr", "-n", "k8s.io", "images", "import", f"{INSIDE}/image.tar")
        (self.folder / "image.tar").unlink()
        return name


def _temporary_folder():
    data, folder = io.BytesIO(), tarfile.TarInfo("tmp")
    folder.type, folder.mode = tarfile.DIRTYPE, 0o1777
    with tarfile.open(fileobj=data, mode="w") as tar:
        tar.addfile(folder)
    return data.getvalue()


def python_files():
    """A tar of busybox, /tmp and the system's Python with the libraries that it loads."""
    library = Path("/usr/lib", Path("/usr/bin/python3").resolve().name)
    programs = ["/usr/bin/python3", *library.glob("lib-dynload/*.so")]
    needed = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False).stdout
    paths = {word for word in needed.split() if word[0] == "/" and word[-1] != ":"}
    paths = sorted({*paths, "/usr/bin/python3", str(library)})
    above = sorted({str(one) for path in paths for one in Path(path).parents[:-1]})
    left_out = ["--exclude=config-3*", "--exclude=test"]
    tar = ["tar", "-ch", *left_out, "--no-recursion", *above, "--recursion", *paths]
    python, data = subprocess.run(tar, capture_output=True, check=True).stdout, io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as whole:
        for layer in (root_files(), _temporary_folder(), python):
            with tarfile.open(fileobj=io.BytesIO(layer)) as part:
                for entry in part:
                    whole.addfile(entry, part.extractfile(entry) if entry.isreg() else None)
    return data.getvalue()


if __name__ == "__main__":
    keep(Kubernetes)
