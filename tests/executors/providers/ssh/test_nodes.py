"""Nodes on hosts with a real sshd."""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster_reconciler import EventKind, ReadyCheck
from cluster_reconciler.executors.node.directories import NodeDirectories
from cluster_reconciler.executors.providers.remote.agent import link
from cluster_reconciler.executors.providers.ssh.placement import STARTS_MAX
from tests.kits.clocks import KeeperClock
from tests.kits.process.process_kit import SLEEP, STUBBORN, paths_under
from tests.kits.ssh.ssh_kit import (
    assert_clean,
    await_commands,
    failure,
    first,
    restarts,
    states,
    workers,
)
from tests.kits.waiting import DEADLINE_S, NEVER, NEVER_S, until


@pytest.mark.server
def test_ssh_nodes_are_spread_evenly_over_hosts_using_one_login_per_host(lab, start):
    hosts = [lab.host(), lab.host()]

    with start(workers(24), slots=20) as cluster:
        cluster.wait_converged(DEADLINE_S)
        await_commands(hosts, [12, 12])
        assert first(cluster, EventKind.READY) == "running at 127.0.0.1"

    assert [host.logins() for host in hosts] == [1, 1]
    assert_clean(hosts)


@pytest.mark.server
def test_an_ssh_node_gets_the_hosts_environment_and_its_secret_is_never_written_to_disk(
    lab, start, monkeypatch
):
    host = lab.host()
    monkeypatch.setenv("TOKEN", "open-sesame")
    line = "echo $HOME $CLUSTER_RECONCILER_ADDRESS $KEY slot $CLUSTER_RECONCILER_SLOT"

    cluster = start(workers(2, f"{line}; {SLEEP}", env={"KEY": "env:TOKEN"}), slots=2)

    assert (
        first(cluster, EventKind.OUTPUT, "slot 1") == f"stdout[1] {host.home} 127.0.0.1 *** slot 1"
    )
    cluster.wait_converged(DEADLINE_S)
    assert not any(b"open-sesame" in p.read_bytes() for p in host.home.rglob("*") if p.is_file())


@pytest.mark.server
def test_a_node_that_keeps_failing_on_an_ssh_host_is_reported_and_moved(lab, start):
    bad, good = lab.host(), lab.host()
    (good.home / "model").touch()

    cluster = start(
        workers(1, f"cd; cat model && echo up && {SLEEP}", ready=ReadyCheck(output="up"))
    )
    cluster.wait_converged(DEADLINE_S)

    assert "exited with code 1: cat: model" in failure(cluster) and "(on h0)" in failure(cluster)
    await_commands([bad, good], [0, 1])
    logs = paths_under(bad.home, "ended/*/stderr.log")
    assert ["cat: model" in log.read_text() for log in logs] == [True] * STARTS_MAX


@pytest.mark.server
@pytest.mark.parametrize(
    ("victims", "cause"), [("sleep", "was ended by SIGKILL"), ("python", "its keeper has ended")]
)
def test_a_killed_ssh_node_restarts_on_the_same_host_without_a_duplicate(
    lab, start, victims, cause
):
    hosts = [lab.host(), lab.host()]
    cluster = start(workers(1))
    cluster.wait_converged(DEADLINE_S)
    await_commands(hosts, [1, 0])
    old, pids = hosts[0].processes("sleep"), hosts[0].processes(victims)

    for number in (signal.SIGSTOP, signal.SIGKILL):
        subprocess.run(["sh", "-c", f"kill -{number} {' '.join(map(str, pids))}"], check=False)

    assert cause in failure(cluster)
    cluster.wait_converged(DEADLINE_S)
    await_commands(hosts, [1, 0])
    assert hosts[0].processes("sleep") != old


@pytest.mark.server
def test_stopping_an_ssh_node_allows_time_to_save_and_kills_daemons(tmp_path, lab, start):
    host = lab.host()
    saves = "trap 'sleep 0.2; touch ~/saved; exit' TERM; mkdir -p a/b; chmod 500 a; "
    shape = workers(
        1, f"{saves}{STUBBORN}sleep 1000", stop_time=NEVER, ready=ReadyCheck(output="stubborn")
    )

    clock = KeeperClock(tmp_path / "clock")
    cluster = start(shape, python=clock.python())
    cluster.wait_converged(DEADLINE_S)

    with ThreadPoolExecutor() as threads:
        closing = threads.submit(cluster.close)
        until((host.home / "saved").exists, "it saves")
        clock.advance(NEVER_S)
        closing.result()

    assert_clean([host])


@pytest.mark.server
def test_two_reconcilers_share_the_slots_of_a_host(lab, start, tmp_path, monkeypatch):
    host = lab.host()
    ours = start(workers(3), slots=4)
    ours.wait_converged(DEADLINE_S)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another"))
    theirs = start(workers(3), slots=4)

    until(lambda: "all places are taken on h0" in str(theirs.status().nodes), "they wait")
    await_commands([host], [4])
    assert theirs.leftovers == ()

    ours.close()
    theirs.wait_converged(DEADLINE_S)
    await_commands([host], [3])


def test_nodes_that_reserve_slots_on_a_host_concurrently_never_get_the_same_slot(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    agents = {f"n{number}": NodeDirectories(str(tmp_path)) for number in range(40)}

    with ThreadPoolExecutor(40) as threads:
        slots = list(threads.map(lambda name: agents[name].claim(name, {}, 20), agents))
    for name, agent in agents.items():
        agent.release(name)

    assert sorted(slot for slot in slots if slot is not None) == list(range(20))


@pytest.mark.server
def test_stopping_a_cluster_while_its_code_is_being_unpacked_leaves_nothing_on_the_ssh_host(
    lab, start, tmp_path
):
    host = lab.host()
    for number in range(2000):
        (tmp_path / f"app/{number}").mkdir(parents=True)

    with start(workers(1), copy=tmp_path / "app"):
        until(lambda: any((place / "work").exists() for place in host.places()), "it unpacks")

    assert_clean([host])


@pytest.mark.server
def test_each_restart_of_an_ssh_node_copies_the_current_folder_contents(lab, start, tmp_path):
    host, app, data = lab.host(), tmp_path / "app", os.urandom(2_000_000)
    for name in (".git/HEAD", "env/pyvenv.cfg", "deep/data"):
        (app / name).parent.mkdir(parents=True)
        (app / name).write_bytes(data)
    (app / "run").write_text("exit 3")
    (app / "run").chmod(0o755)
    cluster = start(workers(2, "./run", ready=ReadyCheck(output="up")), copy=app, slots=2)
    assert "exited with code 3" in failure(cluster)

    (app / "run").write_text(f"echo up; {SLEEP}")
    cluster.wait_converged(DEADLINE_S)

    assert [sorted(os.listdir(place / "work")) for place in host.places()] == [["deep", "run"]] * 2
    assert (host.places()[1] / "work/deep/data").read_bytes() == data


@pytest.mark.server
def test_an_ssh_disconnect_neither_restarts_the_node_nor_loses_output(lab, start):
    host = lab.host()
    cluster = start(workers(1, "while sleep 0.02; do echo $((n += 1)); done"))
    cluster.wait_converged(DEADLINE_S)

    host.hang_up()

    lines, end = [], None
    for event in cluster.events(past=True):
        lines += [int(event.text.split()[1])] if event.kind is EventKind.OUTPUT else []
        end = len(lines) + 30 if event.text == "h0 answers again" else end
        if len(lines) == end:
            break
    assert lines == list(range(1, end + 1))
    # The lines of the outage can arrive before the answer to the attach.
    until(lambda: states(cluster) == ["running"], "it is attached again")
    assert (restarts(cluster), cluster.status().warnings) == (0, ())


@pytest.mark.server
def test_ssh_nodes_end_when_the_reconciler_is_killed_and_the_next_run_cleans_up(lab, start):
    host = lab.host()
    program = f"""if True:
        import os
        from cluster_reconciler import Cluster, SshProvider
        from cluster_reconciler.executors.providers.remote.agent import link
        from tests.kits.ssh.ssh_kit import workers
        link.HANG_UP_S = 0.2
        provider = SshProvider(["h0"], ssh_config="{lab.config}")
        Cluster.start(workers(1, "yes"), providers=[provider]).wait_converged(30)
        os.kill(os.getpid(), 9)
    """

    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -9

    until(lambda: not host.processes(), "the node ends")
    with start(workers(0)) as cluster:
        assert len(cluster.leftovers) == 1
    assert_clean([host])


@pytest.mark.server
def test_closing_a_cluster_without_draining_it_still_ends_its_ssh_nodes(monkeypatch, lab, start):
    monkeypatch.setattr(link, "HANG_UP_S", NEVER_S)
    host = lab.host()
    cluster = start(workers(1))
    cluster.wait_converged(DEADLINE_S)

    cluster.close(drain=False)

    until(lambda: not host.processes(), "the node ends")


@pytest.mark.server
def test_a_connected_ssh_node_is_ready_only_after_the_programs_verdict(lab, start):
    lab.host()
    cluster = start(workers(1), membership="host")
    until(lambda: "it has connected" in "".join(cluster.story("w-0")))
    until(lambda: cluster.status().nodes[0].wait_kind == "verdict")

    assert cluster.report_ready("w-0", cluster.status().nodes[0].attempt)

    assert cluster.wait_converged(DEADLINE_S).nodes[0].restarts == 0
