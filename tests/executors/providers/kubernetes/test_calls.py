"""The calls to kubectl and the starts of pods, with made-up answers."""

import json
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml

from cluster_reconciler import DesiredNodeShape, Group, ProviderError
from cluster_reconciler.executors.kinds.entry import ProviderEntry
from cluster_reconciler.executors.machines import Throttled
from cluster_reconciler.executors.providers.common.ownership import NODE
from cluster_reconciler.executors.providers.kubernetes import departures, scale_ups, states
from cluster_reconciler.executors.providers.kubernetes.kubeconfig import resolve_target
from cluster_reconciler.executors.providers.kubernetes.machines import (
    KubernetesMachines,
    KubernetesProvider,
)
from cluster_reconciler.executors.providers.remote.transport.programs import (
    ProgramResult,
    ProgramRunner,
)
from cluster_reconciler.messages import AttemptIdentity, BootSpec, Lifecycle

TAGS, SHAPE = {"run": "1"}, DesiredNodeShape("image")
NO_SECRET = 'MountVolume.SetUp failed for volume "s" : secret "hub" not found'


class Server:
    """Stands in for kubectl.  `events = None` or `hosts = None`: they may not be listed."""

    def __init__(self, file):
        self.file, self.pods, self.events, self.calls = file, {}, [], []
        self.error, self.now, self.boot, self.hosts = "", 0.0, None, None
        self.moves_to("https://one.invalid")

    def moves_to(self, server):
        self.file.write_text(json.dumps({
            "current-context": "a", "contexts": [{"name": "a", "context": {"cluster": "c"}}],
            "clusters": [{"name": "c", "cluster": {"server": server}}],
        }))  # fmt: skip

    def machines(self, *, wraps=False):
        return KubernetesMachines(
            resolve_target(), python="python3", alone=60, poll_interval=0, start_timeout=3600,
            boot_of=lambda _: self.boot, is_unused=lambda _: False, wraps=wraps,
        )  # fmt: skip

    def run(self, words, input, **_):  # noqa: A002
        self.calls.append(words)
        path = next(word for word in words if word.startswith("--raw="))
        is_forbidden = ("events" in path and self.events is None) or (
            "/nodes" in path and self.hosts is None
        )
        if self.error or is_forbidden:
            return ProgramResult(
                1, "", self.error or "Error from server (Forbidden): it is forbidden"
            )
        if "create" in words:
            answer = json.loads(input)
            name = answer["metadata"]["uid"] = answer["metadata"]["name"]
            answer["spec"]["nodeName"], self.pods[name] = "host", answer
        elif "delete" in words:
            answer = self.pods.pop(path.rpartition("/")[2])
        elif "/nodes" in path:
            answer = {"items": [{} for host in self.hosts if path.endswith(f"%3D{host}")]}
        elif "events" in path:
            answer = {"items": self.events}
        else:
            pods = self.pods.values()
            answer = {"items": [p for p in pods if p["metadata"]["labels"] or "?" not in path]}
        return ProgramResult(0, json.dumps(answer), "")

    def reports(self, kind, reason, message=""):
        event = {"type": kind, "reason": reason, "message": message, "involvedObject": {"uid": "p"}}
        self.events.append(event | {"lastTimestamp": str(len(self.events))})

    def after(self, seconds, machines):
        self.now += seconds
        return machines.list(TAGS)[-1]


@pytest.fixture
def server(tmp_path, monkeypatch):
    made = Server(tmp_path / "config")
    monkeypatch.setenv("KUBECONFIG", str(made.file))
    monkeypatch.delenv("KUBERC", raising=False)
    monkeypatch.setattr(ProgramRunner, "run", made.run)
    monkeypatch.setattr(states, "monotonic", lambda: made.now)
    return made


@pytest.fixture
def machines(server):
    """With the pod `p`, which has a host."""
    made = server.machines()
    made.create("p", TAGS, SHAPE)
    made.list(TAGS)
    return made


def test_kubectl_is_run_with_the_credential_policy_from_the_users_kuberc_file_but_not_its_defaults(
    server, machines
):
    policy = {"kind": "Preference", "credentialPluginPolicy": "DenyAll"}
    (folder := Path.home() / ".kube").mkdir()
    (folder / "kuberc").write_text(json.dumps(policy | {"defaults": [{"command": "delete"}]}))

    machines.destroy("p")

    [option] = (word for word in server.calls[-1] if "kuberc" in word.lower().partition("=")[0])
    assert yaml.safe_load(Path(option.removeprefix("--kuberc=")).read_text()) == policy


def test_kubectl_is_told_to_ignore_a_kuberc_file_that_only_sets_default_flags(server, machines):
    (folder := Path.home() / ".kube").mkdir()
    (folder / "kuberc").write_text("kind: Preference\ndefaults: [{command: get}]")

    machines.list(TAGS)

    assert server.calls[-1][:2] == ("env", "KUBERC=off")


@pytest.mark.parametrize(
    "error",
    [
        "error: --interactive can not be used with --raw",
        "error: unknown flag: --raw\nSee 'kubectl delete --help' for usage.",
        "error: --raw and --output are mutually exclusive",
    ],
)
def test_a_kubectl_usage_error_is_reported_as_needing_user_action(server, machines, error):
    server.error = error

    with pytest.raises(ProviderError, match=r"^kubectl refuses the call") as raised:
        machines.list(TAGS)

    assert raised.value.error.needs_user


def test_if_the_server_url_has_a_path_kubectl_gets_that_path_in_its_raw_flag_not_its_server_flag(
    server,
):
    server.moves_to("https://one.invalid/k8s/c-1/")

    server.machines().list(TAGS)

    raw = "--raw=/k8s/c-1/api/v1/namespaces/default/pods"
    assert server.calls[-1][-2:] == ("--server=https://one.invalid", raw)


def test_kubernetes_calls_are_refused_when_the_context_points_to_a_different_server(
    server, machines
):
    stored, calls = ProviderEntry("kubernetes").with_pinned_defaults(), len(server.calls)

    server.moves_to("https://two.invalid")

    for call in (
        lambda: machines.list(TAGS),
        lambda: machines.destroy("p"),
        lambda: resolve_target(
            **ProviderEntry("kubernetes").with_pinned_defaults(stored).effective_settings()
        ),
    ):
        with pytest.raises(ProviderError, match=r"points to https://two.* belong on https://one"):
            call()
    assert len(server.calls) == calls
    moved = ProviderEntry("kubernetes", {"server": "https://two.invalid"}).with_pinned_defaults(
        stored
    )
    assert (
        resolve_target(**moved.effective_settings())
        and moved.location_settings() == stored.location_settings()
    )


@pytest.mark.parametrize(
    ("requested", "used", "limited", "fits"),
    [
        ("requests.nvidia.com/gpu=3", "requests.nvidia.com/gpu=1", "requests.nvidia.com/gpu=2", 0),
        ("requests.nvidia.com/gpu=2", "requests.nvidia.com/gpu=1", "requests.nvidia.com/gpu=2", 1),
        ("cpu=1500m", "cpu=1", "cpu=2", 1),
        ("memory=1Gi", "memory=1", "memory=1G", 0),
        ("memory=900Mi", "memory=1G", "memory=1e9", 1),
        ("cpu=1,memory=2Ti", "cpu=1k,memory=0", "cpu=1k,memory=1500Gi", 0),
        ("pods=1", "pods=0", "pods=0", 0),
    ],
)
def test_a_pod_waits_for_a_used_up_quota_but_fails_if_the_quota_is_too_small(
    server, requested, used, limited, fits
):
    server.error = 'Error from server (Forbidden): pods "p" is forbidden: exceeded quota: q, '
    server.error += f"requested: {requested}, used: {used}, limited: {limited}"

    with pytest.raises(ProviderError, match="used up" if fits else "too small") as raised:
        server.machines().create("p", TAGS, SHAPE)

    assert isinstance(raised.value, Throttled) == fits


def test_a_pod_with_a_missing_secret_is_reported_and_deleted_after_ten_minutes(server, machines):
    server.reports("Warning", "FailedMount", NO_SECRET)
    server.reports("Warning", "FailedMount", "Unable to attach or mount volumes: timed out")

    found = server.after(5, machines)
    assert found.never_starts and NO_SECRET in found.waiting
    assert server.after(599, machines).alive and server.pods
    server.after(1, machines)

    assert not server.pods
    for found in server.after(1, machines), server.after(1, machines):
        assert found.never_starts and not (found.alive or found.is_over)
        assert NO_SECRET in found.cause


def test_an_earlier_mount_failure_does_not_get_a_pod_deleted_during_its_image_pull(
    server, machines
):
    server.reports("Warning", "FailedMount", NO_SECRET)
    assert server.after(5, machines).never_starts

    server.reports("Normal", "Pulling")

    found = server.after(3000, machines)
    assert found.alive and not found.never_starts and server.pods


def test_pod_start_timeout_applies_even_without_permission_to_list_events(server, machines):
    server.events = None

    assert "to see its events, ask for the role" in server.after(3599, machines).waiting
    assert server.pods

    assert "raise `start_timeout`" in server.after(1, machines).cause
    assert not server.pods


@pytest.mark.parametrize("state", ["queued", "init", "running"])
def test_start_timeout_does_not_apply_to_queued_initializing_or_running_pods(
    server, machines, state
):
    pod, running = server.pods["p"], [{"name": "node", "state": {"running": {}}}]
    if state == "queued":
        del pod["spec"]["nodeName"]
    key = "initContainerStatuses" if state == "init" else "containerStatuses"
    pod["status"] = {} if state == "queued" else {key: running, "podIP": "192.0.2.1"}

    assert server.after(1e6, machines).alive and server.after(1e6, machines).alive
    assert server.pods


def test_three_init_container_failures_mark_a_pod_as_unable_to_start(server):
    end = {"exitCode": 3, "message": "loading\nno data\n"}
    statuses = [{"name": "get", "state": {"terminated": end}}]
    machines, ends = server.machines(), []

    for name in "abc":
        machines.create(name, TAGS, SHAPE)
        server.pods[name]["status"] = {"phase": "Failed", "initContainerStatuses": statuses}
        ends += [server.after(1, machines), server.after(1, machines)]

    assert [one.never_starts for one in ends] == [False] * 4 + [True] * 2
    assert all("get has ended with code 3: no data" in one.cause for one in ends)


def test_an_init_container_killed_by_eviction_does_not_count_as_a_start_failure(server):
    statuses = [{"name": "get", "state": {"terminated": {"exitCode": 137}}}]
    status = {"phase": "Failed", "reason": "Evicted", "initContainerStatuses": statuses}
    machines, ends = server.machines(), []

    for name in "abc":
        machines.create(name, TAGS, SHAPE)
        server.pods[name]["status"] = status
        ends.append(server.after(1, machines))

    assert all("was evicted" in one.cause and not one.never_starts for one in ends)


def test_the_provider_recognizes_its_pod_without_labels_and_ignores_a_copy_of_the_pod(
    server, machines
):
    metadata = server.pods["p"]["metadata"]

    metadata["labels"] = {}
    server.pods["q"] = server.pods["p"] | {"metadata": metadata | {"name": "q", "uid": "q"}}

    for one in machines, machines, server.machines():
        assert [(found.id, found.alive) for found in one.list(TAGS)] == [("p", True)]
    metadata["annotations"] = {}
    assert server.after(1, machines).alive


@pytest.mark.parametrize(
    ("restart", "wraps", "do_not_disrupt", "safe_to_evict"),
    [
        ("never", False, "true", None),
        ("never", True, "true", "false"),
        ("always", False, None, None),
        ("always", True, None, None),
    ],
)
def test_only_the_pod_of_a_job_asks_autoscalers_to_spare_it(
    server, restart, wraps, do_not_disrupt, safe_to_evict
):
    server.boot = BootSpec(lifecycle=Lifecycle(restart=restart))

    server.machines(wraps=wraps).create("p", TAGS, SHAPE)

    [sent] = server.pods.values()
    pod = sent["spec"]["template"] if wraps else sent
    annotations = pod["metadata"]["annotations"]
    assert annotations.get("karpenter.sh/do-not-disrupt") == do_not_disrupt
    assert annotations.get("cluster-autoscaler.kubernetes.io/safe-to-evict") == safe_to_evict


@pytest.mark.parametrize(("outputs", "seconds"), [((), 60), (("model.pt",), 170)])
def test_a_pods_termination_grace_period_covers_both_stopping_the_command_and_fetching_outputs(
    server, outputs, seconds
):
    lifecycle = Lifecycle(outputs=outputs, outputs_to="/outputs")
    server.boot = BootSpec(stop_time=timedelta(seconds=50), lifecycle=lifecycle)

    server.machines().create("p", TAGS, SHAPE)

    assert server.pods["p"]["spec"]["terminationGracePeriodSeconds"] == seconds


def job_pod(server, *, finishes, time_limit=None):
    """Create the pod of a job, with or without `unattended = "finish"`."""
    server.boot = BootSpec(lifecycle=Lifecycle(restart="never", time_limit=time_limit))
    machines = server.machines()
    machines.finishes_jobs = lambda: finishes
    machines.create("p", TAGS, SHAPE)
    return machines, server.pods["p"]


def stuck_terminating(pod, *, hours):
    since = datetime.now(UTC) - timedelta(hours=hours)
    pod["metadata"] |= {"deletionTimestamp": since.isoformat(), "namespace": "lab"}
    return pod


@pytest.mark.parametrize(("at_creation", "now"), [(True, True), (True, False), (False, True)])
def test_a_stuck_pod_is_not_force_deleted_if_its_job_may_keep_running_without_a_reconciler(
    server, at_creation, now
):
    machines, pod = job_pod(server, finishes=at_creation)
    machines.finishes_jobs = lambda: now

    with pytest.raises(ProviderError, match="whose job may still run"):
        machines._force_delete_if_due(stuck_terminating(pod, hours=1000))

    assert [*server.pods] == ["p"]


def test_a_stuck_pod_whose_job_may_still_run_is_force_deleted_only_after_the_jobs_time_limit(
    server,
):
    machines, pod = job_pod(server, finishes=True, time_limit=timedelta(hours=2))

    with pytest.raises(ProviderError, match="is removed by force after"):
        machines._force_delete_if_due(stuck_terminating(pod, hours=1))
    assert [*server.pods] == ["p"]

    machines._force_delete_if_due(stuck_terminating(pod, hours=3))
    assert not server.pods


def test_a_pod_stuck_in_terminating_is_force_deleted_if_its_job_may_not_outlive_the_reconciler(
    server,
):
    machines, pod = job_pod(server, finishes=False)

    machines._force_delete_if_due(stuck_terminating(pod, hours=1))

    assert not server.pods


def ago(minutes):
    return (datetime.now(UTC) - timedelta(minutes=minutes)).isoformat()


def pending(server, machines, *events):
    """Take the pod's host away.  An event is a reason, its ages in minutes, and a message."""
    pod = server.pods["p"]
    del pod["spec"]["nodeName"]
    pod["metadata"]["creationTimestamp"] = ago(60)
    for reason, ages, message in events:
        server.reports("Normal", reason, message)
        server.events[-1] |= {"firstTimestamp": ago(ages[0]), "lastTimestamp": ago(ages[-1])}
    return machines.list(TAGS)[-1]


@pytest.mark.parametrize(
    ("events", "is_placed"),
    [
        ([], False),
        ([("TriggeredScaleUp", [2], "")], True),
        ([("Nominated", [2], ""), ("FailedScheduling", [3, 1], "0/2 nodes are available")], True),
        ([("Nominated", [2], ""), ("FailedScheduling", [1], "Failed to schedule pod, x")], False),
        ([("TriggeredScaleUp", [2], ""), ("NotTriggerScaleUp", [30, 1], "")], False),
        ([("TriggeredScaleUp", [2], ""), ("FailedScaleUp", [1], "")], False),
        ([("TriggeredScaleUp", [40, 2], ""), ("NotTriggerScaleUp", [25, 5], "")], True),
        ([("TriggeredScaleUp", [16], "")], False),
        ([("Nominated", [16], ""), ("Nominated", [1], "")], False),
    ],
)
def test_a_pod_counts_as_placed_until_its_scale_up_fails_or_is_overdue(
    server, machines, events, is_placed
):
    machines.may_move = lambda _tags: True

    machine = pending(server, machines, *events)

    assert (machine.is_queued, machine.is_placed) == (True, is_placed)
    assert ("autoscaler" in machine.waiting) is is_placed


@pytest.mark.parametrize(
    ("reason", "minutes", "placed"),
    [
        ("Nominated", 2, {"named", "peer"}),
        ("Nominated", 16, set()),
        ("TriggeredScaleUp", 2, {"named"}),
    ],
)
def test_a_nomination_covers_the_groups_pods_that_were_pending_and_were_not_refused(
    server, reason, minutes, placed
):
    machines = server.machines()
    machines.may_move = lambda _tags: True
    nodes = {"named": "w-0", "peer": "w-1", "refused": "w-2", "late": "w-3", "other": "x-0"}
    for name, node in nodes.items():
        machines.create(name, TAGS | {NODE: node}, SHAPE)
        del server.pods[name]["spec"]["nodeName"]
        server.pods[name]["metadata"]["creationTimestamp"] = ago(1 if name == "late" else 60)
    at = ago(minutes)
    server.reports("Normal", reason)
    server.reports("Warning", "FailedScheduling", "Failed to schedule pod, x")
    for event, name in zip(server.events, ("named", "refused"), strict=True):
        event.update(involvedObject={"uid": name}, lastTimestamp=at)

    assert {machine.name for machine in machines.list(TAGS) if machine.is_placed} == placed


def test_a_pod_stops_counting_as_placed_at_the_next_reading_of_the_events(
    server, machines, monkeypatch
):
    monkeypatch.setattr(scale_ups, "monotonic", lambda: server.now)
    machines.may_move = lambda _tags: True
    assert pending(server, machines, ("TriggeredScaleUp", [2], "")).is_placed

    server.events.append(server.events[0] | {"reason": "FailedScaleUp", "lastTimestamp": ago(1)})

    assert server.after(59, machines).is_placed
    assert not server.after(1, machines).is_placed


def test_a_pending_pod_stays_queued_if_its_events_may_not_be_listed(server, machines):
    machines.may_move = lambda _tags: True
    server.events = None

    machine = pending(server, machines)

    assert (machine.is_queued, machine.is_placed) == (True, False)


@pytest.mark.parametrize("entries", [1, 2])
def test_only_a_job_with_a_list_of_providers_reads_the_events_of_a_pending_pod(server, entries):
    with closing(KubernetesProvider()) as provider:
        groups = [Group("w", count=1, command="true")] * entries
        provider.watch_demand(1, SimpleNamespace(groups=lambda: groups))
        tags = provider._ownership.tags(AttemptIdentity(1, "w-0", 1))
        provider.machines.create("p", TAGS | tags, SHAPE)

        machine = pending(server, provider.machines, ("TriggeredScaleUp", [2], ""))

    has_read = any("events" in word for words in server.calls for word in words)
    assert machine.is_placed == has_read == (entries == 2)


def exclude_and_wait(server, reason, last_resorts=()):
    """Return the machines, whose pod `p` excludes the hosts `a` and `b` and is not scheduled."""
    server.hosts, machines = ["a", "b"], server.machines()
    machines.last_resorts_of = lambda _tags: last_resorts
    machines.create_avoiding("p", TAGS, SHAPE, ["a", "b"])
    del server.pods["p"]["spec"]["nodeName"]
    condition = {"type": "PodScheduled", "status": "False", "reason": reason}
    server.pods["p"]["status"] = {"phase": "Pending", "conditions": [condition]}
    return machines


@pytest.mark.parametrize(
    ("hosts", "reason", "stays"),
    [
        (["c"], "Unschedulable", False),
        (["b"], "Unschedulable", True),
        (None, "Unschedulable", True),
        (["c"], "SchedulingGated", True),
    ],
    ids=["both have left", "one remains", "nodes may not be listed", "a queue holds it"],
)
@pytest.mark.parametrize("last_resorts", [(), ("a", "b")], ids=["required", "preferred"])
def test_a_pending_pod_is_replaced_only_if_the_new_one_would_avoid_no_host(
    server, monkeypatch, hosts, reason, stays, last_resorts
):
    monkeypatch.setattr(departures, "monotonic", lambda: server.now)
    machines = exclude_and_wait(server, reason, last_resorts)

    server.hosts = hosts

    assert server.after(60, machines).alive == stays


@pytest.mark.parametrize(
    ("reason", "last_resorts", "is_overdue", "is_replaced"),
    [
        ("Unschedulable", set(), True, True),
        ("Unschedulable", set(), False, False),
        ("Unschedulable", {"a", "b"}, True, True),
        ("SchedulingGated", set(), True, False),
    ],
)
def test_a_lapsed_suspicion_replaces_only_an_unschedulable_pod(
    server, reason, last_resorts, is_overdue, is_replaced
):
    machines = exclude_and_wait(server, reason, last_resorts)
    machines.list(TAGS)
    record = SimpleNamespace(machine="p", last_resorts=last_resorts)

    assert machines.needs_suspects(record, is_overdue) == is_replaced
