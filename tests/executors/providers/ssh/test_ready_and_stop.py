"""`ready.http`, `stop_signal`, `before_stop` and the order of stops, on SSH hosts and on a cloud."""

import pytest
from msgspec.structs import replace

from cluster_reconciler import MachinesProvider, ReadyCheck
from tests.kits.log_kit import logged
from tests.kits.ports import free_port
from tests.kits.process.servers import IN_ORDER, master_in, record_in, serve
from tests.kits.service_addresses import http_status
from tests.kits.ssh.cloud import Cloud
from tests.kits.ssh.ssh_kit import workers
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.server


@pytest.mark.parametrize("kind", ["hosts", *proofs("cloud")])
def test_cluster_shutdown_stops_a_remote_client_before_the_server_that_it_uses(
    lab, start, tmp_path, kind
):
    # Given a server, and a client that names it and has a stop_signal
    port, env = free_port(), master_in(tmp_path)
    command = f"trap 'echo server >>$RECORD; exit' TERM; ({serve(port)}) & wait"
    shape = workers(1, command, env=env, ready=ReadyCheck(http=f"http://localhost:{port}/200"))
    boot = {"env": {**env, "SERVER": "address:w-0"}, "ready": ReadyCheck(output="up")}
    [client] = workers(1, "$MASTER; true", stop_signal="SIGQUIT", **boot).groups
    shape = replace(shape, groups=(*shape.groups, replace(client, group_id="client")))
    if kind == "cloud":
        cluster = start(shape, provider=MachinesProvider(Cloud(lab)))
    else:
        cluster = start(shape, hosts=[lab.host().name], slots=2)
    cluster.wait_converged(DEADLINE_S)

    cluster.drain()

    assert record_in(tmp_path) == [*(line.format("QUIT") for line in IN_ORDER), "server"]


def test_an_ssh_host_has_a_service_address_unless_it_is_known_only_by_its_loopback(lab, start):
    # Given a host in a network, and two that seem to be other machines behind tunnels
    port, _ = free_port(3), [lab.isolated_host(), lab.rebooting_host(), lab.rebooting_host()]
    command = serve("$CLUSTER_RECONCILER_PORT")
    far = command.replace("127.0.0.1", "0.0.0.0")
    command = f"case $CLUSTER_RECONCILER_ADDRESS in 127.*) {command};; *) {far};; esac"
    shape = workers(3, command, ready=ReadyCheck(port=port, port_step=1))

    cluster = start(shape, ["h0", "h1", {"host": "h2", "address": "127.0.0.1"}], slots=1)

    found = {node.host: node.service_address for node in cluster.wait_converged(DEADLINE_S).nodes}
    assert found["h0"].startswith(f"{lab.network}.") and found["h1"] is None
    assert http_status(found["h0"], "/200") == http_status(found["h2"], "/200") == 200


@pytest.mark.parametrize(
    "kind",
    ["hosts", pytest.param("cloud", marks=pytest.mark.proof)],
)
def test_remote_before_stop_hook_runs_before_sigterm_and_its_failure_is_logged(
    lab, start, tmp_path, kind
):
    command = "trap 'echo TERM >>$RECORD; exit' TERM; echo up; sleep 1000 & wait"
    line, ready = "echo before >>$RECORD; echo no luck; exit 3", ReadyCheck(output="up")
    shape = workers(
        1, command, env=master_in(tmp_path), ready=ready, before_stop=line, stop_time=60
    )
    if kind == "cloud":
        cluster = start(shape, provider=MachinesProvider(Cloud(lab)))
    else:
        cluster = start(shape, hosts=[lab.host().name])
    cluster.wait_converged(DEADLINE_S)

    with logged("WARNING", "{message}") as warnings:
        cluster.drain()

    assert record_in(tmp_path) == ["before", "TERM"]
    assert "w-0: `before_stop` exited with code 3: no luck" in warnings
