"""Which host a node gets, how it waits for one, and that it keeps its place while it restarts."""

import os
import signal
from contextlib import closing
from datetime import timedelta

import pytest
from msgspec.structs import replace

from cluster_reconciler import (
    Cluster,
    ClusterShape,
    EventKind,
    Group,
    RetryPolicy,
    SshHost,
    SshProvider,
)
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.executors.node.directories import NodeDirectories
from cluster_reconciler.executors.node.gpus.ledger import VISIBLE
from cluster_reconciler.messages import AttemptIdentity, ProviderLimits, Room
from tests.kits.gpus.kit import A100, PYTHON, Machine
from tests.kits.ssh.ssh_kit import assert_clean, await_commands, restarts
from tests.kits.waiting import DEADLINE_S, until

SERVE = "echo $CLUSTER_RECONCILER_SLOT > ~/$CLUSTER_RECONCILER_NODE; echo up; exec sleep 1000"
LONG = RetryPolicy(initial_delay=timedelta(hours=1), max_delay=timedelta(hours=1))


def group(name, count, command=SERVE, **keys):
    ready = {} if "restart" in keys else {"ready": {"output": "up"}}
    return Group(name, count=count, provider="ssh", command=command, **ready, **keys)


def shape(*groups, run=1):
    return ClusterShape(run_id=run, groups=groups)


def places(cluster, lab):
    """The host and the slot of each node, once all are ready."""
    homes = {host.name: host.home for host in lab.hosts}
    nodes = cluster.wait_converged(DEADLINE_S).nodes
    return {n.node: (n.host, int((homes[n.host] / n.node).read_text())) for n in nodes}


def await_wait(cluster, text="a free place"):
    def waiting():
        return [n for n in cluster.status(details=False).nodes if text in (n.waits_for or "")]

    until(waiting, f"a node waits for {text}")
    return waiting


def kept(*hosts):
    return [one for host in hosts for one in host.home.glob(".local/state/*/host-*/next-*")]


def kill_all(cluster, *hosts):
    """The nodes then wait for an hour, without a lease."""
    cluster.update_retry(LONG)
    names = {host.name for host in hosts}
    count = sum(node.host in names for node in cluster.status().nodes)
    until(lambda: sum(len(host.processes("sleep")) for host in hosts) == count, "all run")
    pids = [pid for host in hosts for pid in host.processes("sleep")]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    until(lambda: cluster.status().counts.backing_off == len(pids), "all back off")
    until(lambda: not any(host.places() for host in hosts), "their folders are gone")


def test_a_restarting_node_keeps_its_host_slot_so_that_another_run_cannot_claim_it_in_between(
    tmp_path,
):
    ours, theirs = NodeDirectories(str(tmp_path)), NodeDirectories(str(tmp_path))
    assert [ours.claim(name, {}, 2) for name in ("cr-a-1", "cr-b-1")] == [0, 1]
    assert theirs.claim("cr-more", {}, 3) == 2

    assert ours.claim("next-b", {}, 2, takes="cr-b-1") == 1
    ours.release("cr-b-1")
    assert theirs.claim("cr-x", {}, 3) is None
    assert ours.claim("cr-b-2", {}, 2, takes="next-b") == 1

    assert "next-b" not in ours.listing()


def test_a_nodes_slot_on_an_ssh_host_is_freed_only_after_a_timeout_once_the_reconciler_disconnects(
    tmp_path,
):
    for name, seconds in ("cr-short", 1e-9), ("cr-long", 600):
        agent = NodeDirectories(str(tmp_path))
        agent.claim(name, {}, 2)
        agent.reserve_after_exit(seconds)
        agent.release(name)

    found = {name: (one["alive"], one["taken"]) for name, one in agent.listing().items()}

    assert found == {"cr-short": (False, False), "cr-long": (False, True)}


def test_nodes_exempt_from_a_hosts_slot_limit_do_not_count_towards_that_limit(
    tmp_path,
):
    agent = NodeDirectories(str(tmp_path))

    slots = [agent.claim(f"cr-{n}", {}, limit) for n, limit in enumerate((None, None, 1, 1))]

    assert slots == [0, 1, 2, None]


@pytest.mark.server
def test_a_group_that_can_run_on_any_host_avoids_the_hosts_that_another_group_requires(lab, start):
    lab.host(), lab.host()
    hosts = [SshHost("h0", slots=2, labels=("big",), address="fast.lab"), SshHost("h1", slots=3)]

    cluster = start(shape(group("any", 3), group("big", 2, hosts="big")), hosts)

    found = {(n.node[:3], n.host, n.address) for n in cluster.wait_converged(DEADLINE_S).nodes}
    assert found == {("any", "h1", "127.0.0.1"), ("big", "h0", "fast.lab")}


@pytest.mark.server
def test_only_a_listed_service_that_waits_for_a_slot_is_told_that_it_moves_on_by_itself(lab):
    def listed(name, **keys):
        return Group(name, command="work", provider=["ssh", {"name": "b", "wait": "1h"}], **keys)

    # given a host whose one slot is taken
    ssh = SshProvider([lab.host().name], ssh_config=lab.config, slots=1)
    first = group("first", 1)
    with (
        closing(ssh),
        Cluster.start(shape(first), providers=[ssh, MemoryProvider("b")]) as run,
    ):
        run.wait_converged(DEADLINE_S)

        # when further groups ask for it
        job = listed("job", restart="never")
        run.update_desired(shape(first, group("plain", 1), job, listed("worker")))

        waiting = await_wait(run, "all places are taken")
        nodes = until(lambda: len(found := waiting()) == 3 and found, "all three wait")
        advice = {node.node: node.waits_for.rpartition("; ")[2] for node in nodes}

    assert advice == {
        "plain-0": "add hosts, raise `slots`, or end another run there",
        "job-0": "add hosts, raise `slots`, or end another run there",
        "worker-0": "it moves on by itself once another provider in its list takes it",
    }


@pytest.mark.server
def test_a_crashed_nodes_ssh_host_slot_stays_reserved_for_its_restart_even_if_another_run_is_waiting(
    lab, start
):
    hosts = [lab.host(), lab.host()]
    ours = start(shape(group("w", 4)), slots=2)
    before = places(ours, lab)
    theirs = start(shape(group("x", 1), run=2), slots=2)
    waiting = await_wait(theirs, "all places are taken on h")

    kill_all(ours, *hosts)
    [node] = waiting()
    assert (len(kept(*hosts)), node.restarts, node.last_error) == (4, 0, None)
    ours.restart(["w-3", "w-2", "w-1", "w-0"])

    assert places(ours, lab) == before
    assert not kept(*hosts)


@pytest.mark.server
def test_a_reserved_slot_survives_a_reconciler_restart_and_is_freed_when_its_node_is_removed(
    lab, start, tmp_path
):
    host, kept_run = lab.host(), {"store": tmp_path / "run.json", "unattended": 600, "slots": 2}
    ours = start(shape(group("w", 2)), **kept_run)
    before = places(ours, lab)
    kill_all(ours, host)
    ours.close(drain=False)
    until(lambda: not host.processes(), "its agent has left")
    theirs = start(shape(group("x", 2), run=2), slots=2)
    waiting = await_wait(theirs)

    ours = start(shape(group("w", 1)), **kept_run)

    assert places(ours, lab) == {"w-0": before["w-0"]}
    await_commands([host], [2])
    until(lambda: len(waiting()) == 1, "one of the other run still waits")
    theirs.close()
    kill_all(ours, host)
    ours.close()
    assert not kept(host)
    assert_clean([host])


@pytest.mark.server
def test_a_crash_looping_node_keeps_its_host_slot_if_the_other_hosts_are_full(lab, start):
    hosts = [lab.host(), lab.host()]
    late = group("late", 1, f"test -e ~/model || exit 1; {SERVE}")
    cluster = start(shape(group("full", 1, hosts="h1"), late))
    until(lambda: restarts(cluster), "it fails")
    theirs = start(shape(group("x", 1), run=2))

    until(lambda: restarts(cluster) > 4, "it fails again and again")
    (hosts[0].home / "model").touch()

    assert places(cluster, lab)["late-0"] == ("h0", 0)
    await_wait(theirs)


@pytest.mark.server
def test_waiting_for_a_free_host_slot_does_not_count_as_a_job_failure_or_retry(lab, start):
    host = lab.host()

    cluster = start(shape(group("job", 3, "echo ran >> ~/log", restart="never")))

    assert {node.result for node in cluster.wait_finished(DEADLINE_S).nodes} == {"succeeded"}
    assert (host.home / "log").read_text() == "ran\n" * 3
    cluster.close()
    assert not {EventKind.RETRY, EventKind.FAILED} & {one.kind for one in cluster.events(past=True)}
    assert not kept(host)


@pytest.mark.server
def test_a_requeued_job_releases_its_slot_to_the_next_job(lab, start):
    lab.host()
    second_try = (
        "cd; test -e $CLUSTER_RECONCILER_NODE || { touch $CLUSTER_RECONCILER_NODE; false; }"
    )
    keys = {"restart": "on-failure", "restart_on": "new-machine", "parallel": 1}

    cluster = start(shape(group("job", 2, second_try, **keys)))

    assert {node.result for node in cluster.wait_finished(DEADLINE_S).nodes} == {"succeeded"}


def head_and_worker(way):
    if way == "gang":
        gang = shape(group("w", 2, f"echo $MASTER_ADDR > ~/peer; {SERVE}", together=True))
        # With one create at a time, rank 0 gets the first host.
        return replace(gang, limits={"ssh": ProviderLimits(in_flight=1)})
    worker = group("w", 1, f"echo $PEER > ~/peer; {SERVE}", hosts="h1", env={"PEER": way})
    return shape(group("head", 1, hosts="h0"), worker)


@pytest.mark.server
@pytest.mark.parametrize("way", ["address:head-0:8786", "gang"])
def test_passing_a_loopback_address_to_a_node_on_another_host_gives_a_warning(lab, start, way):
    lab.host(), lab.isolated_host()

    cluster = start(head_and_worker(way))

    [warning] = cluster.wait_converged(DEADLINE_S).warnings
    assert "=127.0.0.1" in warning and "; give host h0 an `address`" in warning


@pytest.mark.server
def test_nodes_on_other_hosts_receive_a_hosts_configured_address(lab, start):
    _, far = lab.host(), lab.isolated_host()
    hosts = [{"host": "h0", "address": f"{lab.network}.1"}, "h1"]

    cluster = start(head_and_worker("address:head-0"), hosts)

    assert cluster.wait_converged(DEADLINE_S).warnings == ()
    assert (far.home / "peer").read_text() == f"{lab.network}.1\n"


@pytest.mark.server
def test_a_node_waiting_to_restart_keeps_its_gpu_while_no_reconciler_is_running(
    lab, start, tmp_path
):
    machine, home = Machine(tmp_path / "machine", [A100] * 2), tmp_path / "lab/h0"
    host = lab.host(
        f"SetEnv HOME={home} PATH={machine.bin}:{os.path.dirname(PYTHON)}:/usr/bin:/bin"
    )
    pair = shape(group("w", 2, SERVE.replace("CLUSTER_RECONCILER_SLOT", VISIBLE), gpu=1))
    kept_run = {"store": tmp_path / "run.json", "unattended": 600}
    ours = start(pair, **kept_run)
    before = places(ours, lab)
    kill_all(ours, host)
    ours.close(drain=False)
    until(lambda: not host.processes(), "its agent has left")

    waiting = await_wait(start(shape(group("x", 1, gpu=1), run=2)), "1 free GPU (")

    assert places(start(pair, **kept_run), lab) == before
    assert waiting()


@pytest.mark.server
def test_a_look_shows_room_only_on_a_host_that_is_up_in_service_and_has_a_free_slot(lab):
    free, off = lab.host(), lab.host()
    off.power_off()
    task, identity = shape(group("w", 1)).expand()["w-0"], AttemptIdentity(1, "w-0", 1)
    with closing(SshProvider([free.name, off.name], ssh_config=lab.config)) as provider:
        assert provider.room_for(identity, task) is Room.FREE
        assert not free.places()

        provider.mark_host(1, free.name, "drained")
        assert provider.room_for(identity, task) is Room.FULL
        provider.mark_host(1, free.name, None)
        assert provider.room_for(identity, task) is Room.FREE

        provider.create_lease(AttemptIdentity(1, "w-1", 2), task)
        assert provider.room_for(identity, task) is Room.FULL
