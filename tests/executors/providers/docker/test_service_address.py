"""The address of a service in a container: the container's own, or a port of its host."""

from contextlib import ExitStack, closing

import pytest
from msgspec.structs import replace

from cluster_reconciler import Cluster, DockerProvider, ReadyCheck, RetryPolicy
from cluster_reconciler.executors.providers.docker.containers import ports_open_at, published_ports
from cluster_reconciler.messages import Lifecycle
from tests.kits.docker.docker_kit import seconds, shape
from tests.kits.docker.engines import IMAGE, own_engine
from tests.kits.waiting import DEADLINE_S, until

SERVE = "mkdir -p /www; hostname >/www/index.html; exec httpd -f -h /www"


@pytest.fixture(scope="module")
def running_engine():
    with own_engine(own_network=True) as engine:
        yield engine


@pytest.fixture
def gateway(engine):
    """The address of the engine's host in the containers' network."""
    subnet = engine.api.inspect_network("bridge")["IPAM"]["Config"][0]["Subnet"]
    return subnet.replace(".0/16", ".1")


@pytest.fixture
def start(engine):
    def start(shape, **settings):
        provider = DockerProvider(host=engine.host, image=IMAGE, **settings)
        stack.enter_context(closing(provider))
        retry = RetryPolicy(initial_delay=seconds(0.05))
        cluster = Cluster.start(shape, providers=[provider], retry=retry)
        stack.callback(cluster.close, drain=False)
        cluster.wait_converged(DEADLINE_S)
        return cluster

    with ExitStack() as stack:
        yield start


def web(ports="", count=1, **boot):
    options = {"ports": ports} if ports else {}
    return shape(SERVE, count=count, options=options, ready=ReadyCheck(port=80), **boot)


def answers(engine, node):
    """Return whether a request from a new container to the node's address reaches that node."""
    client = engine.api.create_container(IMAGE, ["wget", "-qO-", node.service_address])
    engine.api.start(client)
    engine.api.wait(client, timeout=DEADLINE_S)
    name = engine.api.inspect_container(node.lease_id)["Config"]["Hostname"]
    return engine.api.logs(client).decode() == f"{name}\n"


@pytest.mark.server
def test_with_an_address_each_container_is_reached_at_its_published_port(engine, start, gateway):
    nodes = start(web("80", count=2), address=gateway).status().nodes

    assert [node.service_address.partition(":")[0] for node in nodes] == [gateway] * 2
    assert [answers(engine, node) for node in nodes] == [True, True]


@pytest.mark.server
def test_by_default_a_container_is_reached_at_its_own_ip_address_and_port(engine, start):
    [node] = start(web("8080:80")).status().nodes

    assert node.service_address == f"{node.address}:80" and answers(engine, node)


@pytest.mark.server
def test_a_port_that_is_not_published_at_the_address_gives_no_service_address(start, gateway):
    [node] = start(web("8081:81"), address=gateway).status().nodes

    assert node.service_address is None


@pytest.mark.server
def test_a_reference_keeps_the_port_that_it_names(engine, start, gateway):
    # Another value would restart the clients at an upgrade.
    server = web("8080:80")
    env = {f"AT{port}": f"address:web-0:{port}" for port in (80, 8080)}
    [client] = shape("echo $AT80 $AT8080; exec sleep 1000", env=env).groups
    both = replace(server, groups=(*server.groups, replace(client, group_id="client")))

    nodes = {node.node: node for node in start(both, address=gateway).status().nodes}

    expected = f"{gateway}:80 {gateway}:8080".encode()
    until(lambda: expected in engine.api.logs(nodes["client-0"].lease_id))
    assert nodes["web-0"].service_address == f"{gateway}:8080"


@pytest.mark.server
@pytest.mark.parametrize("verb", ["kill", "restart"])
def test_the_service_address_follows_a_container_that_comes_back_with_another_port(
    engine, start, gateway, verb
):
    lifecycle = Lifecycle(restart_on="same-machine")
    cluster = start(web("80", lifecycle=lifecycle), address=gateway)
    [old] = cluster.status().nodes

    getattr(engine.api, verb)(old.lease_id)

    [new] = until(lambda: [n for n in cluster.status().nodes if n.ready and n.restarts])
    assert new.service_address != old.service_address and answers(engine, new)


BOTH_FAMILIES = {"80/tcp": [("0.0.0.0", 1), ("::", 2)]}


@pytest.mark.parametrize(
    ("network", "published", "host", "expected"),
    [
        ("host", {}, "gpu1", None),
        ("none", {}, "127.0.0.1", ()),
        ("default", BOTH_FAMILIES, "gpu1", ((80, 1),)),
        ("default", BOTH_FAMILIES, "2001:db8::1", ((80, 2),)),
        ("default", {"80/udp": [("0.0.0.0", 1)], "81/tcp": []}, "gpu1", ()),
        ("slirp4netns", {"80/tcp": [("", 1)]}, "127.0.0.1", ((80, 1),)),
        ("default", {"80/tcp": [("127.0.0.1", 1)]}, "gpu1", ()),
        ("default", {"80/tcp": [("127.0.0.1", 1)]}, "localhost", ((80, 1),)),
        ("default", {"80/tcp": [("192.0.2.1", 1), ("192.0.2.2", 2)]}, "192.0.2.2", ((80, 2),)),
    ],
)
def test_only_tcp_ports_that_listen_at_the_host_are_open(network, published, host, expected):
    ports = {
        inner: [{"HostIp": ip, "HostPort": str(port)} for ip, port in bindings] or None
        for inner, bindings in published.items()
    }
    container = {"HostConfig": {"NetworkMode": network}, "NetworkSettings": {"Ports": ports}}

    assert ports_open_at(container, host) == expected


@pytest.mark.parametrize("unbound", [{"HostIp": "", "HostPort": ""}, {"HostPort": None}, {}])
def test_a_binding_without_a_host_port_is_skipped(unbound):
    ports = {"80/tcp": [unbound, {"HostIp": "", "HostPort": "1"}], "81/tcp": [unbound]}
    container = {"HostConfig": {"NetworkMode": "default"}, "NetworkSettings": {"Ports": ports}}

    assert ports_open_at(container, "gpu1") == ((80, 1),)
    assert published_ports(container) == ("0.0.0.0:1->80/tcp",)
