"""What a shared cluster adds: queues, policies, limits, autoscalers, and other readers of logs."""

import json
import os

import pytest

from tests.kits.schedulers.kubernetes_cluster import IMAGE
from tests.kits.schedulers.kubernetes_kit import JOB, SERVICE, project_on
from tests.kits.schedulers.kueue import FINALIZER, group_template, kueue
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, NEVER_S

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
proof = pytest.mark.proof

UNTIL_GO = "echo started; until test -e /cluster-reconciler/go; do sleep 0.1; done"
WRAPPED = "wrap_in_job = true"


@pytest.fixture
def project(kubernetes, tmp_path):
    with project_on(kubernetes, tmp_path) as made:
        yield made


def go(cluster, *pods):
    for name in pods or cluster.pods():
        cluster.admin("exec", name, "--", "touch", "/cluster-reconciler/go")


def log_of(cluster):
    [name] = cluster.pods()
    return cluster.admin("logs", name)


# -- finalizers -----------------------------------------------------------------------------------


def write_gang(project, keys):
    (project.folder / "pod.yaml").write_text(json.dumps(group_template(2)))
    project.write(w=f"count = 2\ntogether = true\npod_template = 'pod.yaml'\n{keys}")


def test_a_gang_admitted_by_kueue_succeeds_and_leaves_no_pods(project):
    write_gang(project, f"{JOB}\ncommand = 'true'")

    with kueue(project.cluster, 2):
        project.up()

        assert project.process.wait(DEADLINE_S) == 0
        project.cluster.until(lambda: not project.cluster.pods())


@proof
def test_a_gang_admitted_by_kueue_recovers_from_the_deletion_of_a_pod(
    project,
):
    command = f"test -e out && exit; touch out; {UNTIL_GO}"
    write_gang(project, f"restart = 'on-failure'\noutputs = ['out']\ncommand = '{command}'")
    with kueue(project.cluster, 2) as excess:
        project.up()
        project.says("| started", 2)

        project.cluster.admin("delete", "pod", min(project.cluster.pods()), "--wait=false")

        assert project.process.wait(120) == 0
        project.cluster.until(lambda: not project.cluster.pods())
    assert not excess


def test_pods_that_kueue_will_never_admit_are_replaced(project):
    # given pods as Kueue leaves them then: with its label and gate, but without its finalizer
    template = group_template(2)
    template["metadata"]["labels"][FINALIZER] = "true"
    write_gang(project, f"{JOB}\ncommand = 'true'")
    (project.folder / "pod.yaml").write_text(json.dumps(template))

    project.up()

    # then the first pods fail, and so do those that replace them
    cause = "Kueue will never admit its pod, which has joined a pod group that was over"
    project.says(f"{cause} (restart 1 ")
    project.says(f"{cause} (restart 2 ")


@proof
def test_a_stuck_pod_finalizer_blocks_neither_the_end_of_the_run_nor_the_next_run(project):
    project.write(w=f"{JOB}\ncommand = '{UNTIL_GO}'")
    project.up()
    project.says("| started")
    [name] = project.cluster.pods()
    patch = "patch", "pod", name, "--type=merge", "-p"
    project.cluster.admin(*patch, '{"metadata": {"finalizers": ["example.com/audit"]}}')
    try:
        go(project.cluster)

        assert project.process.wait(DEADLINE_S) == 0
        project.write(w=f"{JOB}\ncommand = 'echo again'")
        assert "| again" in project.run("up", "--logs")
    finally:
        project.cluster.admin(*patch, '{"metadata": {"finalizers": null}}')


# -- Jobs -----------------------------------------------------------------------------------------


@pytest.fixture
def owners_only(kubernetes):
    """A policy refuses pods without an owner, and `alice` may make Jobs."""
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"]}
    check = {"expression": "has(object.metadata.ownerReferences)", "message": "it has no owner"}
    specs = {
        "ValidatingAdmissionPolicy": {
            "matchConstraints": {"resourceRules": [rule | {"resources": ["pods"]}]},
            "validations": [check],
        },
        "ValidatingAdmissionPolicyBinding": {"policyName": "p", "validationActions": ["Deny"]},
    }
    head = {"apiVersion": "admissionregistration.k8s.io/v1", "metadata": {"name": "p"}}
    policy = "\n".join(json.dumps(head | {"kind": k, "spec": spec}) for k, spec in specs.items())
    kubernetes.admin("create", "-f-", stdin=policy)
    kubernetes.admin("create", "role", "jobs", "--verb=create,get,list,delete", "--resource=jobs")
    kubernetes.admin("create", "rolebinding", "jobs", "--role=jobs", "--user=alice")
    trial = "run", "bare", f"--image={IMAGE}", "--dry-run=server"
    kubernetes.until(lambda: not kubernetes.admin(*trial, check=False))
    yield
    kubernetes.admin("delete", "-f-", stdin=policy)
    kubernetes.admin("delete", "role,rolebinding", "jobs")
    kubernetes.until(lambda: kubernetes.admin(*trial, check=False))


def left(cluster):
    return cluster.admin("get", "jobs,pods", "-oname")


@pytest.mark.usefixtures("owners_only")
def test_doctor_command_suggests_the_wrap_in_job_setting_where_a_policy_refuses_ownerless_pods(
    project,
):
    job = f"{JOB}\ncount = 3\noutputs = ['out']\ncommand = 'echo $CLUSTER_RECONCILER_NODE >out'"
    project.write(w=job)
    assert WRAPPED in project.run("doctor", code=1)

    project.write(provider=WRAPPED, w=job)
    project.run("doctor")
    project.run("up")

    outputs = sorted(path.read_text() for path in project.folder.glob("outputs/w-*/out"))
    assert outputs == ["w-0\n", "w-1\n", "w-2\n"]
    assert not left(project.cluster)


@proof
@pytest.mark.usefixtures("owners_only")
def test_a_too_small_or_used_up_quota_is_reported_for_pods_wrapped_in_a_kubernetes_job(project):
    project.cluster.admin("create", "quota", "gpus", "--hard=requests.nvidia.com/gpu=1")
    project.write(provider=WRAPPED, w=f"{JOB}\ngpu = 2\ncommand = 'true'")
    assert "the quota gpus is too small for one node" in project.run("up", code=None)
    assert not left(project.cluster)

    project.write(provider=WRAPPED, w=f"{SERVICE}\ngpu = 1\ncount = 2")
    project.up()

    project.shows("the quota gpus is used up")
    project.kill()
    project.run("down")
    assert not left(project.cluster)


@pytest.mark.usefixtures("owners_only")
def test_a_pod_wrapped_in_a_kubernetes_job_keeps_its_checkpoint_when_its_container_is_killed(
    project,
):
    command = f"test -e out && echo second >>out && exit; echo saved >out; {UNTIL_GO}"
    project.write(
        provider=WRAPPED, w=f"restart = 'on-failure'\noutputs = ['out']\ncommand = '{command}'"
    )
    project.up()
    project.says("| started")

    project.cluster.kill_container()

    assert project.process.wait(DEADLINE_S) == 0
    assert (project.folder / "outputs/w-0/out").read_text() == "saved\nsecond\n"
    assert not left(project.cluster)


@pytest.mark.usefixtures("owners_only")
@pytest.mark.parametrize("how", ["deleted", *proofs("suspended")])
def test_a_new_reconciler_does_not_adopt_a_replacement_pod_created_by_a_kubernetes_job(
    project, how
):
    job = "restart = 'on-failure'\noutputs = ['out']\nsetup = 'touch /installed'\n"
    job += f"command = 'ls /installed >out || exit; {UNTIL_GO}'"
    project.write("unattended = 'finish'", WRAPPED, w=job)
    project.up()
    project.says("| started")
    project.kill()
    cluster, [first] = project.cluster, project.cluster.pods()
    if how == "deleted":
        cluster.admin("delete", "pod", first)
    else:  # As Kueue does to preempt it.
        patch = "patch", "job", first.rpartition("-")[0], "-p"
        cluster.admin(*patch, '{"spec": {"suspend": true}}')
        cluster.until(lambda: not cluster.pods())
        cluster.admin(*patch, '{"spec": {"suspend": false}}')
    cluster.until(lambda: "Running" in cluster.admin("get", "pods"))
    [second] = cluster.pods()

    project.up()

    project.says("| started", 2)
    cluster.until(lambda: second not in cluster.pods())
    go(cluster)
    assert project.process.wait(DEADLINE_S) == 0
    assert "No such file" not in project.said() and not left(cluster)


@proof
@pytest.mark.usefixtures("owners_only")
def test_the_kubernetes_job_that_owns_a_pod_is_deleted_even_if_wrap_in_job_was_turned_off_mid_run(
    project,
):
    job = f"{JOB}\ncommand = '{UNTIL_GO}'"
    project.write("unattended = 'finish'", WRAPPED, w=job)
    project.up()
    project.says("| started")
    project.kill()
    [before] = project.cluster.pods()

    project.write("unattended = 'finish'", w=job)
    project.up()
    project.shows('"started":true')
    go(project.cluster, before)

    assert project.process.wait(DEADLINE_S) == 0
    assert not left(project.cluster)


# -- inside the pod -------------------------------------------------------------------------------


@proof
@pytest.mark.parametrize(
    ("context", "home"),
    [
        ({"runAsUser": 4321}, "/cluster-reconciler/home"),
        ({"readOnlyRootFilesystem": True}, "/cluster-reconciler/home"),
        ({}, "/tmp"),
    ],
)
def test_a_pod_command_has_a_user_name_and_a_writable_home(project, context, home):
    own = {"name": "node", "securityContext": context}
    own["env"] = [] if context else [{"name": "HOME", "value": home}]
    (project.folder / "job.sh").write_text(
        "mkdir -p ~/.cache/hub && python3 -c 'import getpass; getpass.getuser()' && echo at $HOME"
    )
    template = project.template(containers=[own])
    project.write(w=f"{JOB}\ncopy = '.'\ncommand = 'sh job.sh'\n{template}")

    assert f"| at {home}\n" in project.run("up", "--logs")


@proof
def test_command_output_goes_to_the_pod_log_with_secrets_masked(project):
    project.env["TOKEN"] = "s3cret-" + os.urandom(8).hex()
    template = project.template(securityContext={"runAsUser": 4321})
    project.write(
        "unattended = '5m'",
        w=f"{JOB}\nsetup = 'echo set up'\nenv = {{ TOKEN = 'env:TOKEN' }}\n{template}\n"
        f"command = 'seq 50000; echo token $TOKEN >&2; {UNTIL_GO}; echo alone; sleep 1000'",
    )
    project.up()
    project.says("| started")
    project.kill()

    go(project.cluster)

    project.cluster.until(lambda: "alone" in log_of(project.cluster))
    expected = ["set up", *map(str, range(1, 50001)), "token ***", "started", "alone"]
    assert sorted(log_of(project.cluster).splitlines()) == sorted(expected)
    project.cluster.kill_container()
    project.cluster.until(lambda: "Error" in project.cluster.admin("get", "pods"))
    assert "49999" not in json.dumps(project.cluster.pods())


@proof
def test_a_stalled_pod_log_reader_does_not_block_the_command(project):
    command = f"{UNTIL_GO}; (yes {'x' * 999} || true) | head -n 20000; echo printed"
    project.write(w=f"{JOB}\ncommand = '{command}'")
    project.up()
    project.says("| started")
    reader = int((project.cluster.folder / "containerd.pid").read_text())
    [state] = project.cluster.run(
        "sh", "-c", "ls -d /var/lib/kubelet/pods/*/volumes/*/*ler"
    ).split()

    project.cluster.run("kill", "-STOP", reader)
    try:
        project.cluster.run("touch", f"{state}/go")
        words = "grep", "-rlx", "printed", "--include=stdout.log", state
        project.cluster.until(lambda: project.cluster.run(*words, check=False))
    finally:
        project.cluster.run("kill", "-CONT", reader)

    assert project.process.wait(DEADLINE_S) == 0


# -- disks and disruptions ------------------------------------------------------------------------


@proof
def test_a_job_whose_pod_exceeds_its_storage_limit_fails_with_advice_to_raise_the_disk_setting(
    project,
):
    limits = [{"type": "Container", "default": {"ephemeral-storage": "20Mi"}}]
    head = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "disk"}}
    project.cluster.admin("create", "-f-", stdin=json.dumps(head | {"spec": {"limits": limits}}))
    command = f"dd if=/dev/zero of=model bs=1M count=40; {UNTIL_GO}"
    job = f"{JOB}\noutputs = ['model']\ncommand = '{command}'"
    project.write(w=job)
    warning = project.run("doctor", code=None)

    project.up()

    assert project.process.wait(200) != 0
    assert "20Mi" in project.said() and "raise `disk`" in project.said()
    assert "20Mi" in warning and "set `disk`" in warning
    project.write(provider="disk = 1", w=job)
    project.up()
    project.says("| started", 2)
    [pod] = project.cluster.pods().values()
    room = {"ephemeral-storage": "1Gi"}
    assert pod["spec"]["containers"][0]["resources"] == {"limits": room, "requests": room}
    go(project.cluster)
    assert project.process.wait(DEADLINE_S) == 0


@proof
@pytest.mark.parametrize(
    ("provider", "safe_to_evict"), [("", None), (WRAPPED, "false")], ids=["bare", "wrapped"]
)
def test_only_job_pods_opt_out_of_autoscaler_disruption(project, provider, safe_to_evict, request):
    if provider == WRAPPED:
        request.getfixturevalue("owners_only")
    project.write(provider=provider, job=f"{JOB}\ncommand = '{UNTIL_GO}'", web=SERVICE)

    project.up()
    project.says("| started", 2)

    (_, of_job), (_, of_web) = sorted(project.cluster.pods().items())
    assert of_job["metadata"]["annotations"]["karpenter.sh/do-not-disrupt"] == "true"
    assert "karpenter.sh/do-not-disrupt" not in of_web["metadata"]["annotations"]
    key = "cluster-autoscaler.kubernetes.io/safe-to-evict"
    assert of_job["metadata"]["annotations"].get(key) == safe_to_evict
    assert key not in of_web["metadata"]["annotations"]


@proof
@pytest.mark.parametrize(
    ("kind", "reason", "cause"),
    [
        ("DisruptionTarget", "DeletionByDeviceTaintManager", "one of its devices has a taint"),
        ("TerminationTarget", "WorkloadEvictedDueToPreempted", "to make room"),
    ],
)
def test_the_cause_of_a_pods_eviction_is_reported(project, kind, reason, cause):
    project.write(job=f"{JOB}\ncommand = '{UNTIL_GO}'", web=SERVICE)
    project.up()
    project.says("| started", 2)
    job, _ = sorted(project.cluster.pods())
    condition = {"type": kind, "status": "True", "reason": reason, "message": "to make room"}
    patch = json.dumps({"status": {"conditions": [condition]}})

    project.cluster.admin("patch", "pod", job, "--subresource=status", "-p", patch)
    project.cluster.admin("delete", "pod", job, "--wait=false")

    project.says(cause)


# -- without a reconciler -------------------------------------------------------------------------


def test_a_pod_keeps_its_outputs_for_download_after_the_reconciler_dies(project):
    clock, keys = project.stepped_clock()

    def outlast_timeouts():
        # The timeouts of the agent, the keeper and the first process start one after another.
        [name] = project.cluster.pods()
        for _ in range(3):
            clock.advance(2 * NEVER_S)
            project.cluster.admin("exec", name, "--", "true")

    job = f"{JOB}\noutputs = ['out']\nfetch_timeout = '1h'\n"
    job += f"command = '{UNTIL_GO}; echo result >>out; echo ended'"
    project.write("unattended = 'finish'", f"lost_after = '1h'\n{keys}", w=job)
    project.up()
    project.says("| started")
    said = [project.run("validate"), project.said(), project.run("status")]
    project.kill()

    outlast_timeouts()
    go(project.cluster)

    project.cluster.until(lambda: "ended" in log_of(project.cluster))
    outlast_timeouts()
    said.append(project.run("status", code=1))
    for text in said:
        assert "wait in" in text and "until they are fetched" in text
    project.run("wait")
    assert (project.folder / "outputs/w-0/out").read_text() == "result\n"
    assert not project.cluster.pods()
