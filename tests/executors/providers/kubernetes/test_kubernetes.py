"""A user's whole tasks on a real cluster, with the least role."""

import json
import os
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from http.client import HTTPConnection
from pathlib import Path
from unittest import SkipTest

import pytest
from msgspec.structs import replace

from cluster_reconciler import (
    Cluster,
    ClusterShape,
    DesiredNodeShape,
    Group,
    KubernetesProvider,
    ProviderError,
)
from cluster_reconciler.executors.conformance import Subject, check
from cluster_reconciler.executors.providers.kubernetes import departures, kubeconfig, states
from cluster_reconciler.executors.providers.kubernetes.machines import KubernetesMachines
from cluster_reconciler.executors.providers.remote.machines.unfit_hosts import RecentlyFailedHosts
from tests.kits.conformance.hung_agent import check_destroy_beside_hung_calls
from tests.kits.conformance.shares import OF_A_KIND, OF_A_MACHINE, others
from tests.kits.ports import free_port
from tests.kits.schedulers.kubernetes_cluster import BARE_IMAGE, IMAGE
from tests.kits.schedulers.kubernetes_kit import JOB, PROGRAM, SERVICE, project_on
from tests.kits.service_addresses import service_addresses
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.server


proof = pytest.mark.proof

RESTRICTED = {
    "securityContext": {
        "runAsNonRoot": True, "runAsUser": 1000, "seccompProfile": {"type": "RuntimeDefault"},
    },
}  # fmt: skip
LOCKED = {
    "allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}  # fmt: skip


@pytest.fixture
def project(kubernetes, tmp_path):
    with project_on(kubernetes, tmp_path) as made:
        yield made


def uids(cluster):
    return {pod["metadata"]["uid"] for pod in cluster.pods().values()}


def test_a_job_runs_end_to_end_under_the_restricted_pod_security_standard(project):
    project.cluster.add_namespace("strict")
    project.cluster.admin("label", "ns", "strict", "pod-security.kubernetes.io/enforce=restricted")
    (project.folder / "job.sh").write_text(
        "echo $(cat prepared) $(id -u) $FROM_TEMPLATE >out\n"
        "dd if=/dev/zero of=/dev/shm/batch bs=1M count=70 || exit\n"
        "mkdir ~/.cache && test ${USER:?} || exit\n"
        "mktemp && ! touch /x && test ! -e /var/run/secrets/kubernetes.io\n"
    )
    job = f"{JOB}\ncopy = '.'\nsetup = 'echo set up >prepared'\ncommand = 'sh job.sh'\n"
    job += "outputs = ['out']\ncount = 2\ncpus = 0.1\nmemory = '200m'\ngpu = 'A100 80GB:2'"
    project.write(provider="namespace = 'strict'", My_job=job)
    assert "violates PodSecurity" in project.run("doctor", code=1)
    own = {"name": "node", "env": [{"name": "FROM_TEMPLATE", "value": "yes"}]}
    sidecar = {"name": "helper", "image": BARE_IMAGE, "securityContext": LOCKED}
    sidecar["command"] = ["sh", "-c", "trap exit TERM; sleep 1000 & wait"]
    template = project.template(
        containers=[sidecar, own | {"securityContext": LOCKED}], **RESTRICTED
    )
    project.write(provider=f"namespace = 'strict'\n{template}", My_job=job)
    assert "NVIDIA-A100-SXM4-80GB" in project.run("doctor")
    assert not project.cluster.pods()

    project.run("up")

    outputs = [path.read_text() for path in project.folder.glob("outputs/My_job-*/out")]
    assert outputs == ["set up 1000 yes\n"] * 2
    assert not project.cluster.pods()

    # and a result knows its image and its template
    origin = project.run("origin", "outputs/My_job-0", "--json")
    assert re.search(r'"image_id": ?"\S*sha256:[0-9a-f]{64}"', origin)
    assert "pod_template" not in project.run("results")
    own["env"][0]["value"] = "no"
    template = project.template(containers=[sidecar, own])
    project.write(provider=f"namespace = 'strict'\n{template}", My_job=job)
    assert "pod_template has changed" in project.run("results")


def test_pods_can_connect_to_each_other_and_receive_secrets_that_are_absent_from_the_pod_manifests(
    project,
):
    secret = project.env["TOKEN"] = "s3cret-" + os.urandom(8).hex()
    project.write(
        server="command = 'echo $TOKEN >index.html; exec httpd -f -p 8000'\n"
        "env = { TOKEN = 'env:TOKEN' }\nready = { port = 8000 }",
        client="command = 'wget -qO got $SERVER:8000 && echo fetched; exec sleep 1000'\n"
        "env = { SERVER = 'address:server-0' }",
    )

    project.up()
    project.says("| fetched")

    assert secret not in json.dumps(project.cluster.pods())
    assert not Subject(None).has_process(secret)
    assert project.run("exec", "client-0", "--", "cat", "got") == f"{secret}\n"
    address = service_addresses(project.run("status", "--json"))["server-0"]
    assert project.run("exec", "client-0", "--", "wget", "-qO-", address) == f"{secret}\n"


def test_a_run_stays_in_its_namespace_when_the_user_switches_the_context(project):
    project.write("unattended = '5m'", w=SERVICE)
    project.up()
    project.says("| started")
    before = uids(project.cluster)

    project.kill()
    with project.editing_kubeconfig() as config:
        config["contexts"][0]["context"]["namespace"] = "default"
        config["contexts"].append({"name": "new", "context": {"cluster": "none", "user": "none"}})
        config["current-context"] = "new"
    project.env["KUBECONFIG"] = "/none"
    project.up()

    project.shows('"converged":true')
    assert uids(project.cluster) == before
    assert "when the reconciler restarts" not in project.run("status")
    assert "providers" not in project.run("apply", "--yes")
    assert project.run("exec", "w-0", "--", "echo", "reached") == "reached\n"
    assert project.run("logs", "w-0").count("started") == 1
    project.kill()
    project.run("down")
    assert not project.cluster.pods()


def test_an_unschedulable_pod_is_reported_with_its_cause_and_removed_by_the_down_command(project):
    project.write(big=f"{SERVICE}\ngpu = 'H100'")

    project.up()

    project.shows("Unschedulable", "nvidia.com/gpu.product")
    project.run("down")
    assert not project.cluster.pods()


def test_a_pod_that_runs_out_of_memory_is_reported_with_that_cause(project):
    project.write(
        hungry="memory = '80m'\ncommand = 'test -e ate && exec sleep 1000; touch ate; "
        'python3 -c "b = bytes(1) * 2**28"\'',
    )

    project.up()

    project.says("ran out of memory")
    project.run("down")
    assert not project.cluster.pods()


def test_a_job_that_exits_0_after_a_workers_oom_kill_has_failed(project):
    command = "dd if=/dev/zero of=/dev/null bs=300M count=1 & wait"
    top = "allow = ['hidden-failure']"
    project.write(top, w=f"restart = 'never'\nmemory = '80m'\ncommand = '{command}'")

    project.up()

    assert project.process.wait(DEADLINE_S) == 5
    assert "ran out of memory" in project.said()


HUNGRY = """restart = 'on-failure'
memory = '80m'
outputs = ['steps']
setup = 'touch /installed'
command = '''test -e /installed || exit 9; test -e steps && echo $STEP >>steps && exit
echo saved >steps; python3 -c "b = bytes(1) * 2**28" || true; echo ate; exec sleep 1000'''
"""


def until_restarted(cluster):
    path = "-ojsonpath={.items[*].status.containerStatuses[*].restartCount}"
    cluster.until(lambda: cluster.admin("get", "pods", path) == "1")


@proof
def test_a_kubernetes_job_resumes_from_its_checkpoint_after_an_oom_kill(project):
    project.write(w=HUNGRY + "env = { STEP = 'second' }")
    project.up()
    project.says("| ate")

    project.cluster.kill_container()

    assert project.process.wait(DEADLINE_S) == 0
    assert "its pod ran out of memory (the limit is 80Mi)" in project.said()
    assert (project.folder / "outputs/w-0/steps").read_text() == "saved\nsecond\n"
    assert not project.cluster.pods()


def test_a_job_whose_container_was_killed_while_no_reconciler_ran_resumes_from_its_checkpoint(
    project,
):
    project.write("unattended = '5m'", w=HUNGRY + "env = { STEP = 'second' }")
    project.up()
    project.says("| ate")
    project.kill()
    project.cluster.kill_container()
    until_restarted(project.cluster)

    project.up()

    assert project.process.wait(DEADLINE_S) == 0
    assert "ran out of memory" in project.said(), project.said()
    assert (project.folder / "outputs/w-0/steps").read_text() == "saved\nsecond\n"


def test_a_pod_left_without_a_reconciler_times_out_even_if_its_container_was_killed_and_restarted(
    project,
):
    clock, keys = project.stepped_clock()
    project.write("unattended = '1h'", keys, w=HUNGRY + "fetch_timeout = '2h'")
    project.up()
    project.says("| ate")

    project.kill()
    project.cluster.kill_container()

    until_restarted(project.cluster)
    phase = "get", "pods", "-ojsonpath={.items[*].status.phase}"
    clock.advance_until(lambda: project.cluster.admin(*phase) == "Succeeded", step=NEVER_S)
    [pod] = project.cluster.pods().values()
    assert "no reconciler was there" in states.machine_status_from_pod(pod, (), "python3").cause
    assert "no reconciler was there for 10800 s" in str(pod["status"])


def test_a_short_outage_of_the_kubernetes_api_server_restarts_nothing(project):
    outage(project, seconds=0)


@proof
@pytest.mark.timeout(300)
def test_a_one_minute_api_server_outage_restarts_no_node_of_a_foreground_run(project):
    outage(project, seconds=60)


def outage(project, seconds):
    project.write(w="count = 2\ncommand = 'echo started; echo $$ >>pids; exec sleep 1000'")
    project.up()
    project.says("| started", 2)
    before = uids(project.cluster)

    project.cluster.signal("api")
    time.sleep(seconds)
    project.cluster.start_api()

    for node in ("w-0", "w-1"):
        words = "exec", node, "--", "sh", "-c", "kill -0 $(cat pids) && echo lives $(wc -l <pids)"
        until(lambda: project.run(*words, code=None) == "lives 1\n", node)
    assert uids(project.cluster) == before and project.said().count("| started") == 2


def subject():
    """Each law has its own provider, and a listing costs kubectl 0.14 s of processor time."""
    shape = DesiredNodeShape(image=IMAGE, options={"join_after": "0.2"})
    return Subject(
        lambda: KubernetesProvider(unattended=60, poll_interval=1.5), shape, DEADLINE_S, 0.5
    )


@pytest.fixture
def hasty(monkeypatch):
    """The kit sleeps for this time, which matters only if the answer to an order is lost."""
    monkeypatch.setattr(KubernetesMachines, "settle_time", timedelta(seconds=0.3))


@pytest.fixture
def patient(monkeypatch):
    """Keep a busy kubelet from being reported as a dead host, which has a test of its own.

    A reconciler asks again after that error, but to the kit every error breaks a law.
    """
    monkeypatch.setattr(f"{KubernetesMachines.__module__}.OVERDUE_S", DEADLINE_S)


def check_at_once(laws):
    """A law that is skipped fails here."""

    def one(law):
        given = subject()
        if law == "list_compares_every_tag":
            given = replace(given, make=lambda: KubernetesProvider().machines)
        try:
            check(law, given)
        except SkipTest as skipped:
            raise AssertionError(f"{law}: {skipped}") from None

    with ThreadPoolExecutor(4) as pool:
        [*pool.map(one, laws)]


@pytest.mark.timeout(900)
@pytest.mark.usefixtures("hasty", "patient")
@pytest.mark.parametrize(
    "laws",
    [
        pytest.param([*OF_A_KIND, *OF_A_MACHINE], id="of pods"),
        pytest.param(others(OF_A_KIND, OF_A_MACHINE), id="of shared code", marks=proof),
    ],
)
def test_kubernetes_provider_passes_the_checks_required_of_every_provider(kubernetes, laws):
    check_at_once(laws)

    assert not kubernetes.pods()


@pytest.mark.usefixtures("hasty", "patient")
def test_a_machine_is_destroyed_although_a_stop_and_an_earlier_destroy_hang(kubernetes):
    check_destroy_beside_hung_calls(subject())

    assert not kubernetes.pods()


@proof
def test_pods_waiting_because_the_gpu_quota_is_used_up_do_not_block_pods_of_other_groups(project):
    project.cluster.admin("create", "quota", "gpus", "--hard=requests.nvidia.com/gpu=1")
    wait = "command = 'echo started; until test -e go; do sleep 0.1; done'"
    project.write(trial=f"{JOB}\ncount = 2\ngpu = 1\n{wait}", web=SERVICE)
    project.up()
    project.shows("the quota gpus is used up")
    project.says("| started", 2)

    for number in (1, 2):
        project.says("| started", number + 1)
        node = re.findall(r"(trial-\d) +\| started", project.said())[-1]
        project.run("exec", node, "--", "touch", "go", code=None)

    assert project.process.wait(DEADLINE_S) == 0
    assert "failed" not in project.said() and not project.cluster.pods()


@proof
@pytest.mark.parametrize(
    ("keys", "spec", "cause"),
    [
        (f"image = '{BARE_IMAGE}'", {}, "has no Python 3.8 or later"),
        ("image = 'localhost/empty:1'", {}, "has no /bin/sh"),
        (f"image = '{BARE_IMAGE}'\noutputs = ['o']", {}, "has no Python 3.8 or later"),
        ("image = 'localhost/empty:1'\noutputs = ['o']", {}, "has no /bin/sh"),
        ("image = 'localhost/Capital'", {}, "correct `image`"),
        ("gpu = 2", {}, "the quota gpus is too small for one node"),
        ("", {"tolerationz": []}, 'unknown field "spec.tolerationz"'),
        ("", {"priorityClassName": "none"}, "no PriorityClass with name none"),
        ("", {"containers": [{"name": "node", "envFrom": [{"secretRef": {"name": "hub"}}]}]},
         'secret "hub" not found'),
        ("", {"volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]},
         'persistentvolumeclaim "data" not found'),
        *((keys, {"initContainers": [
            {"name": "get", "image": IMAGE, "command": ["sh", "-c", "echo no data; exit 3"]}]},
         "code 3: no data (in 3 pods)") for keys in ("", "outputs = ['o']")),
    ],
)  # fmt: skip
def test_up_command_ends_with_the_cause_if_no_pod_can_start(project, keys, spec, cause):
    project.cluster.add_image("localhost/empty:1", bytes(1024))
    project.cluster.admin("create", "quota", "gpus", "--hard=requests.nvidia.com/gpu=1")
    project.write(w=f"{JOB}\ncount = 3\ncommand = 'true'\n{keys}\n{project.template(**spec)}")

    project.up()

    assert project.process.wait(DEADLINE_S) != 0
    assert cause in project.said() and not project.cluster.pods()


@proof
def test_a_pod_waits_for_an_unpullable_image_and_starts_once_the_image_exists(project):
    project.write(image="localhost/late:1", w=SERVICE)
    project.up()
    project.shows("the image localhost/late:1 cannot be pulled")

    project.cluster.run("ctr", "-n", "k8s.io", "images", "tag", IMAGE, "localhost/late:1")

    project.says("| started")


@proof
def test_a_pod_with_a_missing_volume_is_deleted_at_start_timeout_and_recreated_by_the_restart_command(
    project,
):
    template = project.template(
        containers=[{"name": "node", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        volumes=[{"name": "v", "configMap": {"name": "late"}}],
    )
    project.write(provider="start_timeout = '20s'", w=f"{SERVICE}\ngpu = 4\n{template}", b=SERVICE)
    project.up()
    project.shows('configmap \\"late\\" not found')

    project.shows("deleted to free its host")
    project.cluster.until(lambda: len(project.cluster.pods()) == 1)
    project.cluster.admin("create", "configmap", "late")
    assert "deleted to free its host" in project.run("status", code=None)
    project.run("restart", "w-0")

    project.says("| started", 2)


@proof
@pytest.mark.parametrize("more", [{}, {"credentialPluginPolicy": "DenyAll"}])
def test_a_new_reconciler_keeps_a_pod_despite_interfering_default_flags_in_kuberc(project, more):
    options = {"delete": "interactive", "create": "edit", "get": "watch", "exec": "tty"}
    defaults = [
        {"command": verb, "options": [{"name": name, "default": "true"}]}
        for verb, name in options.items()
    ]
    kuberc = {"apiVersion": "kubectl.config.k8s.io/v1beta1", "kind": "Preference"}
    (folder := Path.home() / ".kube").mkdir(exist_ok=True)
    (folder / "kuberc").write_text(json.dumps(kuberc | {"defaults": defaults} | more))
    plain = subprocess.run(["kubectl", "delete", "--raw=/none"], capture_output=True, check=False)
    assert b"--interactive" in plain.stderr
    project.write("unattended = '5m'", w=SERVICE)
    project.up()
    project.says("| started")
    before = uids(project.cluster)

    project.kill()
    project.up()

    project.shows('"converged":true')
    assert uids(project.cluster) == before
    project.run("down")
    assert not project.cluster.pods()


@proof
def test_a_new_reconciler_keeps_a_pod_whose_labels_were_removed(project):
    project.write("unattended = '5m'", w=SERVICE)
    project.up()
    project.says("| started")
    before, [(name, pod)] = uids(project.cluster), project.cluster.pods().items()

    project.cluster.admin("label", "pod", name, *(f"{key}-" for key in pod["metadata"]["labels"]))
    project.kill()
    project.up()

    project.shows('"converged":true')
    assert uids(project.cluster) == before
    project.run("down")
    assert not project.cluster.pods()


def test_a_kubeconfig_that_names_another_server_is_refused_until_the_run_has_ended(project):
    project.write("unattended = '5m'", w=SERVICE)
    project.up()
    project.says("| started")
    before = uids(project.cluster)

    project.kill()
    with project.editing_kubeconfig() as config:
        config["clusters"][0]["cluster"]["server"] += "/other"
    assert "but the pods of this run belong on" in project.run("up", code=None)
    project.kubeconfig.write_text(project.cluster.kubeconfig.read_text())
    project.up()

    project.shows('"converged":true')
    assert uids(project.cluster) == before
    project.run("down")
    assert not project.cluster.pods()
    with project.editing_kubeconfig() as config:
        config["clusters"][0]["cluster"]["server"] += "/other"
    assert "belong on" not in project.run("up", code=None)


def test_an_evicted_job_resumes_from_its_outputs_in_a_new_pod(project):
    project.write(
        w="restart = 'on-failure'\noutputs = ['steps']\nstop_time = '50s'\ncommand = '''"
        "test -e steps && echo second >>steps && exit\n"
        "trap 'echo saved >steps; exit 1' TERM; echo started; sleep 1000 & wait'''"
    )
    project.up()
    project.says("| started")
    [(name, pod)] = project.cluster.pods().items()
    assert pod["spec"]["terminationGracePeriodSeconds"] == 170
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    path = f"--raw=/api/v1/namespaces/lab/pods/{name}/eviction"

    project.cluster.admin("create", path, "-f-", stdin=json.dumps(eviction))

    project.says("its pod was evicted from box")
    assert project.process.wait(DEADLINE_S) == 0
    assert (project.folder / "outputs/w-0/steps").read_text() == "saved\nsecond\n"


@pytest.mark.parametrize("how", ["--wait=false", pytest.param("--force", marks=proof)])
def test_deletion_of_a_runs_only_pod_is_detected_and_the_pod_is_replaced(project, how):
    project.write(w=SERVICE)
    project.up()
    project.says("| started")

    project.cluster.admin("delete", "pod", *project.cluster.pods(), how)

    project.says("its pod was deleted")
    project.says("| started", 2)
    project.run("down")
    assert not project.cluster.pods()


def test_pods_end_without_a_reconciler_and_gc_removes_them(project):
    sidecar = {"name": "helper", "image": BARE_IMAGE}
    clock, keys = project.stepped_clock(containers=[sidecar], terminationGracePeriodSeconds=1)
    project.write("unattended = '1h'", keys, w=SERVICE)
    project.up()
    project.says("| started")

    project.kill()

    def has_ended():
        return [pod["status"]["phase"] for pod in project.cluster.pods().values()] == ["Failed"]

    clock.advance_until(has_ended, step=NEVER_S)
    assert "no reconciler was there for 3600 s" in str(project.cluster.pods())
    shutil.rmtree(Path(os.environ["XDG_STATE_HOME"], "cluster-reconciler", "runs"))
    assert "w-0" in project.run("gc", "cluster.toml", "--yes")
    assert not project.cluster.pods()


@pytest.mark.timeout(300)
def test_a_pod_on_an_unresponsive_host_is_force_deleted_only_after_its_command_stops(project):
    template = project.template(terminationGracePeriodSeconds=1)
    marker = f"1000.{os.getpid()}"
    service = f"command = 'echo started; exec sleep {marker}'\nstop_time = '1s'"
    project.write(provider=f"lost_after = '20s'\n{template}", w=service)
    project.up()
    project.says("| started")
    [old] = project.cluster.pods()

    project.cluster.signal("kubelet")
    try:
        project.cluster.admin("delete", "pod", old, "--wait=false")
        project.shows(f"kubectl delete pod {old} -n lab --force")
        assert [*project.cluster.pods()] == [old]
        project.cluster.until(lambda: old not in project.cluster.pods(), takes_s=150)
        assert not subject().has_process(marker)
    finally:
        project.cluster.start_kubelet()

    project.says("| started", 2)


@proof
def test_expired_kubernetes_credentials_are_reported_and_restart_no_node(project):
    project.write(w=SERVICE)
    project.up()
    project.says("| started")
    with project.editing_kubeconfig() as config:
        token, config["users"][0]["user"]["token"] = config["users"][0]["user"]["token"], "old"

    project.run("scale", "w=2", "--no-wait", code=None)
    project.shows("log in to the cluster again")
    assert "log in to the cluster again" in project.run("doctor", code=1)
    with project.editing_kubeconfig() as config:
        config["users"][0]["user"]["token"] = token

    project.says("| started", 2)
    assert len(re.findall(r"w-0 +\| started", project.said())) == 1


@proof
def test_pods_support_cp_and_port_forward(project):
    service = "command = 'echo started; exec httpd -f -p 8000'\nready = { port = 8000 }"
    project.write(w=service)
    project.up()
    project.shows('"converged":true')
    (project.folder / "data").write_bytes(data := os.urandom(3_000_000))

    project.run("cp", "data", "w-0:index.html")
    project.run("cp", "w-0:index.html", "back")
    assert (project.folder / "back").read_bytes() == data
    port = free_port()
    words = [*PROGRAM, "port-forward", "w-0", f"{port}:8000"]
    with subprocess.Popen(words, cwd=project.folder, env=project.env) as forward:
        try:
            until(lambda: fetched(port) == data, "the page arrives")
        finally:
            forward.terminate()


@proof
def test_editing_the_pod_template_replaces_the_pod_when_up_runs_with_the_watch_flag(project):
    project.write(w=f"{SERVICE}\n{project.template()}")
    project.up("--watch")
    project.shows('"converged":true')

    project.template(nodeSelector={"kubernetes.io/hostname": "box"})

    project.says("1 replaced")
    project.says("| started", 2)
    [pod] = project.cluster.pods().values()
    assert pod["spec"]["nodeSelector"] == {"kubernetes.io/hostname": "box"}


def fetched(port):
    with (
        suppress(OSError),
        closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection,
    ):
        connection.request("GET", "/")
        return connection.getresponse().read()
    return None


@proof
def test_a_reconciler_in_a_pod_uses_its_service_account(kubernetes, tmp_path, monkeypatch):
    kubernetes.admin("create", "serviceaccount", "driver")
    role = "--role=cluster-reconciler", "--serviceaccount=lab:driver"
    kubernetes.admin("create", "rolebinding", "driver", *role)
    (tmp_path / "token").write_text(kubernetes.admin("create", "token", "driver").strip())
    (tmp_path / "namespace").write_text("lab")
    shutil.copy(kubernetes.folder / "crt", tmp_path / "ca.crt")
    monkeypatch.setattr(kubeconfig, "ACCOUNT", tmp_path)
    monkeypatch.delenv("KUBECONFIG")
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "6443")
    group = Group("w", provider="kubernetes", image=IMAGE, command="exec sleep 1000")

    with Cluster.start(ClusterShape(groups=[group]), providers=[KubernetesProvider()]) as cluster:
        cluster.wait_converged(timeout=DEADLINE_S)
        assert len(kubernetes.pods()) == 1

    assert not kubernetes.pods()


def test_an_invalid_pod_does_not_fail_the_other_pods_created_in_the_same_batch(kubernetes):
    def order(name, **options):
        try:
            return machines.create(name, {"n": name}, DesiredNodeShape(IMAGE, options=options))
        except ProviderError as error:
            return str(error)

    kubernetes.admin("create", "quota", "gpus", "--hard=requests.nvidia.com/gpu=1")
    kubernetes.until(lambda: "used" in kubernetes.admin("get", "quota", "gpus", "-ojson"))
    with closing(KubernetesProvider()) as provider, ThreadPoolExecutor(8) as pool:
        machines = provider.machines
        orders = [pool.submit(order, name) for name in ("a", "b", "b", "Wrong", "c")]
        large = pool.submit(order, "large", gpu="2")
        *made, wrong, last = (one.result() for one in orders)
        assert [*made, last] == ["a", "b", "b", "c"]
        assert '"Wrong" is invalid' in wrong and "too small" in large.result()


def test_destroying_an_already_deleted_pod_does_not_delete_a_new_pod_of_the_same_name(kubernetes):
    with closing(KubernetesProvider()) as provider:
        machines = provider.machines
        machines.create("a", {"n": "a"}, DesiredNodeShape(IMAGE))

        kubernetes.admin("delete", "pod", "a", "--grace-period=1")
        kubernetes.admin("run", "a", f"--image={IMAGE}")

        assert machines.destroy("a")
        assert "deletionTimestamp" not in kubernetes.pods()["a"]["metadata"]


def test_a_pod_reports_its_host_and_is_not_scheduled_on_avoided_hosts(kubernetes):
    with closing(KubernetesProvider()) as provider:
        machines, shape = provider.machines, DesiredNodeShape(IMAGE, options={"gpu": "A100"})

        machines.create_avoiding("a", {"n": "a"}, shape, ["other", "another"])
        kubernetes.until(lambda: machines.list({"n": "a"})[0].host)
        host = machines.list({"n": "a"})[0].host
        machines.create_avoiding("b", {"n": "b"}, shape, ["other", host])

        assert host == kubernetes.pods()["a"]["spec"]["nodeName"]
        kubernetes.until(lambda: "affinity" in str(kubernetes.pods()["b"]["status"]))
        assert "nodeName" not in kubernetes.pods()["b"]["spec"]


def test_a_pending_pod_stops_excluding_a_host_that_has_left(kubernetes, monkeypatch):
    # given a user who may list nodes, and a job that avoids `bad` and finds no other host
    monkeypatch.setattr(departures, "ASK_MAX_S", 0)
    monkeypatch.setattr(RecentlyFailedHosts, "hosts_to_avoid", lambda *_: {"bad", "long-gone"})
    job = Group("w", provider="kubernetes", image=IMAGE, command="true", restart="never")
    bad = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "bad"}}

    def affinities():
        return [json.dumps(pod["spec"].get("affinity")) for pod in kubernetes.pods().values()]

    with ExitStack() as undo:
        kubernetes.admin("create", "clusterrole", "nodes", "--verb=list", "--resource=nodes")
        kubernetes.admin(
            "create", "clusterrolebinding", "nodes", "--clusterrole=nodes", "--user=alice"
        )
        undo.callback(kubernetes.admin, "delete", "clusterrole,clusterrolebinding", "nodes")
        kubernetes.admin("create", "-f-", stdin=json.dumps(bad))
        undo.callback(kubernetes.admin, "delete", "node", "bad", "--ignore-not-found")
        kubernetes.admin("cordon", "box")
        undo.callback(kubernetes.admin, "uncordon", "box")
        with Cluster.start(ClusterShape(groups=[job]), providers=[KubernetesProvider()]) as cluster:
            [first] = kubernetes.until(affinities)
            assert '"bad"' in first and "long-gone" not in first

            # when
            kubernetes.admin("delete", "node", "bad")

            # then it gets a pod that Karpenter would not ignore, at no cost of a try
            kubernetes.until(lambda: affinities() == ["null"])
            kubernetes.admin("uncordon", "box")
            cluster.wait_finished(DEADLINE_S)
            assert cluster.status().counts.succeeded == 1


@proof
def test_restart_command_gives_a_job_a_new_pod_after_its_first_pod_failed_to_start_in_time(project):
    template = project.template(
        containers=[{"name": "node", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
        volumes=[{"name": "v", "configMap": {"name": "after-timeout"}}],
    )
    project.write(provider="start_timeout = '15s'", w=f"{JOB}\n{SERVICE}\n{template}", b=SERVICE)
    project.up()
    project.shows("deleted to free its host")
    project.cluster.admin("create", "configmap", "after-timeout")

    project.run("restart", "w-0", "--timeout", "60s")

    project.says("| started", 2)


def test_apply_command_changes_how_long_a_running_pod_keeps_outputs_for_download(project):
    clock, keys = project.stepped_clock()

    def write(timeout):
        job = f"{JOB}\ncommand = 'touch out; echo started; exec sleep 1000'\noutputs = ['out']"
        project.write("unattended = '1h'", keys, w=f"{job}\nfetch_timeout = '{timeout}'")

    write("1h")
    project.up()
    project.says("| started")

    write("2h")
    project.run("apply", "--yes")
    [(name, pod)] = project.cluster.pods().items()
    saved_timeout = "exec", name, "--", "cat", pod["spec"]["containers"][0]["command"][-1]
    until(lambda: "10800" in project.cluster.admin(*saved_timeout), "the change reaches the pod")
    project.kill()

    clock.advance_until(lambda: "no reconciler was there" in str(statuses(project)), step=NEVER_S)
    assert "no reconciler was there for 10800 s" in str(statuses(project))
    assert project.said().count("| started") == 1


def statuses(project):
    return [pod["status"] for pod in project.cluster.pods().values()]
