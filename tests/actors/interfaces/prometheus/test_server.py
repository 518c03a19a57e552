"""The listener: its address, its limits and its end."""

import socket
from contextlib import ExitStack

import pytest

from cluster_reconciler import ClusterError, MetricsCollector, serve_metrics
from cluster_reconciler.actors.interfaces.prometheus import server as serving
from cluster_reconciler.actors.interfaces.prometheus.address import MetricsAddress
from tests.kits.metrics_kit import is_closed, request, scraped
from tests.kits.runtime.cluster_kit import started
from tests.kits.waiting import DEADLINE_S, NEVER_S


@pytest.fixture(autouse=True)
def no_client_timeout(monkeypatch):
    monkeypatch.setattr(serving, "CLIENT_S", NEVER_S)


@pytest.mark.parametrize(
    ("text", "url", "is_open"),
    [
        (9464, "http://127.0.0.1:9464/metrics", False),
        ("localhost:1", "http://127.0.0.1:1/metrics", False),
        ("[::1]:65535", "http://[::1]:65535/metrics", False),
        ("0.0.0.0:80", "http://0.0.0.0:80/metrics", True),
    ],
)
def test_the_metrics_address_defaults_to_loopback_and_warns_when_public(text, url, is_open):
    address = MetricsAddress.parse(text)

    assert (address.url, address.exposure_warning is not None) == (url, is_open)


@pytest.mark.parametrize(
    "text", ["", ":80", "127.0.0.1", "127.0.0.1:65536", "::1:80", "host:80", "-1", "²", None, True]
)
def test_an_invalid_metrics_address_is_refused_with_an_example(text):
    with pytest.raises(ValueError, match=r"such as 127\.0\.0\.1:9464"):
        MetricsAddress.parse(text)


def test_the_metrics_server_closes_with_its_cluster_and_frees_the_port():
    with started() as cluster, socket.socket() as silent:
        server = serve_metrics(cluster, 0)
        silent.connect(("127.0.0.1", server.port))
        assert scraped(server.port).states("g") == {"running": 1}

        cluster.close()

        assert is_closed(server.port)
        silent.settimeout(DEADLINE_S)
        assert silent.recv(1) == b""
    server.close()
    serve_metrics(MetricsCollector(), server.port).close()


def test_a_metrics_server_for_a_closed_cluster_closes_at_once():
    with started() as cluster:
        pass

    assert is_closed(serve_metrics(cluster, 0).port)


@pytest.fixture
def port():
    with serve_metrics(MetricsCollector(), "127.0.0.1:0") as server:
        yield server.port


def test_serve_metrics_reports_a_port_that_is_in_use(port):
    with pytest.raises(ClusterError, match=f"at 127.0.0.1:{port}: the port is in use"):
        serve_metrics(MetricsCollector(), port)


def test_the_metrics_server_rejects_other_paths_and_methods(port, capfd):
    assert request(port, "/metrics?name[]=x")[0] == 200
    assert request(port, "/")[0] == 404
    assert request(port, method="POST")[0] == 501
    assert capfd.readouterr() == ("", "")


def test_the_metrics_server_disconnects_its_oldest_idle_clients_to_answer_a_new_request(port):
    with ExitStack() as stack:
        count = 2 * serving.CLIENTS_MAX
        connect = lambda: socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S)
        silent = [stack.enter_context(connect()) for _ in range(count)]

        assert request(port)[0] == 200

        assert {client.recv(1) for client in silent[: count - serving.CLIENTS_MAX + 1]} == {b""}


def test_the_metrics_server_disconnects_a_client_after_its_timeout(port, monkeypatch):
    monkeypatch.setattr(serving, "CLIENT_S", 0.0)
    with socket.create_connection(("127.0.0.1", port), timeout=DEADLINE_S) as client:
        assert client.recv(1) == b""
