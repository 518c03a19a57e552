"""Authenticates the dashboard's requests, and limits its connections.

Other users of the machine, other servers on its ports, and any site in the owner's browser can all
reach a port on loopback.  Only the token distinguishes the owner's requests from theirs.

The token is in a header and in no cookie, because all ports of a host share their cookies.
`assets/api.js` says how a new browser tab gets it.
"""

import asyncio
import hmac
import re
from collections.abc import Mapping
from time import monotonic

from aiohttp import web

CONNECTIONS_MAX = 128
UNAUTHENTICATED_TIMEOUT_S = 10.0
"""The seconds that a connection to the dashboard may stay open without sending the access token."""
AUTHENTICATED_TIMEOUT_S = 120.0
"""The seconds after its latest request at which a logged-in browser's connection to the dashboard
is closed.
"""

HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Server": "cluster-reconciler",
}
_LOOPBACK = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:[0-9]{1,5})?", re.IGNORECASE | re.ASCII)
"""A pattern for a loopback Host header.  Any port matches, as `ssh -L` may use another one."""


class Refusal(Exception):
    """Raised to reject a dashboard request with an HTTP status code and an error message."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(status, text)
        self.status, self.text = status, text


def check_host_and_origin(headers: Mapping[str, str]) -> None:
    """Raise Refusal unless the request's Host is loopback and its Origin is the dashboard.

    This blocks DNS rebinding and cross-site requests.
    """
    host = headers.get("Host", "")
    if not _LOOPBACK.fullmatch(host):
        raise Refusal(403, "the dashboard answers only at 127.0.0.1 or localhost; use that address")
    if headers.get("Origin", f"http://{host}") != f"http://{host}":
        raise Refusal(403, "the request comes from another site; use the dashboard's own page")


def check_token(headers: Mapping[str, str], token: str) -> None:
    """Raise Refusal unless the request carries the correct bearer token."""
    given = headers.get("Authorization", "").encode(errors="replace")
    if not hmac.compare_digest(given, f"Bearer {token}".encode()):
        remedy = "open the whole address that `dashboard` has printed"
        raise Refusal(401, f"the token is missing or wrong; {remedy}")


class HttpConnectionTracker:
    """Tracks the dashboard's HTTP connections, and closes those that have expired.

    If there are too many, the excess is closed as well, starting with the unauthenticated
    connections.
    """

    def __init__(self, server: web.Server) -> None:
        self._server, self._is_due = server, False
        self._open: dict[web.RequestHandler, tuple[bool, float]] = {}
        """For each connection, whether it is authenticated and when it expires."""

    def accept(self) -> asyncio.Protocol:
        """Register a new connection, and return its protocol handler."""
        new = self._server()
        self._open[new] = False, monotonic() + UNAUTHENTICATED_TIMEOUT_S
        # Schedule one check of the connection limit for all connections that arrive together.
        if not self._is_due:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self.close_expired_and_excess)
        return new

    def mark_authenticated(self, request: web.BaseRequest) -> None:
        """Mark the request's connection as authenticated, and extend its lifetime."""
        self._open[request.protocol] = True, monotonic() + AUTHENTICATED_TIMEOUT_S

    def close_expired_and_excess(self) -> None:
        """Close the connections that have expired or exceed the limit."""
        self._is_due, now = False, monotonic()
        live = sorted(
            (connection for connection in self._open if connection.transport),
            key=self._open.__getitem__,
        )
        late = (connection for connection, (_, at) in self._open.items() if at < now)
        for connection in {*live[:-CONNECTIONS_MAX], *late}:
            del self._open[connection]
            if connection.transport:
                connection.transport.abort()

    def close(self) -> None:
        """Abort all connections."""
        for connection in self._open:
            if connection.transport:
                connection.transport.abort()
