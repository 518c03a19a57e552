"""Workers and reused machines on real providers of a list, with the stand-in for Vast.ai last."""

import os
import re
import signal
import uuid
from collections import Counter
from pathlib import Path

import pytest

from tests.kits.clouds.fake_vast import FakeVast, offer
from tests.kits.clouds.rack import Rack
from tests.kits.clouds.vast_kit import environment
from tests.kits.gpus.kit import A100, Machine
from tests.kits.node_python import node_python
from tests.kits.process.running import processes_of
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.ssh.outage_kit import cut_off
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

VAST = """
[providers.vast]
api_key = "env:VAST_API_KEY"
image = "pytorch/pytorch"
"""
WORKERS = """
name = "job"
budget = { per_hour = 2 }
retry = { initial_delay = "1s", max_delay = "1s", stable_after = "1s" }
[providers.lab]
kind = "ssh"
hosts = ["h0"]
ssh_config = "lab/config"
state_dir = "~/n"
gpu = 1
[groups.w]
count = 3
provider = ["lab", { name = "vast", parallel = 2, stay = "1s" }]
command = "echo up; exec sleep 1000"
ready.output = "up"
replace_after = "2s"
"""
DRAINED = """
name = "job"
budget = { per_hour = 2 }
providers.lab = { kind = "ssh", hosts = ["h0"], ssh_config = "lab/config", state_dir = "~/n" }
[groups.w]
count = 1
provider = ["lab", { name = "vast", parallel = 1 }]
command = "echo x >>state; echo start $(wc -l <state); exec sleep 1000"
ready.output = "start"
outputs = ["state"]
"""
THREE_PROVIDERS = """[
  { name = "lab", parallel = 1 },
  { name = "spot", parallel = 2, gpu = "RTX 4090", max_price = 0.35 },
  { name = "vast", parallel = 1, gpu = "RTX 3090", max_price = 2, stay = "1s" },
]"""
SWEEP = """
name = "job"
budget = { total = 1 }
providers.slurm = {}
[groups.t]
count = 10
provider = [
  { name = "process", parallel = 1 },
  { name = "slurm", parallel = 1 },
  { name = "vast", parallel = 2 },
]
reuse = true
setup = "cat /proc/sys/kernel/random/uuid >>machine && echo set up"
command = '''set -e; echo began $(cat /proc/sys/kernel/random/uuid); cp machine result
case $CLUSTER_RECONCILER_INDEX in [01237]) HOLD || true;; esac'''
restart = "never"
outputs = ["result"]
"""


@pytest.fixture
def cloud(user, monkeypatch):
    for name, value in environment(user.folder).items():
        if name not in {"HOME", "XDG_STATE_HOME"}:
            monkeypatch.setenv(name, value)
    with Rack(user.folder / "rack") as rack, FakeVast(rack, speed=20, load=0.1, lag=0.1) as fake:
        yield fake
    assert not fake.faults


@pytest.fixture
def machine(user):
    return Machine(user.folder / "machine", [A100] * 2)


@pytest.fixture
def lab(user, machine):
    with Lab(user.folder / "lab", QUICK) as made:
        path = f"{machine.bin}:{os.path.dirname(node_python())}:/usr/bin:/bin"
        made.host(f"SetEnv HOME={made.folder / 'h0'} PATH={path}")
        yield made


def await_running(user, **expected):
    """Wait until each provider has so many running nodes or tasks."""

    def places():
        nodes = (node for node in user.json("status")["nodes"] if not node["is_pool"])
        return Counter(node["provider"] for node in nodes if node["state"] == "running")

    until(lambda: places() == expected, lambda: user("status") + user("events"))


def with_long_wait(text):
    """Return the shape with a `wait` on the cloud, so that a slow login causes no rental."""
    return text.replace('name = "vast"', 'name = "vast", wait = "1h"')


def crash(user, host, count):
    """Kill so many of the host's two workers, and wait until it has two again."""
    killed = set(host.processes("sleep")[:count])
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    until(lambda: len({*host.processes("sleep")} - killed) == 2, lambda: user("events"))


def most_at_once(cloud):
    rentals = cloud.rentals.values()
    return max(sum(one.began <= new.began < one.ended for one in rentals) for new in rentals)


def test_workers_outlast_crashes_the_loss_of_their_host_and_a_kill(user, machine, lab, cloud):
    # given a lab that was found full, and a cloud with room and no `wait`
    [host] = lab.hosts
    Path("cluster.toml").write_text(WORKERS + VAST + cloud.table())
    quote = re.search(r"may rent 2 machines at a time; .* up to \$(\S+) per", user("up -d -y"))
    await_running(user, lab=2, vast=1)

    # when its workers crash, then they come back there, although the GPUs still look busy
    for index in 0, 1:
        machine.set(index, processes=[{"pid": 7, "process_name": "python"}])
    crash(user, host, 1)
    await_running(user, lab=2, vast=1)
    user("scale w=2 -y")
    crash(user, host, 2)
    await_running(user, lab=2)
    assert (len(cloud.rentals), cloud.existing()) == (1, []), user("events")
    for index in 0, 1:
        machine.set(index, processes=[])

    # when the host is lost, then they are rented as quoted, and a takeover keeps those machines
    old_workers = set(host.processes("sleep"))
    reconnect = cut_off(lab, host)
    await_running(user, vast=2)
    per_hour = sum(rental.gpu_price + rental.disk_price for rental in cloud.existing())
    assert round(per_hour, 3) <= float(quote[1])
    user.kill()
    assert "rents no further machine" in user("up -d -y")
    await_running(user, vast=2)
    assert set(host.processes("sleep")) == old_workers

    # when the host returns, then its old workers end, and so do the rentals
    reconnect()
    await_running(user, lab=2)
    until(lambda: not cloud.existing())
    until(lambda: len(host.processes("sleep")) == 2)  # A worker is ready before its `exec`.
    assert old_workers.isdisjoint(host.processes("sleep"))
    assert (len(cloud.rentals), most_at_once(cloud)) == (3, 2), user("events")
    user("down")
    assert not host.processes("sleep")


def test_draining_the_only_host_moves_its_worker_and_outputs_to_a_rental(user, lab, cloud):
    text = DRAINED + VAST + cloud.table()
    Path("cluster.toml").write_text(with_long_wait(text))
    user("up -d -y")
    Path("cluster.toml").write_text(text)
    user("apply -y")
    await_running(user, lab=1)

    # when
    printed = user("hosts drain h0 --timeout 5m")

    # then
    assert "w-0 has rented a machine on vast for $" in printed
    assert "h0 is empty" in printed
    await_running(user, vast=1)
    until(lambda: "start 2" in user("logs w"), lambda: user.out)
    assert not lab.hosts[0].processes("sleep")
    user("down")
    assert (len(cloud.rentals), cloud.existing()) == (1, [])


def test_a_worker_leaves_a_broken_lab_once_it_has_the_key_and_through_a_kill(user, lab, cloud):
    # given a worker that crashes only in the lab, and is told which key would help
    text = WORKERS.replace("count = 3", "count = 1").replace("gpu = 1", "env.CRASH = 'exit 1'")
    text = text.replace("echo up", "$CRASH; echo up") + VAST + cloud.table()
    Path("cluster.toml").write_text(with_long_wait(text))
    user("up -d -y --no-wait")
    until(lambda: "`failover = true` for vast" in user("status"), lambda: user("events"))
    user("hosts resume lab")
    assert not cloud.rentals

    # when the key is added, and the reconciler is killed once the worker has failed over
    Path("cluster.toml").write_text(text.replace("parallel = 2", "parallel = 2, failover = true"))
    assert "up to 3 rentals" in user("apply -y --no-wait")
    await_running(user, vast=1)
    user.kill()
    user("up -d -y --no-wait")

    # then the worker keeps its rental, and its failures in the lab are remembered
    await_running(user, vast=1)
    assert "has failed repeatedly on lab" in user("status")
    assert len(cloud.rentals) == 1
    user("down")
    assert not cloud.existing()


def test_an_expensive_rental_makes_way_for_two_cheap_ones_after_an_outage(user, lab, cloud):
    # given one rental that uses up the budget, since the cheap machines are sold out
    cloud.offers = [offer(0, gpu_name="RTX 3090", dph_base=1.9)]
    text = re.sub("provider = .*", f"provider = {THREE_PROVIDERS}", WORKERS)
    vast = VAST + cloud.table()
    spot = vast.replace("vast]", "spot]\nkind = 'vast'")
    Path("cluster.toml").write_text(text + spot + vast)
    user("up -d -y --no-wait")
    await_running(user, lab=1, vast=1)

    # when they return, then the worker that lacked money runs too
    cloud.offers += [offer(1), offer(2)]
    until(lambda: len(cloud.rentals) > 1, lambda: user("status") + user("events"), takes_s=60)
    await_running(user, lab=1, spot=2)
    assert [rental.offer["gpu_name"] for rental in cloud.existing()] == ["RTX 4090"] * 2
    user("down")
    assert not cloud.existing()


def setups(user):
    """The node of each setup on a reused machine."""
    user("logs t.pool --all")
    return sorted(re.findall(r"(\S+) +\| set up", user.out))


def test_a_sweep_reuses_machines_through_a_kill(user, slurm, cloud, monkeypatch):
    # given a task at work on each machine, until the test ends this command
    monkeypatch.setenv("PATH", str(slurm.clients), prepend=":")
    hold = f"/bin/sleep {10**8 + uuid.uuid4().int % 10**9}"
    Path("cluster.toml").write_text(SWEEP.replace("HOLD", hold) + VAST + cloud.table())
    assert "may rent 2 machines at a time" in user("up -d -y")
    until(lambda: len(processes_of(hold)) == 4, lambda: user("status"))
    tasks = processes_of(hold)
    machines = ["t.pool@slurm-0", "t.pool@vast-0", "t.pool@vast-1"]
    until(lambda: setups(user) == machines, lambda: user.out)

    # when the reconciler is killed, and the sweep goes on
    user.kill()
    user("up -d -y")
    await_running(user, process=1, slurm=1, vast=2)
    assert processes_of(hold) == tasks, "the takeover has restarted a task"
    held = {task.environ()["CLUSTER_RECONCILER_NODE"]: task for task in tasks}
    held["t-1"].terminate()  # Slurm's machine goes on with t-4 to t-7.
    until(lambda: len(processes_of(hold) - tasks) == 1, lambda: user("status"))
    held["t-2"].terminate()  # A rental goes on with t-8 and t-9.
    until(lambda: user.json("status")["run"]["succeeded"] == 7, lambda: user("status"))
    for task in processes_of(hold):
        task.terminate()
    user("wait")

    # then each task has run once, each machine was set up once, and nothing is left
    began = set(re.findall(r"(\S+) +\| began (\S+)", user("logs t --all")))
    assert sorted(node for node, _ in began) == [f"t-{index}" for index in range(10)]
    results = [Path(f"outputs/t-{index}/result").read_text() for index in range(10)]
    assert sorted(Counter(results).values()) == [1, 1, 3, 5]
    assert {len(result.split()) for result in results} == {1}
    assert setups(user) == machines
    until(lambda: not (cloud.existing() or slurm.jobs()))
    assert len(cloud.rentals) == 2
