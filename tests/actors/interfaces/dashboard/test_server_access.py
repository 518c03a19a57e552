"""Only the owner gets into the dashboard, and no request is without a limit."""

import json
import socket
from contextlib import ExitStack, suppress

import pytest

from cluster_reconciler.actors.interfaces.dashboard import access
from tests.kits.waiting import DEADLINE_S
from tests.kits.web.web_kit import dashboard, simulated

READS = ("", "/timeline", "/events", "/logs", "/curves")
CHANGES = ("/restart", "/rerun", "/cancel", "/start", "/quote", "/scale", "/down")


@pytest.fixture
def run(site):
    with simulated(2) as cluster:
        yield f"/api/{site.run('sim')}"
        assert [node.attempt for node in cluster.status().nodes] == [1, 2], "nothing has changed"


def connected(site):
    return socket.create_connection(("127.0.0.1", site.port), timeout=DEADLINE_S)


def until_closed(peer):
    data = b""
    with suppress(ConnectionResetError):
        while more := peer.recv(65536):
            data += more
    return data


def test_every_api_request_without_the_right_token_gets_401(site, run):
    requests = [("GET", "/api/runs"), *(("GET", run + path) for path in READS)]
    requests += (("POST", run + path) for path in CHANGES)
    with dashboard() as other:
        wrong = None, "Bearer", f"Bearer {other.token}", f"Bearer {site.token[:-1]}", "Bearer é"

    for method, path in requests:
        for given in wrong:
            answer = site.request(method, f"{path}?token={site.token}", "{}", Authorization=given)
            assert (answer.status, b"sim" in answer.data) == (401, False), (path, given)


def test_cross_site_requests_are_refused_even_with_the_token(site, run):
    hosts = "evil.example", f"127.0.0.1.evil.example:{site.port}", "localhost:1@evil.example"
    origins = "null", "http://evil.example", f"http://127.0.0.1:{site.port + 1}", "http://127.0.0.1"

    for headers in *({"Host": host} for host in hosts), *({"Origin": one} for one in origins):
        assert site.request("GET", "/", **headers).status == 403, headers
        assert site.request("POST", f"{run}/down", "{}", **headers).status == 403, headers
    assert site.request("POST", f"{run}/down", "{}", Content_Type="text/plain").status == 415
    assert site.request("GET", f"{run}/down").status == 405


@pytest.mark.parametrize("host", ["localhost:9000", "127.0.0.1:9000", "[::1]:9000", "localhost"])
def test_the_dashboard_accepts_a_localhost_host_header_with_any_port_so_that_tunnels_work(
    site, host
):
    assert site.request("GET", "/api/runs", Host=host, Origin=f"http://{host}").status == 200


def test_responses_have_security_headers_and_path_traversal_gets_404(site):
    strange = "/assets/../server.py", "/assets/%2e%2e/server.py", "/assets/", "/api/runs/..%2f.."
    page = site.request("GET", "/", Authorization=None)
    others = [site.request("GET", path) for path in strange]

    assert (page.status, page.headers["Content-Type"]) == (200, "text/html; charset=utf-8")
    assert [answer.status for answer in others] == [404] * len(strange)
    for answer in page, *others, site.request("GET", "/api/runs", Authorization=None):
        policy = answer.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy and "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy and "Access-Control-Allow-Origin" not in answer.headers
        names = "X-Content-Type-Options", "Referrer-Policy", "Cache-Control"
        assert [answer.headers[name] for name in names] == ["nosniff", "no-referrer", "no-store"]


def test_invalid_api_requests_are_refused_with_the_cause(site, run):
    cases = [
        ("/restart", "{", 400, "not valid"),
        ("/restart", b'{"names": ["\xff"]}', 400, "not valid"),
        ("/restart", '{"names": []}', 400, "$.names"),
        ("/restart", json.dumps({"names": ["g-0"] * 201}), 400, "200"),
        ("/restart", '{"names": ["nope"]}', 409, "nope"),
        ("/cancel", '{"names": []}', 400, "$.names"),
        ("/cancel", '{"names": ["g-0"]}', 409, "g-0"),
        ("/curves?" + "node=g-0&" * 201, None, 400, "200"),
        ("/rerun", '{"nodes": ["g-0"]}', 400, "nodes"),
        ("/scale", '{"counts": {"g": -1}}', 400, ">= 0"),
        ("/scale", '{"counts": {"g": 99999999999}}', 409, "99999999999"),
        ("/down", " " * 300_000 + "{}", 413, "256 KiB"),
        ("/events?tail=x", None, 400, "tail"),
        ("/logs?search=" + "a" * 1001, None, 400, "search"),
        ("/timeline?" + "node=g-0&" * 201, None, 400, "200"),
    ]
    for path, body, status, cause in cases:
        answer = site.request("POST" if body else "GET", run + path, body)
        assert (answer.status, cause in json.loads(answer.data)["error"]) == (status, True), path


def test_oversized_headers_are_refused_and_the_token_is_not_logged(site, caplog, capfd):
    caplog.set_level("DEBUG")
    token = f"Authorization: Bearer {site.token}"
    for lines in [token + "a" * 20_000], [token + "\0"], [token, *(f"X-{n}: 1" for n in range(99))]:
        with connected(site) as peer:
            head = ["GET /api/runs HTTP/1.1", "Host: localhost", *lines, "", ""]
            peer.sendall("\r\n".join(head).encode())
            assert until_closed(peer).split()[1] == b"400"

    assert site.token not in caplog.text + "".join(capfd.readouterr())


def test_a_full_dashboard_server_drops_idle_unauthenticated_connections_and_keeps_authenticated_ones(
    site, monkeypatch
):
    monkeypatch.setattr(access, "CONNECTIONS_MAX", 8)
    monkeypatch.setattr(access, "UNAUTHENTICATED_TIMEOUT_S", 3600)
    request = f"GET /api/runs HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {site.token}\r\n"
    with ExitStack() as stack:
        owner = stack.enter_context(connected(site))
        owner.sendall(f"{request}\r\n".encode())
        assert owner.recv(12) == b"HTTP/1.1 200"

        silent = [stack.enter_context(connected(site)) for _ in range(20)]

        assert until_closed(silent[0]) == b""
        assert site.get("runs") == {"runs": [], "chosen": None}
        owner.sendall(f"{request}Connection: close\r\n\r\n".encode())
        assert b"HTTP/1.1 200" in until_closed(owner)


def test_an_unfinished_http_request_is_disconnected_at_the_timeout(site, monkeypatch):
    monkeypatch.setattr(access, "UNAUTHENTICATED_TIMEOUT_S", 0.05)
    with connected(site) as peer:
        peer.sendall(b"GET / HTTP/1.1\r\nHost: loc")
        assert until_closed(peer) == b""
