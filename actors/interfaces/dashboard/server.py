"""Listens on loopback, admits requests, and serves the page's files."""

import asyncio
import logging
import secrets
import socket
from contextlib import suppress
from importlib.resources import files
from pathlib import PurePath

from aiohttp import web
from aiohttp.typedefs import Handler

from cluster_reconciler.actors.interfaces.dashboard.access import (
    HEADERS,
    HttpConnectionTracker,
    Refusal,
    check_host_and_origin,
    check_token,
)
from cluster_reconciler.actors.interfaces.dashboard.api import (
    DashboardApi,
    ErrorResponseBody,
    as_json_response,
)
from cluster_reconciler.actors.interfaces.dashboard.runs import DashboardRuns
from cluster_reconciler.actors.runs.control.errors import ControlError, NoAnswer, RequestRefused

HOST = "127.0.0.1"
BODY_MAX = 256 * 1024
LINE_MAX, HEADER_MAX, HEADERS_MAX = 32 * 1024, 16 * 1024, 64
"""The HTTP limits of the dashboard: the size of the request line, the size of one header, and the
number of headers.

They are generous, because a URL may list 200 nodes, and browsers also send the cookies of other
servers on this host.
"""
REQUEST_S = 90.0
"""The timeout of a dashboard request, in seconds.  It is long because a request that changes a run
may have to wait for the reconciler to start.
"""

_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_SILENT = logging.Logger("dashboard", logging.CRITICAL + 1)  # noqa: LOG001 - no handler may get it
"""A logger that discards everything, so that aiohttp cannot leak the access token when it logs a
malformed request.
"""


class Dashboard:
    """The dashboard's HTTP server.  It binds its port at once, and answers while `serve` runs."""

    def __init__(self, port: int = 0, run: str | None = None) -> None:
        """Bind `port`, or any free port if it is 0.  `run` names the run to show first.  Raises
        OSError.
        """
        self._assets = _load_assets()
        self._socket = socket.create_server((HOST, port))
        self._run = run
        self.port: int = self._socket.getsockname()[1]
        self.token = secrets.token_urlsafe(32)
        self.address = f"http://{HOST}:{self.port}/#token={self.token}"
        """The URL to open.  The token is in the fragment, which browsers never send to a server."""

    async def serve(self, stop: asyncio.Event) -> None:
        """Answer requests until `stop` is set.  Call this only once."""
        app = web.Application(middlewares=[self._authorize_and_handle], client_max_size=BODY_MAX)
        app.add_routes(DashboardApi(DashboardRuns(self._run)).routes())
        app.add_routes(web.get(path, self._serve_asset) for path in self._assets)
        runner = web.AppRunner(
            app,
            access_log=None,
            logger=_SILENT,
            handler_cancellation=True,
            shutdown_timeout=1.0,
            max_line_size=LINE_MAX,
            max_field_size=HEADER_MAX,
            max_headers=HEADERS_MAX,
            auto_decompress=False,
        )
        await runner.setup()
        assert runner.server is not None, "it is set up"
        self._connections = HttpConnectionTracker(runner.server)
        loop = asyncio.get_running_loop()
        listener = await loop.create_server(self._connections.accept, sock=self._socket)
        try:
            while not stop.is_set():
                with suppress(TimeoutError):
                    await asyncio.wait_for(stop.wait(), 1.0)
                self._connections.close_expired_and_excess()
        finally:
            listener.close()
            self._connections.close()
            await runner.cleanup()

    @web.middleware
    async def _authorize_and_handle(
        self, request: web.Request, handler: Handler
    ) -> web.StreamResponse:
        try:
            check_host_and_origin(request.headers)
            # The page's static files need no token, because they hold no data about runs.
            if request.path not in self._assets:
                check_token(request.headers, self.token)
                self._connections.mark_authenticated(request)
            async with asyncio.timeout(REQUEST_S):
                response = await handler(request)
        except Exception as error:  # noqa: BLE001 - the page shows it, and the server goes on
            status, text = _http_status_and_message(error)
            response = as_json_response(ErrorResponseBody(text), status)
        response.headers.update(HEADERS)
        return response

    async def _serve_asset(self, request: web.Request) -> web.Response:
        kind, content = self._assets[request.path]
        return web.Response(body=content, headers={"Content-Type": kind})


def _http_status_and_message(error: Exception) -> tuple[int, str]:
    match error:
        case Refusal():
            return error.status, error.text
        case RequestRefused():
            return 409, str(error)
        case ControlError():
            return 503 if isinstance(error, NoAnswer) else 502, str(error)
        case web.HTTPRequestEntityTooLarge():
            return error.status, f"the request has more than {BODY_MAX // 1024} KiB; name groups"
        case web.HTTPException():
            return error.status, error.reason.lower()
        case TimeoutError():
            return 504, "there was no answer in time; the run's events show whether it has changed"
        case _:
            return 500, f"internal error: {type(error).__name__}: {error}; please report it"


def _load_assets() -> dict[str, tuple[str, bytes]]:
    """Load the page's files, and return the content type and bytes of each by URL path.

    They are read in advance so that no request can choose a file on disk.
    """
    assets: dict[str, tuple[str, bytes]] = {}
    for file in (files(__package__) / "assets").iterdir():
        if kind := _TYPES.get(PurePath(file.name).suffix):
            path = "/" if file.name == "index.html" else f"/assets/{file.name}"
            assets[path] = kind, file.read_bytes()
    return assets
