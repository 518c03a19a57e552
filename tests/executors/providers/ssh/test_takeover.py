"""The next process of a run finds the nodes on its hosts, also on those that do not answer."""

from functools import partial
from unittest.mock import Mock

import pytest

from cluster_reconciler import ClusterShape, Group, ProviderError, SshProvider
from cluster_reconciler.actors.store.file import RunStore
from tests.kits.ssh.pings import SILENCE_S, STEPPED_PYTHON, host_clock
from tests.kits.ssh.ssh_kit import (
    assert_clean,
    await_commands,
    restarts,
    seconds_until_lost,
    workers,
)
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.server


@pytest.fixture
def resume(start, tmp_path):
    return partial(start, store=tmp_path / "run.json", unattended=600)


def leave(cluster):
    cluster.wait_converged(DEADLINE_S)
    cluster.close(drain=False)


def refusing(lab):
    """Settings with which h0 cannot be reached."""
    other = lab.folder / "other"
    other.write_text(f"Host h0\n ProxyCommand false\nHost *\n{lab.config.read_text()}")
    return other


def task_with_reuse(began):
    """Its setup and its command each add a line to the file `began`."""
    tasks = Group(
        "trial",
        provider="ssh",
        reuse=True,
        parallel=1,
        setup=f"echo setup >>{began}",
        command=f"echo task >>{began}; exec sleep 1000",
        restart="on-failure",
    )
    return ClusterShape(run_id=1, groups=[tasks])


def test_a_new_reconciler_does_not_restart_a_node_whose_host_is_briefly_unreachable(
    lab, resume, tmp_path
):
    hosts, app = [lab.host(), lab.host()], tmp_path / "app"
    app.mkdir()
    leave(resume(workers(1), copy=app))
    app.rmdir()
    await_commands(hosts, [1, 0])
    before = [host.processes("sleep") for host in hosts]

    cluster = resume(workers(1), copy=app, ssh_config=(config := refusing(lab)))
    until(lambda: cluster.status().nodes[0].unreachable, "it shows")
    assert cluster.status(details=False).nodes[0].host == "h0"
    config.write_text(lab.config.read_text())

    cluster.wait_converged(DEADLINE_S)
    assert ([host.processes("sleep") for host in hosts], restarts(cluster)) == (before, 0)


def test_a_new_reconciler_waits_for_the_unreachable_host_of_a_task_on_a_reused_machine(
    lab, resume, tmp_path
):
    host, began = lab.host(), tmp_path / "began"
    leave(resume(shape := task_with_reuse(began)))
    await_commands([host], [1])
    before = host.processes("sleep")

    cluster = resume(shape, ssh_config=(config := refusing(lab)))
    until(lambda: any(node.unreachable for node in cluster.status().nodes), "it shows")
    config.write_text(lab.config.read_text())

    cluster.wait_converged(DEADLINE_S)
    await_commands([host], [1])
    assert began.read_text().split() == ["setup", "task"]
    assert (host.processes("sleep"), restarts(cluster)) == (before, 0)


def test_a_task_that_the_state_file_lacks_is_found_on_its_machine_although_the_listing_fails(
    lab, resume, tmp_path, monkeypatch
):
    host, began = lab.host(), tmp_path / "began"

    def write_until_a_turn(store, stored, write=RunStore.write):
        if any(attempt.life and attempt.life.place for attempt in stored.attempts):
            raise OSError("the disk is full")
        write(store, stored)

    with monkeypatch.context() as patched:
        patched.setattr(RunStore, "write", write_until_a_turn)
        leave(resume(shape := task_with_reuse(began)))
    await_commands([host], [1])
    before = host.processes("sleep")
    monkeypatch.setattr(SshProvider, "list_leases", Mock(side_effect=ProviderError("no answer")))

    cluster = resume(shape)

    cluster.wait_converged(DEADLINE_S)
    assert began.read_text().split() == ["setup", "task"]
    assert (host.processes("sleep"), restarts(cluster)) == (before, 0)


def test_a_new_reconciler_moves_a_node_whose_host_was_removed_from_the_host_list(lab, resume):
    hosts = [lab.host(), lab.host()]
    leave(resume(workers(1)))

    resume(workers(1), ["h1"]).wait_converged(DEADLINE_S)

    await_commands(hosts, [0, 1])
    assert_clean(hosts[:1])


def test_an_unreachable_node_keeps_its_original_timeouts_when_a_new_reconciler_has_shorter_ones(
    lab, resume
):
    lab.host(), lab.host()
    leave(resume(shape := workers(1, stop_time=1200)))

    cluster = resume(shape, ["h1"], ssh_config=refusing(lab), unattended=0, lost_after=1)

    until(lambda: cluster.status().nodes[0].unreachable, "it shows")
    status = cluster.status()
    assert (status.nodes[0].until - status.at).total_seconds() > 600 + 1200


def test_a_new_reconciler_replaces_an_unreachable_node_only_after_the_nodes_command_has_stopped(
    clock, lab, resume, tmp_path, pings
):
    hosts = [lab.host(), lab.host()]
    clocks = [host_clock(host) for host in hosts]
    resume = partial(resume, python=STEPPED_PYTHON, lost_after=1)
    line = f"flock -n {tmp_path}/only sleep 1000 || touch {tmp_path}/doubled"
    leave(resume(shape := workers(1, line, stop_time=0.5), unattended=NEVER_S))

    cluster = resume(shape, ssh_config=refusing(lab), unattended=0)

    # The node still runs with the earlier `unattended`, so the cluster waits for that long.
    assert seconds_until_lost(cluster) > NEVER_S + 0.5
    await_commands(hosts, [1, 0])
    clocks[0].advance_until(lambda: not hosts[0].processes("sleep"), step=NEVER_S)
    clock.advance(NEVER_S + 3 * SILENCE_S)
    cluster.wait_converged(DEADLINE_S)

    await_commands(hosts, [0, 1])
    assert not (tmp_path / "doubled").exists()
