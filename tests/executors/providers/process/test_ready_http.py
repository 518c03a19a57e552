"""`ready.http`: what passes, what a failure says, and that the keeper is never held up."""

import subprocess
import threading
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster_reconciler import Group, ShapeFileError
from cluster_reconciler.executors.node.keeper.http_check import check_url, open_tcp_connection
from cluster_reconciler.executors.node.keeper.readiness import PASSES
from cluster_reconciler.executors.providers.process import Containment
from cluster_reconciler.messages import ClusterShape, ReadyCheck, ShapeError
from tests.kits.process import web_server
from tests.kits.process.servers import serve
from tests.kits.waiting import NEVER, NEVER_S, until

SHORT = timedelta(seconds=0.05)
one_containment = pytest.mark.parametrize("containment", [Containment.SUBREAPER])


@pytest.fixture
def serving():
    """Starts a server in this process, and returns its port."""
    with ExitStack() as stack:

        def start(host="127.0.0.1", certificate=None):
            server = stack.enter_context(web_server.server(host, 0, certificate))
            threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
            stack.callback(server.shutdown)
            return server.socket.getsockname()[1]

        yield start


@pytest.mark.parametrize(
    ("path", "fault"),
    [
        ("/200", None),
        ("/204", None),
        ("/304", None),
        ("/404", "404 Not Found"),
        ("/503", "503 Service Unavailable"),
        ("/302/%2F200", None),
        ("/307/%2F500", "500 Internal Server Error"),
        ("/302/https:%2F%2Flogin.invalid%2F", None),
        ("/302", "more than 10 redirects"),
        ("/nothing", "the server closed the connection without a response"),
        ("/raw/SSH-2.0%0D%0A", "the server's response is not valid HTTP"),
        ("/raw/HTTP/1.1%20500%20a%1B[2Jb%0D%0A%0D%0A", "500 a[2Jb"),
    ],
)
def test_http_readiness_check_judges_statuses_and_redirects_like_a_kubernetes_probe(
    serving, path, fault
):
    assert check_url(f"http://localhost:{serving()}{path}", open_tcp_connection) == fault


def test_http_readiness_check_sends_the_literal_path_with_basic_auth_and_ignores_proxies(
    serving, port, monkeypatch, capsys
):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{port}")
    host = f"localhost:{serving()}"

    assert (
        check_url(f"http://ada:p%40ss@{host}/200/$(id);'é'?a=$B&c#d", open_tcp_connection) is None
    )

    request = f"GET /200/$(id);'%C3%A9'?a=$B&c {host} Basic YWRhOnBAc3M=\n"
    assert capsys.readouterr().out == request


def test_http_readiness_check_drops_credentials_on_a_redirect_to_another_port(serving, capsys):
    other = f"localhost:{serving()}"

    check_url(
        f"http://ada:pw@localhost:{serving()}/302/http:%2F%2F{other}%2F200", open_tcp_connection
    )

    assert capsys.readouterr().out.endswith(f"GET /200 {other} None\n")


def test_http_readiness_check_on_localhost_also_tries_the_ipv6_loopback(serving):
    try:
        number = serving("::1")
    except OSError:
        pytest.skip("this machine has no IPv6")

    faults = [
        check_url(f"http://{host}:{number}/200", open_tcp_connection)
        for host in ("localhost", "[::1]", "127.0.0.1")
    ]

    assert faults == [None, None, "connection refused"]


@pytest.mark.process
def test_http_readiness_check_accepts_any_certificate_and_suggests_http_for_a_server_without_tls(
    serving, tmp_path
):
    pem = tmp_path / "server.pem"
    key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=example.invalid"
    line = ["openssl", "req", "-x509", *key.split(), "-keyout", pem, "-out", pem]
    subprocess.run(line, check=True, capture_output=True)

    assert (
        check_url(f"https://localhost:{serving(certificate=pem)}/200", open_tcp_connection) is None
    )
    assert "write http://" in check_url(f"https://localhost:{serving()}/200", open_tcp_connection)


@pytest.mark.process
def test_a_node_is_in_the_cluster_only_while_its_http_readiness_check_passes(ground, port):
    # Given a server that is still loading
    ready = ReadyCheck(http=f"http://localhost:{port}/file", every=SHORT, failures=2)
    node = ground.start(serve(port), ready=ready)
    until(lambda: len(node.said) >= 2, "two requests")
    assert not node.joined.is_set()

    # When it is healthy, then it joins, and its keeper has not loaded TLS
    (node.directory / "work" / "status").write_text("200")
    node.wait_joined()
    assert "libssl" not in Path(f"/proc/{node.pids()['keeper']}/maps").read_text()

    # When it is not healthy any more, then the reason has its answer
    (node.directory / "work" / "status").unlink()
    reason = "its check failed 2 times: `ready.http`: 503 Service Unavailable"
    assert node.wait_lost().startswith(reason)


@pytest.mark.process
@one_containment
def test_a_logged_failure_of_the_check_is_not_the_last_line_of_a_healthy_node(
    keeper_clock, ground, port
):
    # Given a server that is still loading, for so long that its log says so
    url = f"http://localhost:{port}/file"
    ready = ReadyCheck(http=url, timeout=NEVER, every=SHORT, failures=10**6)
    node = ground.start(serve(port), ready=ready)
    until(lambda: node.said, "a request")
    keeper_clock.advance_until(lambda: "not ready yet" in str(node.lines), step=1)
    status = node.directory / "work" / "status"

    # When it becomes healthy, then the log says so
    status.write_text("200")
    keeper_clock.advance_until(lambda: str(node.lines).count(PASSES) == 1, step=1)

    # When it fails a later check and recovers, then the log says so again
    status.unlink()
    keeper_clock.advance_until(lambda: "check failed (1 of" in str(node.lines), step=1)
    status.write_text("200")
    keeper_clock.advance_until(lambda: str(node.lines).count(PASSES) == 2, step=1)
    assert PASSES in str(node.lines).rpartition("[keeper]")[2]


@pytest.mark.process
@one_containment
def test_http_readiness_check_reports_connection_refused_and_masks_the_url_password(
    keeper_clock, ground, port
):
    url = f"http://ada:hunter22@localhost:{port}/"

    node = ground.start("echo hunter22; exec sleep 1000", ready=ReadyCheck(http=url, timeout=NEVER))
    node.wait_said("***")
    keeper_clock.advance_until(lambda: "not ready yet" in str(node.lines), step=1)

    keeper_clock.advance(NEVER_S)

    assert "was not ready within 3600 s: `ready.http`: connection refused" in node.wait_lost()
    assert node.said == ["***"]


@pytest.mark.process
@one_containment
@pytest.mark.parametrize("path", ["silent", "trickle"])
def test_http_readiness_check_sends_another_request_when_the_first_request_times_out(
    ground, port, path
):
    url = f"http://localhost:{port}/{path}"

    node = ground.start(serve(port), ready=ReadyCheck(http=url, check_time=6 * SHORT))

    until(lambda: len(node.said) >= 2, "a second request")
    assert not node.joined.is_set()


@pytest.mark.process
def test_a_hanging_ready_http_request_delays_neither_output_nor_stop(ground, port):
    ready = ReadyCheck(http=f"http://localhost:{port}/silent", check_time=timedelta(hours=1))
    node = ground.start(serve(port), ready=ready, stop_time=timedelta(hours=1))
    until(lambda: node.said, "the server's line about the request")

    ground.destroy(node)

    node.wait_gone()


@pytest.mark.process
@one_containment
def test_http_readiness_check_fails_the_node_if_another_program_holds_the_port(ground, serving):
    number = serving()

    node = ground.start(ready=ReadyCheck(http=f"http://localhost:{number}/200"))

    assert node.wait_lost().startswith(f"port {number} is taken by another program")


@pytest.mark.parametrize(
    "url",
    [
        "localhost:8000/health",
        "/health",
        "ftp://localhost/",
        "http://example.invalid/",
        "http://localhost.example.invalid/",
        "http://localhost:80@example.invalid/",
        "http://localhost:$PORT/",
        "http://localhost:0/",
        "http://localhost:65536/",
        "http://localhost/a b",
        "http://localhost/\r\nHost: x",
        "http://localhost/" + "a" * 2000,
    ],
    ids=lambda url: url[:40],
)
def test_http_readiness_check_rejects_malformed_and_non_local_urls(url):
    with pytest.raises(ShapeFileError, match=r"ready\.http: expected a URL"):
        Group("g", count=1, command="serve", ready={"http": url})
    good = Group("g", count=1, command="serve")
    bad = replace(good, boot=replace(good.boot, ready=ReadyCheck(http=url)))
    with pytest.raises(ShapeError, match=r"ready\.http must be a URL"):
        ClusterShape(groups=(bad,)).canonical()


def test_local_replicas_sharing_a_ready_http_port_get_a_warning():
    with pytest.warns(UserWarning, match="2 nodes on this machine cannot all have port 80"):
        Group("g", count=2, command="serve", ready={"http": "http://localhost/"})
