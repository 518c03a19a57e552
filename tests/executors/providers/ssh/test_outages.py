"""Partitions and power cuts, with a network namespace for each host."""

import pytest

from cluster_reconciler import DrainIncomplete, EventKind, ReadyCheck, SshProvider
from cluster_reconciler.decider.state import needs_repair
from tests.kits.process.process_kit import SLEEP
from tests.kits.ssh.pings import LOST_AFTER_S, SILENCE_S, STEPPED_PYTHON, host_clock
from tests.kits.ssh.ssh_kit import (
    assert_clean,
    await_commands,
    failure,
    first,
    restarts,
    seconds_until_lost,
    states,
    workers,
)
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.server, pytest.mark.usefixtures("pings")]


def time_out_agent(host, clock):
    """Advance an unplugged host's clock until only the two processes of its keeper are left."""
    clock.advance_until(lambda: len(host.processes("python")) == 2, step=SILENCE_S)


def test_a_network_partition_marks_nodes_unreachable_and_restarts_none(lab, start, pings):
    hosts = [lab.isolated_host() for _ in range(5)]
    clocks = [host_clock(host) for host in hosts]
    cluster = start(workers(5), slots=3, python=STEPPED_PYTHON, lost_after=LOST_AFTER_S)
    cluster.wait_converged(DEADLINE_S)
    await_commands(hosts, [1] * 5)
    before = [host.processes("sleep") for host in hosts]

    for host in hosts[:3]:
        host.plug(False)
    pings.time_out(*hosts[:3])
    pings.await_answers(*hosts[3:])
    until(lambda: states(cluster) == ["running"] * 2 + ["unreachable"] * 3, "it shows")
    for host, clock in zip(hosts[:3], clocks[:3], strict=True):
        time_out_agent(host, clock)
    assert "h0: connection: no answer" in first(cluster, EventKind.WARNING, "h0")
    for host in hosts[:3]:
        host.plug(True)

    until(lambda: states(cluster) == ["running"] * 5, "all are heard again")
    assert ([host.processes("sleep") for host in hosts], restarts(cluster)) == (before, 0)
    cluster.close()
    assert_clean(hosts)


def test_a_node_on_an_unreachable_host_is_replaced_only_after_its_command_has_stopped(
    clock, lab, start, pings, tmp_path
):
    hosts = [lab.isolated_host(), lab.isolated_host()]
    clocks = [host_clock(host) for host in hosts]
    alone = f"trap '' TERM; flock -n {tmp_path}/only sleep 1000 || touch {tmp_path}/doubled"
    cluster = start(
        workers(1, alone, stop_time=0.5), python=STEPPED_PYTHON, lost_after=LOST_AFTER_S
    )
    cluster.wait_converged(DEADLINE_S)

    hosts[0].plug(False)
    pings.time_out(hosts[0])

    # The cluster waits for longer than the host takes to notice the outage and stop the command.
    assert seconds_until_lost(cluster) > SILENCE_S + LOST_AFTER_S + 0.5
    time_out_agent(hosts[0], clocks[0])
    await_commands(hosts, [1, 0])
    clocks[0].advance_until(lambda: not hosts[0].processes("sleep"), step=LOST_AFTER_S)
    clock.advance(LOST_AFTER_S + 3 * SILENCE_S)

    assert "h0 has not answered for" in failure(cluster)
    await_commands(hosts, [0, 1])
    assert not (tmp_path / "doubled").exists()
    hosts[0].plug(True)
    until(lambda: not hosts[0].places(), "its old place is removed")


def test_a_lost_node_on_an_unreachable_host_is_never_confirmed_gone(lab, start, pings):
    # given two lost nodes on an unreachable host, beside a node that is listed
    hosts = [lab.isolated_host(), lab.isolated_host()]
    provider = SshProvider(["h0", "h1"], ssh_config=lab.config, slots=2, lost_after=LOST_AFTER_S)
    cluster = start(workers(3), provider=provider, membership="host")
    until(lambda: sum(len(host.processes("sleep")) for host in hosts) == 3, "all run")
    for node in cluster.status(details=False).nodes:
        assert cluster.report_ready(node.node, node.attempt)
    cluster.wait_converged(DEADLINE_S)
    await_commands(hosts, [2, 1])
    cut_off = [x.identity for x in provider.list_leases(1) if x.lease.lease_id.startswith("h0/")]
    hosts[0].plug(False)
    pings.time_out(hosts[0])

    # when the provider has given them up
    for identity in cut_off:
        provider.give_up(identity)

    # then the one that waits for its turn is still listed and found
    def waiting():
        nodes = cluster.internals.view.nodes()
        return [one for one in cut_off if needs_repair(nodes[one.node])]

    until(lambda: len(waiting()) == 1, "one is replaced, and the other waits")
    [identity] = waiting()
    assert identity in {lease.identity for lease in provider.list_leases(1)}
    assert provider.find_lease(identity) is not None


def test_a_host_power_cut_during_startup_causes_a_single_restart(lab, start):
    host = lab.isolated_host()
    cluster = start(workers(1, f"cat ~/word; {SLEEP}", ready=ReadyCheck(output="mended")))
    await_commands([host], [1])

    host.power_off()
    (host.home / "word").write_text("mended\n")
    host.power_on()

    cluster.wait_converged(DEADLINE_S)
    assert (restarts(cluster), len(host.places())) == (1, 1)


def test_a_nodes_exit_during_a_network_outage_is_reported_with_its_cause_after_reconnecting(
    lab, start, pings
):
    host = lab.isolated_host()
    clock = host_clock(host)
    command = "until rm ~/end 2>&-; do sleep 0.1; done; echo full >&2; exit 4"
    cluster = start(workers(1, command), python=STEPPED_PYTHON, lost_after=LOST_AFTER_S)
    cluster.wait_converged(DEADLINE_S)
    host.plug(False)
    pings.time_out(host)
    time_out_agent(host, clock)
    until(lambda: states(cluster) == ["unreachable"], "it shows")

    (host.home / "end").touch()
    until(lambda: not host.processes(), "it ends")
    host.plug(True)

    assert "exited with code 4: full (on h0)" in failure(cluster)


def test_drain_reports_a_node_on_an_unreachable_host_and_cleans_up_when_the_host_returns(
    lab, start, pings
):
    hosts = [lab.isolated_host(), lab.isolated_host()]
    clocks = [host_clock(host) for host in hosts]
    cluster = start(workers(2), python=STEPPED_PYTHON, lost_after=LOST_AFTER_S)
    cluster.wait_converged(DEADLINE_S)
    hosts[0].plug(False)

    with pytest.raises(DrainIncomplete, match="h0/cr-w-"):
        cluster.drain(0.5)
    pings.time_out(hosts[0])
    time_out_agent(hosts[0], clocks[0])
    await_commands(hosts, [1, 0])

    hosts[0].plug(True)
    cluster.close()
    assert_clean(hosts)


def test_a_host_that_is_renamed_keeps_its_node(lab, start):
    host = lab.isolated_host()
    cluster = start(workers(1, f"hostname renamed && {SLEEP}"))
    cluster.wait_converged(DEADLINE_S)

    host.hang_up()

    assert first(cluster, EventKind.PROGRESS) == "h0 answers again"
    cluster.close()
    assert_clean([host])
