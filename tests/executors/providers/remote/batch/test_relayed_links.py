"""Links that go through a server, to machines that a first process holds."""

import subprocess
import sys

import pytest

from cluster_reconciler import EventKind
from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.node.batch.first_process import UNATTENDED
from cluster_reconciler.executors.node.keeper.presence import MACHINE_ENDS
from cluster_reconciler.executors.node.machine import pids_by_marked_folder
from cluster_reconciler.executors.providers.remote.agent import link
from cluster_reconciler.messages import Lifecycle
from tests.kits.process.process_kit import SLEEP, command_line
from tests.kits.schedulers.held_kit import Held, first_process
from tests.kits.ssh.hosts import QUICK, Lab
from tests.kits.ssh.ssh_kit import first, restarts, states
from tests.kits.waiting import DEADLINE_S, NEVER_S, until

pytestmark = pytest.mark.process


@pytest.fixture
def held(tmp_path, monkeypatch):
    monkeypatch.setattr(link, "HANG_UP_S", 0.01)
    monkeypatch.setattr(link, "RELAYED_FIRST_PAUSE_S", 0.1)
    with Held(tmp_path) as machines:
        yield machines


def running(held, command=SLEEP, **settings):
    cluster = held.start(command, **settings)
    cluster.wait_converged(DEADLINE_S)
    return cluster


def test_a_node_survives_an_outage_of_the_server_that_relays_its_connection(held):
    cluster = running(held)
    (way,) = held.provider._links.connected_links()

    held.go_away()
    said = "pod m0: connection: it cannot be made (error: the server is away); the connection is tried again"
    until(lambda: way.failure_message() == said, "a try fails")
    held.come_back()

    first(cluster, EventKind.PROGRESS, "pod m0 answers again")
    until(lambda: states(cluster) == ["running"], "it is followed again")
    assert restarts(cluster) == 0
    assert len(commands_of(held.folder)) == 1


def commands_of(folder):
    name = str(folder / "m0")
    return [
        pid
        for pid in pids_by_marked_folder([name], "HELD").get(name, ())
        if command_line(pid) == "sleep 1000"
    ]


def test_machine_termination_stops_the_command_gracefully_and_is_reported_as_a_failure(
    held, tmp_path
):
    script = f"trap 'sleep 0.1; touch {tmp_path}/saved; exit 0' TERM; echo up; sleep 1000 & wait"
    cluster = running(held, script)
    first(cluster, EventKind.OUTPUT, "up")

    held.processes["m0"].terminate()

    assert MACHINE_ENDS in first(cluster, EventKind.FAILED)
    until((tmp_path / "saved").exists, "the command has had its time")


def test_closing_the_provider_ends_the_entrypoint_process_of_its_pod(held):
    cluster = running(held)

    cluster.close(drain=False)
    held.provider.close()

    assert held.processes["m0"].wait(DEADLINE_S) == UNATTENDED


def die_with_a_node(folder, lifecycle):
    """Kill a reconciler once its node runs.  Only that starts the short `unattended` timeout."""
    program = f"""if True:
        import os
        from cluster_reconciler import EventKind
        from cluster_reconciler.messages import Lifecycle
        from tests.kits.schedulers.held_kit import Held
        held = Held("{folder}", starts_machines=False)
        cluster = held.start(
            "echo; {SLEEP}", unattended=0.05, lost_after={NEVER_S}, lifecycle={lifecycle}
        )
        next(event for event in cluster.events(past=True) if event.kind is EventKind.OUTPUT)
        os.kill(os.getpid(), 9)
    """
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == -9


def test_a_pod_exits_after_a_timeout_once_the_reconciler_has_died(held):
    machine = first_process(held, str(held.folder / "m0"))

    die_with_a_node(held.folder, None)

    assert machine.wait(DEADLINE_S) == UNATTENDED
    assert machine.stderr.read() == b"no reconciler was there for 0.05 s\n"


def test_an_abandoned_pod_stays_up_longer_if_its_job_declares_outputs(held):
    name = str(held.folder / "m0")
    machine = first_process(held, name)

    die_with_a_node(held.folder, f'Lifecycle("never", outputs=("a",), outputs_to="{name}")')

    until(
        lambda: pids_by_marked_folder([name], "HELD")[name] == [machine.pid], "the keeper has ended"
    )
    with pytest.raises(subprocess.TimeoutExpired):
        machine.wait(0.2)


@pytest.mark.server
def test_three_nodes_behind_a_login_host_need_only_two_ssh_logins_to_run_and_fetch_their_outputs(
    held, tmp_path
):
    lab = held.enter_context(Lab(tmp_path / "lab", f"{QUICK}\nMaxSessions 1"))
    host, held.login = lab.host(), SshAddress("h0")
    job = Lifecycle("never", outputs=("model",), outputs_to=str(tmp_path / "results"))

    held.start("seq 600000 > model", count=3, lifecycle=job, ssh_config=lab.config)

    until(lambda: len([*tmp_path.glob("results/w-*/model")]) == 3, "all are fetched")
    expected = "".join(f"{number}\n" for number in range(1, 600_001))
    assert all(one.read_text() == expected for one in tmp_path.glob("results/w-*/model"))
    assert host.logins() == 2
