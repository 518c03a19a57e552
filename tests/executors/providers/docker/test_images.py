"""A tag that is built anew is edited code, also across an upgrade."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from cluster_reconciler import Cluster, ClusterError, ClusterShape, EventKind, Group
from cluster_reconciler.actors.runtime.monitors import images
from cluster_reconciler.executors.provider import LeaseState
from cluster_reconciler.executors.providers.docker.disk import ContainerDisk
from cluster_reconciler.executors.providers.docker.engine.api import Engine, EngineRefused
from cluster_reconciler.messages import AttemptIdentity
from tests.kits.control.fixtures import user  # noqa: F401 - a fixture
from tests.kits.docker.docker_kit import IDLE
from tests.kits.docker.engines import IMAGE
from tests.kits.releases import released_build
from tests.kits.runtime.cluster_kit import first
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S, until

pytestmark = pytest.mark.server


TAG = "localhost/app:latest"
NOTE = "echo $CLUSTER_RECONCILER_NODE=$V >>/t/starts; echo up"
SERVICE = f"provider = 'docker'\ncommand = '{NOTE}; exec sleep 1000'\nready.output = 'up'\n"


def build(engine, version):
    engine.derive_image(TAG, IMAGE, Env=[f"V={version}"])


def write(engine, groups):
    Path("cluster.toml").write_text(
        f"name = 'app'\nretry = {{ initial_delay = '20ms' }}\n[providers.docker]\n"
        f"host = '{engine.host}'\nimage = '{TAG}'\nnetwork = 'host'\nmounts = ['.:/t']\n{groups}"
    )


def new_starts(count):
    """The starts since the last call, once there are so many."""
    file = Path("starts")
    until(lambda: file.exists() and len(file.read_text().split()) >= count)
    found = sorted(file.read_text().split())
    file.unlink()
    return found


def pids(engine):
    tops = (engine.api.top(one, "-o pid,args")["Processes"] for one in engine.containers())
    return sorted(pid for top in tops for pid, words in top if words == "sleep 1000")


def test_apply_command_moves_containers_started_by_the_last_release_to_a_rebuilt_image(
    user,  # noqa: F811
    engine,
    tmp_path,
):
    old = released_build()
    build(engine, 1)
    write(engine, f"[groups.web]\ncount = 2\n{SERVICE}")
    words = [sys.executable, "-m", "cluster_reconciler", "up", "-d"]
    subprocess.run(words, env=os.environ | {"PYTHONPATH": str(old)}, check=True, timeout=DEADLINE_S)
    assert new_starts(2) == ["web-0=1", "web-1=1"]
    before = pids(engine)

    # when the tag moves, then a takeover restarts nothing
    user.kill()
    build(engine, 2)
    assert "2 kept" in user("up -d")
    assert pids(engine) == before and len(before) == 2

    # and only `apply` rolls it out
    status = user("status")
    assert "nodes with older code: web-0, web-1" in status
    assert f"the image {TAG} was rebuilt" in status
    plan = user("apply --yes")
    assert f"~ web: the image {TAG} was rebuilt; the new code restarts 2 nodes" in plan
    assert new_starts(2) == ["web-0=2", "web-1=2"]
    assert "no changes" in user("apply --dry-run") and "older" not in user("status")
    assert "nothing is left" in user("down") and engine.containers() == []


def test_a_gang_retry_uses_the_original_image_even_after_the_tag_is_rebuilt(user, engine):  # noqa: F811
    build(engine, 1)
    fails = "until [ -e /t/$CLUSTER_RECONCILER_TRY ]; do sleep 0.05; done; exit 1"
    write(
        engine,
        f"[groups.rank]\nprovider = 'docker'\ncount = 2\ncommand = '{NOTE}; {fails}'\n"
        "together = true\nrestart = 'on-failure'\nrestart_on = 'new-machine'\nready.output = 'up'\n",
    )
    user("up -d --keep")
    assert new_starts(2) == ["rank-0=1", "rank-1=1"]
    first = {one["Id"] for one in engine.containers()}

    # when it fails after a build, and while no reconciler runs
    build(engine, 2)
    user.kill()
    Path("1").touch()
    user("up -d --keep")

    assert new_starts(2) == ["rank-0=1", "rank-1=1"]
    assert first != {one["Id"] for one in engine.containers()}
    Path("1").unlink()
    user("restart rank")
    assert new_starts(2) == ["rank-0=2", "rank-1=2"]
    user("down")


def test_update_code_moves_nodes_to_a_rebuilt_docker_image_but_does_not_rerun_succeeded_tasks(
    make, engine, tmp_path, monkeypatch
):
    # given a service, and a job that has succeeded, one that has failed and one that runs
    build(engine, 1)
    monkeypatch.chdir(tmp_path)
    task = f"{NOTE}; case $V$CLUSTER_RECONCILER_INDEX in 11) exit 1;; 12) exec sleep 1000;; esac"
    web = Group("web", provider="docker", command=f"{NOTE}; {IDLE}", restart_on="same-machine")
    tasks = Group("task", provider="docker", command=task, count=3, restart="never")
    provider = make(image=TAG, mounts=[f"{tmp_path}:/t"])
    with Cluster.start(ClusterShape(groups=(web, tasks)), providers=[provider]) as cluster:
        until(lambda: {"succeeded", "failed"} <= {one.result for one in cluster.status().nodes})
        new_starts(4)

        build(engine, 2)
        cluster.scale(web=2)
        assert new_starts(1) == ["web-1=1"], "until the update, a group stays on its image"
        assert cluster.edited_code() == {"task": ["task-1", "task-2"], "web": ["web-0", "web-1"]}
        cluster.update_code()

        assert new_starts(4) == ["task-1=2", "task-2=2", "web-0=2", "web-1=2"]
        until(lambda: not cluster.edited_code())


@pytest.fixture
def outdated(make, engine, tmp_path, monkeypatch):
    """A cluster with one service, whose image has been rebuilt."""
    build(engine, 1)
    monkeypatch.chdir(tmp_path)
    web = Group("web", provider="docker", command=f"{NOTE}; {IDLE}", restart_on="same-machine")
    provider = make(image=TAG, mounts=[f"{tmp_path}:/t"])
    with Cluster.start(ClusterShape(groups=(web,)), providers=[provider]) as cluster:
        assert new_starts(1) == ["web-0=1"]
        build(engine, 2)
        yield cluster


def before_each_lookup(monkeypatch, act):
    def call(engine, request, *rest, original=Engine.call, **keys):
        if request == f"GET /images/{TAG}/json":
            act()
        return original(engine, request, *rest, **keys)

    monkeypatch.setattr(Engine, "call", call)


def test_an_update_waits_for_a_slow_engine_although_a_status_does_not(outdated, monkeypatch):
    # given an engine that names the image later than a status waits
    asked, answers = threading.Semaphore(0), threading.Event()
    before_each_lookup(monkeypatch, lambda: (asked.release(), answers.wait(DEADLINE_S)))
    monkeypatch.setattr(images, "QUICK_LOOKUP_S", 0.05)
    update = threading.Thread(target=outdated.update_code)
    update.start()
    assert asked.acquire(timeout=DEADLINE_S)
    assert outdated.internals.edits(quick=True) == {}

    # when
    answers.set()
    update.join(DEADLINE_S)

    # then
    assert new_starts(1) == ["web-0=2"]


def test_an_update_fails_while_the_engine_cannot_name_the_image(outdated, monkeypatch):
    def refuse():
        raise EngineRefused("layer store is locked", 500)

    with monkeypatch.context() as broken:
        before_each_lookup(broken, refuse)

        with pytest.raises(ClusterError, match="image of web was rebuilt: layer store is"):
            outdated.update_code()
        events = outdated.events()
        assert outdated.edited_code() == outdated.internals.edits(quick=True) == {}
        assert "image of web was rebuilt" in first(events, EventKind.WARNING).text

    outdated.update_code()
    assert new_starts(1) == ["web-0=2"]


def test_an_update_gets_the_image_as_soon_as_the_engine_is_back(outdated):
    [provider] = outdated.internals.providers
    provider._update_engine_fault("the engine does not answer")

    outdated.update_code()

    assert new_starts(1) == ["web-0=2"]


def test_an_unreadable_stopped_container_is_listed_as_live(make, engine, monkeypatch):
    # given a stopped container whose files the engine cannot read
    def refuse(*_arguments):
        raise EngineRefused("error processing tar file", 500)

    provider = make()
    job = Group("t", provider="docker", command=IDLE, restart="never")
    identity = AttemptIdentity(1, "t-0", 1)
    provider.create_lease(identity, ClusterShape(run_id=1, groups=(job,)).expand()["t-0"])
    (container,) = engine.containers()
    engine.api.kill(container)
    until(lambda: [one.state for one in provider.list_leases(1)] == [LeaseState.DEAD])
    monkeypatch.setattr(ContainerDisk, "read_state_file", refuse)

    assert [one.state for one in provider.list_leases(1)] == [LeaseState.LIVE]


@pytest.mark.parametrize("values", [["a", "[b]"], ["[b]"]], ids=["row added", "row replaced"])
def test_apply_starts_a_new_task_once_on_the_rebuilt_image(user, engine, values):  # noqa: F811
    # given a finished task, beside a plain service that copies the project
    Path("app/outputs/old-0").mkdir(parents=True)
    Path("app/main.py").touch()
    groups = (
        f"[groups.web]\ncopy = 'app'\n{SERVICE}[groups.t]\nprovider = 'docker'\nrestart = 'never'\n"
        f"command = '{NOTE} >$x.pt'\noutputs = '$x.p*'\noutputs_to = 'app/outputs'\n"
    )
    build(engine, 1)
    write(engine, f"{groups}matrix.x = ['a']")
    user("up -d --keep")
    user("wait")
    assert new_starts(2) == ["t-0=1", "web-0=1"]
    assert "edited" not in user("status")

    build(engine, 2)
    write(engine, f"{groups}matrix.x = {values}")
    user("apply --yes")
    user("wait")

    assert new_starts(2) == ["t-1=2", "web-0=2"]
    assert Path("app/outputs/t-1/[b].pt").exists()
    user("down")


def test_a_job_that_was_not_restarted_for_another_image_retries_on_its_own(
    make, engine, tmp_path, monkeypatch
):
    build(engine, 1)
    engine.derive_image("localhost/app:next", IMAGE, Env=["V=2"])
    monkeypatch.chdir(tmp_path)
    fails = f"{NOTE}; until [ -e /t/$CLUSTER_RECONCILER_TRY ]; do sleep 0.05; done; exit 1"
    keys = {"command": fails, "restart": "on-failure", "restart_on": "new-machine"}

    def tasks(count, image):
        return ClusterShape(
            groups=(Group("t", provider="docker", count=count, image=image, **keys),)
        )

    with Cluster.start(tasks(1, TAG), providers=[make(mounts=[f"{tmp_path}:/t"])]) as cluster:
        assert new_starts(1) == ["t-0=1"]
        cluster.update_desired(tasks(2, "localhost/app:next"), restart=False)
        assert new_starts(1) == ["t-1=2"]

        Path("1").touch()

        assert new_starts(2) == ["t-0=1", "t-1=2"]


@pytest.mark.parametrize("first_run", ["killed", *proofs("ended")])
def test_stale_repeats_the_results_of_a_rebuilt_tag_on_the_new_image(user, engine, first_run):  # noqa: F811
    # given a result of the first image, and a local step after it
    build(engine, 1)
    job = "restart = 'never'\noutputs = 'v'\n"
    write(
        engine,
        f"[groups.t]\nprovider = 'docker'\n{job}command = 'echo $V >v'\n"
        f"[groups.last]\nafter = 't'\n{job}command = 'cp outputs/t-0/v v'\n",
    )
    user("up -d" if first_run == "ended" else "up -d --keep")
    user("wait")
    if first_run == "killed":
        user.kill()
    assert "has changed" not in user("plan --stale")

    # when the tag moves
    build(engine, 2)
    assert f"the image {TAG} has changed" in user("plan --stale")
    user("up --stale -d")
    user("wait")
    if first_run != "ended":
        user("down")

    # then both are made again, and the result names its image
    assert Path("outputs/last-0/v").read_text() == "2\n"
    assert engine.api.inspect_image(TAG)["Id"] in user("origin outputs/t-0 --json")
    assert "has changed" not in user("plan --stale")

    # and without the image or the engine, nothing is stale
    engine.api.remove_image(TAG, force=True)
    assert "not checked for changes: image" in user("plan --stale")
    shape = Path("cluster.toml")
    shape.write_text(shape.read_text().replace(engine.host, f"{engine.host}-gone"))
    assert "not checked for changes: image" in user("plan --stale")


def test_a_program_repeats_a_job_only_after_its_tag_has_moved(make, engine, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shape = ClusterShape(groups=(Group("t", provider="docker", command=NOTE, restart="never"),))

    def run():
        provider = make(image=TAG, mounts=[f"{tmp_path}:/t"])
        with Cluster.start(shape, providers=[provider], serve="app", resume="stale") as cluster:
            cluster.wait_finished(DEADLINE_S)

    build(engine, 1)
    run()
    run()
    build(engine, 2)
    run()

    assert new_starts(2) == ["t-0=1", "t-0=2"]
