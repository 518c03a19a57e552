"""Serves a collector over HTTP.

prometheus-client's own server is not used, because it keeps a thread for each silent client,
without a limit.
"""

import errno
import socket
import sys
import threading
from http import HTTPStatus
from socketserver import BaseRequestHandler, ThreadingTCPServer
from time import monotonic, sleep
from typing import Any, Self

lazy from prometheus_client import CollectorRegistry, MetricsHandler

from cluster_reconciler.actors.interfaces.prometheus.address import MetricsAddress
from cluster_reconciler.actors.interfaces.prometheus.collector import (
    AnyCluster,
    MetricsCollector,
    internals_of,
)
from cluster_reconciler.actors.runs.control.api.protocol import disconnect
from cluster_reconciler.actors.runtime.errors import ClusterError
from cluster_reconciler.executors.redaction.handed_over import THIS_MACHINE
from cluster_reconciler.executors.support.log import logger

CLIENTS_MAX = 16
"""The most concurrent clients.  A new one evicts the oldest, so idle clients cannot block
Prometheus.
"""
CLIENT_S = 10.0
"""The seconds that a client, such as Prometheus, has to request and read the metrics."""
POLL_S = 0.25

_ADVICE = {
    errno.EADDRINUSE: "the port is in use; choose another one",
    errno.EADDRNOTAVAIL: f"{THIS_MACHINE} does not have that address; use 127.0.0.1",
    errno.EACCES: "the port needs privileges; choose one above 1023",
}


class MetricsServer:
    """An HTTP server for metrics, created by `serve_metrics`.  It is also a context manager."""

    def __init__(self, collector: MetricsCollector, address: MetricsAddress) -> None:
        """Start serving in a background thread.  Raises ClusterError if that fails."""
        try:
            self._listener = _Listener(address, _make_metrics_handler_class(collector))
        except OSError as error:
            why = _ADVICE.get(error.errno or 0, error.strerror)
            raise ClusterError(f"metrics cannot be served at {address}: {why}") from None
        self.port: int = self._listener.server_address[1]
        self.url = MetricsAddress(address.host, self.port).url
        self._thread = threading.Thread(
            target=self._listener.serve_forever, args=[POLL_S], name="metrics", daemon=True
        )
        try:
            self._thread.start()
        except RuntimeError as error:
            self._listener.server_close()
            raise ClusterError(f"metrics cannot be served: {error}") from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Free the port, and disconnect all clients.  Further calls do nothing."""
        # Shut the socket down first, which on Linux wakes the listener's thread at once.
        disconnect(self._listener.socket)
        self._listener.shutdown()
        self._thread.join()
        self._listener.server_close()


def serve_metrics(source: AnyCluster | MetricsCollector, address: str | int) -> MetricsServer:
    """Serve Prometheus metrics at `address`: either `HOST:PORT`, or a port on 127.0.0.1.  Port 0
    picks a free one.

    If `source` is a `Cluster` or an `AsyncCluster`, the server closes when the cluster does.  If it
    is a collector, call the server's `close` yourself.  Raises ValueError for an invalid argument,
    and ClusterError if the address is unavailable or the `metrics` extra is not installed.
    """
    parsed = MetricsAddress.parse(address)
    if isinstance(source, MetricsCollector):
        server = MetricsServer(source, parsed)
    else:
        server = MetricsServer(MetricsCollector(source), parsed)
        internals = internals_of(source)
        internals.hooks.after_close.append(server.close)
        if internals.is_closed:
            server.close()
    if parsed.exposure_warning:
        logger.warning("{}", parsed.exposure_warning)
    return server


def _make_metrics_handler_class(collector: MetricsCollector) -> type[BaseRequestHandler]:
    """Return an HTTP request handler class that serves the collector's metrics at `/metrics`."""

    class Handler(MetricsHandler):
        """Answers `GET /metrics` with the collector's metrics, and any other path with 404."""

        registry = collectors = CollectorRegistry()
        collectors.register(collector)

        def do_GET(self) -> None:  # noqa: N802 - the name in http.server
            if self.path.partition("?")[0] == "/metrics":
                super().do_GET()
            else:
                self.send_error(HTTPStatus.NOT_FOUND, explain="The metrics are at /metrics")

    return Handler


class _Listener(ThreadingTCPServer):
    """The TCP server for metrics requests.  It limits how many clients are connected, and for how
    long.

    `HTTPServer` is not used because it makes a DNS lookup when it starts.
    """

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(self, address: MetricsAddress, handler: type[BaseRequestHandler]) -> None:
        self.address_family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        self._changed = threading.Condition()
        self._clients: dict[socket.socket, float] = {}
        """Maps the socket of each metrics client to the time at which it is disconnected for taking
        too long.  The oldest client comes first.  Each has its own thread.
        """
        super().__init__((address.host, address.port), handler)

    def get_request(self) -> tuple[socket.socket, Any]:
        try:
            return super().get_request()
        except OSError:
            # Sleep to avoid a busy loop.  If the process has run out of file descriptors, the
            # client stays queued, and accepting it would fail again at once.
            sleep(0.02)
            raise

    def verify_request(self, request: Any, _client: Any) -> bool:  # noqa: ANN401 - socketserver's
        """Admit a new client, disconnecting the oldest one if the limit is reached."""
        with self._changed:
            if len(self._clients) >= CLIENTS_MAX:
                disconnect(next(iter(self._clients)))
            if has_room := self._changed.wait_for(lambda: len(self._clients) < CLIENTS_MAX, 1.0):
                self._clients[request] = monotonic() + CLIENT_S
            return has_room

    def shutdown_request(self, request: Any) -> None:  # noqa: ANN401 - socketserver's
        with self._changed:
            self._clients.pop(request, None)
            super().shutdown_request(request)
            self._changed.notify()

    def service_actions(self) -> None:
        """Disconnect the clients whose time is up.  `serve_forever` calls this regularly."""
        with self._changed:
            for client, deadline in self._clients.items():
                if deadline <= monotonic():
                    disconnect(client)

    def server_close(self) -> None:
        super().server_close()
        with self._changed:
            for client in self._clients:
                disconnect(client)

    def handle_error(self, _request: Any, _client: Any) -> None:  # noqa: ANN401 - socketserver's
        """Log the exception that has interrupted a request for metrics."""
        # Do not log an OSError, which only means that the client has disconnected.
        if not isinstance(error := sys.exception(), OSError):
            logger.warning("a request for metrics has failed: {!r}", error)
