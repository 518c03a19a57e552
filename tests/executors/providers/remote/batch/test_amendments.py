"""What `restart` and `apply` do to a scheduler's machine that is already there."""

import os
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import JobsFailed
from cluster_reconciler.executors.providers.remote.agent.link import Link
from cluster_reconciler.messages import WaitKind
from tests.kits.clouds.expiry_kit import HOUR, WAITS, Away
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.process, pytest.mark.usefixtures("own_state")]


@pytest.fixture
def pods(tmp_path):
    made = Away(tmp_path, None, 200)
    yield made
    made.batch.end()


@pytest.fixture
def delivered_timeouts(monkeypatch):
    """Return a list that gets each changed `fetch_timeout` which a machine has confirmed."""
    delivered, real_ask = [], Link.ask

    async def ask(link, request, *arguments, **fields):
        answer = await real_ask(link, request, *arguments, **fields)
        if request == "amend":
            delivered.append(fields["fetch_timeout"])
        return answer

    monkeypatch.setattr(Link, "ask", ask)
    return delivered


def await_waits(cluster, kind, count=1):
    def are_so():
        return sum(node.wait_kind is kind for node in cluster.status().nodes) == count

    until(are_so, kind)


def amend(cluster, **keys):
    [group] = cluster.shape.groups
    boot = replace(group.boot, lifecycle=replace(group.boot.lifecycle, **keys))
    shape = replace(cluster.shape, groups=(replace(group, boot=boot),))
    cluster.update_desired(replace(shape, generation=shape.generation + 1))
    cluster.wait_converged(DEADLINE_S)
    cluster.status()  # The cycle has ended.


@pytest.mark.parametrize("keys", [{}, {"count": 2, "together": True}])
def test_restarting_a_queued_job_resubmits_it_only_if_it_could_never_start(pods, keys):
    pods.batch.is_holding, count = True, keys.get("count", 1)
    with pods.running("touch state", **keys) as cluster:
        await_waits(cluster, WaitKind.QUEUE, count)
        until(lambda: len(pods.batch.machines) == count, "all are ordered")
        cluster.restart("job-0")
        pods.batch.change(pods.batch.of("job-0"), alive=False, never_starts=True, cause="too late")
        await_waits(cluster, WaitKind.NEVER_STARTS)
        assert len(pods.batch.machines) == count

        cluster.restart("job-0")

        pods.batch.is_holding = False
        cluster.wait_finished(DEADLINE_S)
    assert len(pods.batch.machines) == count + 1


def test_a_job_that_failed_because_its_pod_was_deleted_can_be_restarted(pods):
    with pods.running(f"echo 7 > state; {WAITS}") as cluster:
        pods.await_starts(1)
        pods.batch.kill("m0", "its pod was deleted")
        with pytest.raises(JobsFailed):
            cluster.wait_finished(DEADLINE_S)
        pods.go()

        cluster.restart("job-0")

        cluster.wait_finished(DEADLINE_S)
    assert pods.output() == "7\n"


@pytest.mark.parametrize(
    ("before", "takes_over"),
    [
        pytest.param({"fetch_timeout": 0.1}, False, id="raised"),
        pytest.param({"fetch_timeout": HOUR}, True, id="by a takeover"),
        pytest.param({"outputs": None}, False, id="with new outputs"),
    ],
)
def test_a_running_pod_obeys_a_changed_timeout_for_downloading_its_outputs(
    pods, delivered_timeouts, before, takes_over
):
    command, timeout = f"touch state; {WAITS}", timedelta(seconds=1.5)
    if takes_over:
        pods.leave(command, **before)
        before = {"fetch_timeout": timeout}
    with pods.running(command, **before) as cluster:
        cluster.wait_converged(DEADLINE_S)

        if not takes_over:
            to = str(pods.folder / "outputs")
            amend(cluster, outputs=("state",), outputs_to=to, fetch_timeout=timeout)
        until(lambda: 1.5 in delivered_timeouts, "the change has been sent in the background")

        cluster.close(drain=False)
    pods.pass_time_until_end("m0")
    assert f"there for {pods.unattended + 1.5} s" in pods.batch.machines["m0"].last_words
    assert pods.starts() == ["x"]


def test_reducing_a_running_jobs_declared_outputs_to_its_metrics_file_loses_no_files(
    pods,
):
    command = f"touch state m model; {WAITS}"
    with pods.running(command, outputs=("state", "m"), summary="m") as cluster:
        pods.await_starts(1)

        amend(cluster, outputs=("m",))
        pods.go()

        cluster.wait_finished(DEADLINE_S)
    [kept] = cluster.internals.kept_outputs()
    assert sorted(os.listdir(kept)) == ["model", "state"]
