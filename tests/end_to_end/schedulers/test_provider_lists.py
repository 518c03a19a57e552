"""Jobs that list real providers of different kinds, some of which are off."""

import os
import socket
import uuid
from pathlib import Path

import pytest

from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.process.running import processes_of
from tests.kits.schedulers import kubernetes_cluster
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

PIPELINE = """
[groups.before]
command = "echo data >made"
restart = "never"
outputs = ["made"]
[groups.last]
after = ["t"]
command = "cat outputs/t-*/result >all"
restart = "never"
outputs = ["all"]
[groups.t]
after = ["before"]
command = "sleep 5; echo $PLACE $(cat outputs/before-0/made) >result"
restart = "never"
outputs = ["result"]
"""
SSH = 'kind = "ssh"\nhosts = ["h0"]\nssh_config = "lab/config"\nstate_dir = "~/n"'


def write(groups, count, **tables):
    entries = ", ".join(f'{{ name = "{name}", parallel = 1 }}' for name in tables)
    text = f'name = "job"\n{groups}count = {count}\nprovider = [{entries}]\n'
    for name, table in tables.items():
        text += f'[providers.{name}]\n{table}\nenv.PLACE = "{name}"\n'
    Path("cluster.toml").write_text(text)


def docker(host):
    return f'kind = "docker"\nimage = "{IMAGE}"\nnetwork = "host"\nhost = "{host}"'


def await_running(user, provider):
    def states():
        return [(node["provider"], node["state"]) for node in user.json("status")["nodes"]]

    until(lambda: (provider, "running") in states(), states)


@pytest.fixture
def host(user, monkeypatch):
    monkeypatch.setenv("SSH_AUTH_SOCK", "")
    with Lab(user.folder / "lab", QUICK) as lab:
        yield lab.host()


def test_steps_pass_their_files_through_four_kinds_and_a_kill(
    user, host, slurm, kubernetes, monkeypatch
):
    monkeypatch.setenv("PATH", str(slurm.clients), prepend=":")
    # A task goes on when the test ends this command, so no quick provider takes a slow one's task.
    hold = f"/bin/sleep {10**8 + uuid.uuid4().int % 10**9}"
    steps = PIPELINE.replace("sleep 5", f"{hold} || true")
    with own_engine() as engine:
        pods = f'kind = "kubernetes"\nimage = "{kubernetes_cluster.IMAGE}"'
        write(steps, 4, lab=SSH, box=docker(engine.host), pods=pods, hpc='kind = "slurm"')
        user("up -d -y")
        until(lambda: len(processes_of(hold)) == 4, lambda: user("status"))
        tasks = processes_of(hold)
        assert len(slurm.jobs()) == 1

        user.kill()
        user("up -d -y")
        until(lambda: user.json("status")["run"]["running"] == 4, lambda: user("status"))
        assert processes_of(hold) == tasks, "the takeover has restarted a task"
        for task in tasks:
            task.terminate()
        user("wait")

        lines = Path("outputs/last-0/all").read_text().splitlines()
        assert lines == ["lab data", "box data", "pods data", "hpc data"]
        until(lambda: not (engine.containers() or slurm.jobs() or kubernetes.pods()))


@pytest.mark.proof
def test_a_job_passes_a_used_up_quota_and_a_busy_queue_without_losing_its_try(
    user, slurm, kubernetes, monkeypatch
):
    monkeypatch.setenv("PATH", str(slurm.clients), prepend=":")
    slurm.admin("sbatch", "--exclusive", "--output=/dev/null", "--wrap=sleep 300")
    kubernetes.admin("create", "quota", "one", "--hard=pods=1")
    image = kubernetes_cluster.IMAGE
    until(lambda: "pods: 0/1" in str(kubernetes.admin("get", "quota")))
    kubernetes.admin("run", "other", f"--image={image}", "--", "sleep", "300")
    job = '[groups.t]\ncommand = "echo $PLACE >result"\nrestart = "never"\noutputs = ["result"]\n'
    pods = f'kind = "kubernetes"\nimage = "{image}"'
    write(job, 1, pods=pods, hpc='kind = "slurm"', here='kind = "process"')

    user("up -d -y")
    user("wait")

    assert Path("outputs/t-0/result").read_text() == "here\n"
    assert (len(slurm.jobs()), len(kubernetes.pods())) == (1, 1)


@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize("verbs", [("up -d", "wait"), ("down",)])
@pytest.mark.proof
def test_providers_that_are_off_hold_up_neither_a_takeover_nor_down(user, hangs, verbs):
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        if hangs:
            silent.listen(100)
        port = silent.getsockname()[1]
        Path("lab").mkdir()
        Path("lab/config").write_text(f"Host h0\nHostName 127.0.0.1\nPort {port}\n")
        hpc = 'kind = "slurm"\nlogin = "h0"\nssh_config = "lab/config"'
        box = docker(f"tcp://127.0.0.1:{port}")
        write(PIPELINE, 4, lab=SSH, box=box, hpc=hpc, here='kind = "process"')
        user("up -d")
        await_running(user, "here")

        user.kill()
        for verb in verbs:
            user(verb)

    assert "down" in verbs or Path("outputs/last-0/all").read_text() == "here data\n" * 4


@pytest.mark.proof
def test_a_checkpoint_travels_from_an_ssh_host_to_a_container(user, host):
    job = """[groups.t]
    command = "echo $PLACE >>ckpt; [ $PLACE = box ] || sleep 300; cp ckpt result"
    restart = "on-failure"
    checkpoints = ["ckpt"]
    checkpoint_every = "1s"
    outputs = ["result"]
    """
    with own_engine() as engine:
        write(job, 1, lab=SSH, box=docker(engine.host))
        user("up -d")
        until(lambda: user.json("status")["nodes"][0]["checkpoint"])

        host.power_off()
        until(lambda: user.json("status")["silent_hosts"])
        user("hosts gone h0")
        user("wait")

    assert Path("outputs/t-0/result").read_text() == "lab\nbox\n"


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.proof
def test_without_its_state_file_a_run_needs_each_host_until_it_is_declared_gone(
    user, host, is_damaged
):
    job = '[groups.t]\ncommand = "sleep 300"\nrestart = "never"\n'
    write(job, 1, lab=SSH, here='kind = "process"')
    user("up -d")
    await_running(user, "lab")
    user.kill()
    host.power_off()
    [store] = Path(os.environ["XDG_STATE_HOME"]).rglob("store.json")
    store.unlink()
    if is_damaged:
        store.write_text("{")

    for start in "up -d", "up -d --resume":
        assert "`hosts gone h0`" in user(start, 2)

    user("hosts gone h0")
    user("up -d")
    await_running(user, "here")
    user("down")
