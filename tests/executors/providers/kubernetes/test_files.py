"""Shape files, templates and kubeconfigs for Kubernetes, and states that the test cluster lacks."""

import json
import os
import re
from pathlib import Path

import pytest
import yaml

from cluster_reconciler import DesiredNodeShape, KubernetesProvider, ProviderError
from cluster_reconciler.actors.runs.shape_files.comparison import (
    describe_node_changes,
    plan_shape_file_changes,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.providers.kubernetes import states
from cluster_reconciler.executors.providers.kubernetes.kubeconfig import resolve_target
from cluster_reconciler.executors.providers.kubernetes.manifest import (
    VALUE,
    build_pod_manifest,
    gpu_product_label_values,
)

ROOT = Path(__file__).parents[4]
PAGE = (ROOT / "docs/reference/machines/kubernetes.md").read_text()


def loading(folder, template):
    (folder / "pod.yaml").write_text(template)
    (folder / "cluster.toml").write_text(
        "[providers.kubernetes]\nimage = 'python'\npod_template = 'pod.yaml'\n"
        "[groups.w]\nprovider = 'kubernetes'\ncommand = 'sleep 9'"
    )
    return load(str(folder / "cluster.toml"))


def kubeconfig(path, current="a", **namespaces):
    contexts = [
        {"name": name, "context": {"cluster": "c", "namespace": namespace}}
        for name, namespace in namespaces.items()
    ]
    clusters = [{"name": "c", "cluster": {"server": "https://cluster.invalid"}}]
    content = {"current-context": current, "contexts": contexts, "clusters": clusters}
    path.write_text(yaml.safe_dump(content))
    return str(path)


def test_kubernetes_docs_show_the_example_role_and_valid_pod_templates(tmp_path):
    *templates, role = re.findall(r"(?s)```yaml\n(.*?)```", PAGE)

    assert role == (ROOT / "examples/kubernetes-role.yaml").read_text()
    assert [loading(tmp_path, template).faults for template in templates] == [(), ()]


@pytest.mark.parametrize(
    ("top", "template", "limit"),
    [
        ("unattended = 'finish'", "spec: {}", "at most 72h after the job;"),
        ("unattended = 'finish'", "spec: {activeDeadlineSeconds: 7200}", "and 2h from"),
        ("unattended = '9h'", "spec: {}", None),
    ],
)
def test_a_config_that_lets_jobs_outlive_the_reconciler_gets_a_warning_about_how_long_pods_keep_outputs(
    tmp_path, top, template, limit
):
    loading(tmp_path, template)
    file = tmp_path / "cluster.toml"
    file.write_text(f"{top}\n{file.read_text()}\nrestart = 'never'\noutputs = ['model.pt']")

    notices = [*map(str, load(str(file)).cautions)]

    assert len(notices) == bool(limit)
    assert all("outputs of w wait in their pods" in one and limit in one for one in notices)


def test_editing_a_value_in_a_pod_template_counts_as_a_config_change_but_reformatting_does_not(
    tmp_path,
):
    texts = "spec: {hostIPC: true}", "# Why.\nspec:\n  hostIPC: true", "spec: {hostIPC: false}"

    first, same, other = (loading(tmp_path, text).loaded.shape.groups for text in texts)

    assert first == same != other


def test_plan_output_shows_the_old_and_new_value_of_a_changed_pod_template_field(tmp_path):
    old = loading(tmp_path, "spec: {hostIPC: true, volumes: [{name: b, nfs: {path: /x}}]}")
    new = loading(tmp_path, "spec: {hostIPC: true, volumes: [{name: b, nfs: {path: /y}}]}")

    _, line = describe_node_changes(plan_shape_file_changes(old, new))

    assert line.endswith('pod_template: spec.volumes[b].nfs.path: "/x" -> "/y"')


@pytest.mark.parametrize(
    ("template", "fault"),
    [
        ("spec: [", "a single valid YAML or JSON document"),
        ("# Later.", "the pod template is empty"),
        ("- a", "Expected `object`, got `array`"),
        ("kind: Deployment", "the pod template is a Deployment"),
        ("containers: []", "unknown field `containers`"),
        ("spec: {volumes: 3}", "$.spec.volumes"),
        ("metadata: {name: x}", "metadata.name cannot be set"),
        ("metadata: {labels: {cluster-reconciler-run: x}}", "the label cluster-reconciler-run"),
        ("spec: {restartPolicy: Always}", "set `restart` in the group"),
        ("spec: {shareProcessNamespace: true}", "must be process 1"),
        ("spec: {containers: [{name: node, args: [x]}]}", "args of container node"),
        ("spec: {containers: [{name: main}]}", "name it `node`"),
    ],
)
def test_an_invalid_pod_template_is_reported_when_the_shape_file_is_loaded(
    tmp_path, template, fault
):
    [found] = loading(tmp_path, template).faults

    assert fault in str(found) and "pod_template" in str(found)


def test_pod_manifest_merges_cpu_memory_and_gpu_keys_into_the_pod_template():
    zones = [{"matchExpressions": [{"key": "zone", "values": [one]}]} for one in "ab"]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": zones}}
    own = {
        "name": "node", "resources": {"limits": {"cpu": 9, "rdma/hca": 1}},
        "volumeMounts": [{"name": "mine", "mountPath": "/dev/shm/"}],
    }  # fmt: skip
    template = {"spec": {"affinity": {"nodeAffinity": required}, "containers": [own]}}
    options = {"pod_template": json.dumps(template), "cpus": "0.5", "gpu": "2", "memory": "1g"}
    tags = {"node": "_My group-0"}

    pod = build_pod_manifest("p", tags, DesiredNodeShape("i", options=options), ["$(HOME)"], ["T4"])

    [own], [terms] = pod["spec"]["containers"], pod["spec"]["affinity"]["nodeAffinity"].values()
    limits = {"cpu": "500m", "memory": "1048576Ki", "nvidia.com/gpu": "2", "rdma/hca": 1}
    assert own["resources"]["limits"] == limits
    assert [one["mountPath"] for one in own["volumeMounts"]] == ["/dev/shm/", "/cluster-reconciler"]
    values = [[e["values"] for e in one["matchExpressions"]] for one in terms["nodeSelectorTerms"]]
    assert values == [[["a"], ["T4"]], [["b"], ["T4"]]]
    assert [one["key"] for one in pod["spec"]["tolerations"]] == ["nvidia.com/gpu"]
    assert own["command"] == ["$$(HOME)"]
    assert VALUE.fullmatch(pod["metadata"]["labels"]["node"]) and states.tags_of(pod) == tags


@pytest.mark.parametrize(
    ("model", "fits", "other"),
    [
        ("a100", "NVIDIA-A100-PCIE-40GB", "NVIDIA-A100-SXM4-40GB-MIG-1g.5gb"),
        ("A10", "NVIDIA-A10", "NVIDIA-A10G"),
        ("H100 80GB", "NVIDIA-H100-PCIe", "NVIDIA-H100-NVL"),
        ("RTX 4070 Ti", "NVIDIA-GeForce-RTX-4070-Ti", "NVIDIA-GeForce-RTX-4070"),
        ("x9", "Acme-X9", "Acme-X9-SHARED"),
    ],
)
def test_a_gpu_model_maps_to_the_matching_kubernetes_product_labels(model, fits, other):
    values = gpu_product_label_values(model, [("Acme-X9", 0), (other, 0)])

    assert fits in values and other not in values


def test_multiple_kubeconfig_files_are_merged_like_kubectl_does(tmp_path, monkeypatch):
    first, second = kubeconfig(tmp_path / "1", "b", a="one"), tmp_path / "2"
    second.write_text(
        "current-context: a\ncontexts: [{name: b, context: {cluster: c, namespace: 7}}]"
    )
    monkeypatch.setenv("KUBECONFIG", os.pathsep.join([first, "/none", str(second)]))

    target = resolve_target()

    assert target == (f"{first}:{second}", "b", "7", "https://cluster.invalid")
    assert target.kubectl_prefix()[:3] == ("env", f"KUBECONFIG={first}:{second}", "kubectl")
    assert resolve_target(context="a").namespace == "one"


@pytest.mark.parametrize(
    ("content", "fault"),
    [
        (None, "there is no kubeconfig at"),
        ("", "has no current context; log in"),
        ("current-context: a\ncontexts: [{name: a}]", "has no server"),
        (
            "current-context: a\ncontexts: [{name: b}]",
            "has no context a; set `context` to one of b",
        ),
        ("token: s3cret: [", "is not a valid kubeconfig"),
    ],
)
def test_kubernetes_provider_rejects_a_missing_or_incomplete_kubeconfig(
    tmp_path, monkeypatch, content, fault
):
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "config"))
    if content is not None:
        (tmp_path / "config").write_text(content)

    with pytest.raises(ProviderError, match=fault) as raised:
        KubernetesProvider()

    assert "s3cret" not in str(raised.value)


def test_an_existing_run_ignores_a_kubectl_context_switch_but_follows_an_explicit_context_setting(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("KUBECONFIG", kubeconfig(tmp_path / "config", a="one", b="two"))
    table = ProviderEntry("kubernetes")
    old = ProviderEntry.from_stored(ProviderEntry, table.with_pinned_defaults().to_stored())

    kubeconfig(tmp_path / "config", "b", a="three", b="two")

    assert old == table and old.effective_settings()["namespace"] == "one"
    assert table.with_pinned_defaults().effective_settings()["namespace"] == "two"
    for context, is_same in (None, True), ("a", True), ("b", False):
        new = ProviderEntry("kubernetes", {"context": context}).with_pinned_defaults(old)
        assert (new.location_settings() == old.location_settings()) is is_same


def own(**state):
    return {"containerStatuses": [{"name": "node", "image": "i", "state": state}]}


@pytest.mark.parametrize(
    ("status", "text", "never_starts"),
    [
        (own(terminated={"reason": "OOMKilled", "exitCode": 137}), "memory (the limit is 1Gi)", 0),
        (own(terminated={"reason": "OOMKilled", "exitCode": 75}), "no reconciler was there", 0),
        ({"phase": "Failed", "reason": "Evicted", "message": "Low on memory."},
         "evicted from host: Low on memory", 0),
        ({"phase": "Failed", "conditions": [
            {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}]},
         "preempted", 0),
        *(({"phase": "Failed", "reason": "Evicted", "message": message}, advice, 0)
          for message, advice in [
            ('Container node exceeded its local ephemeral storage limit "1Gi". ', "raise `disk`"),
            ("The node was low on resource: ephemeral-storage. ", "raise `disk`"),
            ("The node was low on resource: memory. ", "raise `memory`"),
            ('Usage of EmptyDir volume "v" exceeds the limit "1Gi". ', "raise its sizeLimit")]),
        ({"phase": "Failed", "conditions": [
            {"type": "DisruptionTarget", "status": "True", "reason": "New", "message": "why"}]},
         "evicted from host: why", 0),
        ({"phase": "Failed", "initContainerStatuses": [
            {"name": "get", "state": {"terminated": {"exitCode": 2, "message": "a\nno data\n"}}}]},
         "init container get has ended with code 2: no data", 0),
        (own(waiting={"reason": "ErrImagePull", "message": "i/o timeout"}), "i/o timeout", 0),
        (own(waiting={"reason": "ErrImagePull", "message": "x:1: not found"}), "check `image`", 1),
    ],
)  # fmt: skip
def test_pod_status_is_translated_into_a_readable_failure_or_wait_reason(
    status, text, never_starts
):
    container = {"name": "node", "resources": {"limits": {"memory": "1Gi"}}}
    spec = {"nodeName": "host", "containers": [container]}
    pod = {"metadata": {"name": "p", "uid": "1"}, "spec": spec, "status": status}

    found = states.machine_status_from_pod(pod, (), "py")

    assert text in (found.waiting if found.alive else found.cause)
    assert found.never_starts == never_starts and found.address is None


def disrupted(kind, reason):
    return {"phase": "Failed", "conditions": [{"type": kind, "status": "True", "reason": reason}]}


@pytest.mark.parametrize(
    ("status", "was_taken", "unfit_host"),
    [
        ({"phase": "Failed", "reason": "UnexpectedAdmissionError"}, False, ""),
        (disrupted("DisruptionTarget", "TerminationByKubelet") | {"reason": "Evicted"}, False, ""),
        (disrupted("DisruptionTarget", "PreemptionByScheduler"), True, ""),
        (disrupted("DisruptionTarget", "TerminationByKubelet") | {"reason": "Terminated"}, True, ""),
        ({"phase": "Failed", "reason": "Terminated"}, True, ""),
        ({"phase": "Failed", "reason": "NodeShutdown"}, True, ""),
        ({"phase": "Failed", "reason": "Shutdown"}, True, ""),
        ({"phase": "Failed", "reason": "Preempting"}, True, ""),
        (disrupted("TerminationTarget", "WorkloadEvictedDueToPreempted"), True, ""),
        (own(terminated={"exitCode": 255, "message": "exec /bin/sh: exec format error"}), False, "h"),
        (own(terminated={"exitCode": 126, "message": "python3: Exec format error"}), False, "h"),
        (own(terminated={"exitCode": 127, "message": "python3: not found"}), False, ""),
    ],
)  # fmt: skip
def test_an_ended_pod_names_its_host_and_says_whether_that_may_be_to_blame(
    status, was_taken, unfit_host
):
    spec = {"nodeName": "h", "containers": [{"name": "node", "image": "i"}]}
    pod = {"metadata": {"name": "p", "uid": "1"}, "spec": spec, "status": status}

    found = states.machine_status_from_pod(pod, (), "py")

    assert (found.host, found.was_taken, found.unfit_host) == ("h", was_taken, unfit_host)
    assert ("xec format error" in found.cause and found.never_starts) == bool(unfit_host)
