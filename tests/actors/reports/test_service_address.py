"""`service_address` is where other nodes reach the port of a service's check, or else None."""

import json

import msgspec
import pytest
from msgspec.structs import replace

from cluster_reconciler import ClusterShape, Group, ReadyCheck, connect
from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.messages import HostEndpoint, LocalEndpoint, OrderNodes, SshEndpoint
from cluster_reconciler.messages.group import ListedProvider
from tests.kits.control.fixtures import user  # noqa: F401
from tests.kits.ports import free_port
from tests.kits.process.servers import serve
from tests.kits.service_addresses import http_status, service_addresses
from tests.kits.waiting import until

# ruff: noqa: F811  # `user` is a fixture

PORT = ReadyCheck(port=80)


def web(ready=PORT, **keys):
    return Group("w", command="serve", provider="lab", ready=ready, **keys)


def world_of(group, *endpoints):
    """Return a running group whose machines get these endpoints in turn."""
    left = iter(endpoints)

    class Lab(MemoryProvider):
        def create_lease(self, identity, spec):
            return replace(super().create_lease(identity, spec), endpoint=next(left))

    world = SteppingWorld(
        ClusterShape(groups=[group]),
        providers=lambda now: [Lab(name, now=now) for name in ("lab", "cloud")],
    )
    world.run(10)
    return world


def addresses(world):
    return [node.service_address for node in world.cluster.status().nodes]


@pytest.mark.parametrize(
    ("endpoint", "expected"),
    [
        (LocalEndpoint("/here"), "127.0.0.1:80"),
        (HostEndpoint("gpu1"), "gpu1:80"),
        (HostEndpoint("2001:db8::1"), "[2001:db8::1]:80"),
        (HostEndpoint(""), None),
        (HostEndpoint("nat", peer_ports=((80, 41080),)), "nat:41080"),
        (HostEndpoint("nat", peer_ports=((81, 41081),)), None),
        (HostEndpoint("nat", open_ports=((80, 41080),)), "nat:41080"),
        (HostEndpoint("nat", open_ports=()), None),
        (SshEndpoint("gpu1"), "gpu1:80"),
        (SshEndpoint("nat", 41022), None),
    ],
)
def test_the_service_address_has_only_a_port_that_leads_to_the_node(endpoint, expected):
    assert addresses(world_of(web(), endpoint)) == [expected]


@pytest.mark.parametrize(
    ("group", "expected"),
    [
        (web(ReadyCheck(port=80, port_step=10), count=2), ["a:80", "a:90"]),
        (web(ReadyCheck(http="http://[::1]:81/up", port_step=1), count=2), ["a:81", "a:82"]),
        (web(ReadyCheck(http="https://localhost/up")), ["a:443"]),
        (web(ReadyCheck(command="true")), [None]),
        (web(None), [None]),
        (web(restart="never"), [None]),
    ],
)
def test_the_port_is_that_of_a_services_own_check(group, expected):
    assert addresses(world_of(group, HostEndpoint("a"), HostEndpoint("a"))) == expected


def test_a_service_with_a_list_of_providers_has_an_address_on_each():
    group = web(count=2, restart_on="same-machine")
    lab = ListedProvider("lab", group.shape, group.boot, parallel=1)
    group = replace(group, providers=(lab, replace(lab, provider="cloud")))

    world = world_of(group, HostEndpoint("a"), HostEndpoint("b"))

    assert sorted(addresses(world)) == ["a:80", "b:80"]


def test_a_stopped_node_has_no_address_and_then_gets_that_of_its_new_machine():
    world = world_of(web(), HostEndpoint("a"), HostEndpoint("b"))

    world.cluster.tell(OrderNodes("stop", ("w-0",), {}))
    world.run(60)
    assert addresses(world) == [None]

    world.cluster.tell(OrderNodes("start", ("w-0",), {}))
    world.run(60)
    assert addresses(world) == ["b:80"]


def test_a_node_that_an_older_release_saved_has_no_service_address():
    saved = msgspec.to_builtins(NodeView("w-0", "w", "process", "running"))
    del saved["service_address"]

    assert msgspec.convert(saved, NodeView).service_address is None


@pytest.mark.process
def test_the_service_address_outlasts_the_reconciler_but_not_the_run(user):
    # Given a running service
    port = free_port()
    address = f"127.0.0.1:{port}"
    (user.folder / "cluster.toml").write_text(
        f"name = 'api'\nunattended = '1h'\n[groups.w]\ncommand = {serve(port)!r}\nready.port = {port}"
    )
    user("up -d --trace trace.jsonl")

    def shown(code=0):
        user("status --json", code)
        return service_addresses(user.out)["w-0"]

    assert shown() == address and http_status(address, "/200") == 200
    run = connect("api")
    assert [node.service_address for node in run.status().nodes] == [address]
    assert f"service address: {address}" in user("status w-0")

    # when its reconciler dies, then the saved status and the trace have the address
    until(lambda: any(address in file.read_text() for file in user.folder.rglob("status.json*")))
    user.kill()
    assert shown(1) == address
    assert address in json.dumps(user.json("replay trace.jsonl --state"))

    # when the run ends, then the address is gone
    user("down")
    assert [node.service_address for node in connect("api", ended=True).status().nodes] == [None]
