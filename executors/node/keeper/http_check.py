"""Runs the `ready.http` check, with the same rules as an HTTP probe in Kubernetes.

A status from 200 to 399 passes.  Redirects are followed while they stay on the same host, the
certificate of https is not verified, and no proxy is used.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import ExitStack

from cluster_reconciler.executors.node.machine import close_inherited_descriptors

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Callable, NoReturn
    from urllib.parse import SplitResult

    from cluster_reconciler.executors.node.containment import DescendantProcesses

    Connect = Callable[[str, int], socket.socket]
    """A function that opens the socket for an HTTP check, given a host and a port.  It raises
    OSError on failure.
    """

LOOPBACKS = ("127.0.0.1", "::1")
PORTS = {"http": 80, "https": 443}
REDIRECTS = (301, 302, 303, 307, 308)
REDIRECTS_MAX = 10
BODY_BYTES = 10 * 1024
"""The bytes of the response body that an HTTP check reads.  The body is not needed, but servers log
an error if a client disconnects without reading it.
"""
FAULT_MAX = 200


def check_url(url: str, connect: Connect) -> str | None:
    """Run an HTTP health check on `url`, using `connect` to open the socket.  Return None for a 2xx
    or 3xx status, and otherwise an error message.

    There is no timeout: this blocks until the server answers, or someone shuts the socket down.
    """
    from urllib.parse import urljoin, urlsplit  # noqa: PLC0415 - see `check_url_in_child`

    first = target = urlsplit(url)
    try:
        for _ in range(REDIRECTS_MAX + 1):
            status, reason, location = _send_get_request(target, first, connect)
            if status not in REDIRECTS or not location:
                return None if 200 <= status < 400 else _printable(f"{status} {reason}")
            target = urlsplit(urljoin(target.geturl(), location))
            if target.hostname != first.hostname or target.scheme not in PORTS:
                return None
    except (OSError, ValueError, ImportError) as error:
        return _printable(_describe_error(error))
    return f"more than {REDIRECTS_MAX} redirects"


def check_url_in_child(
    url: str,
    seconds: float,
    processes: DescendantProcesses,
    wait: Callable[[Callable[[], bool], float], bool],
) -> str | None:
    """Check the URL in a child process, and return why the check failed, or None if it passed.

    The caller's event loop keeps running meanwhile, and the caller need not load the HTTP and TLS
    modules.  `wait` works like `Loop.run_until`.  Raises OSError.
    """
    codes: list[int] = []
    answer, out = os.pipe()
    with open(answer, "rb", buffering=0) as pipe:
        try:
            if (pid := os.fork()) == 0:
                _check_and_exit(url, out)
        finally:
            os.close(out)
        processes.on_end(pid, codes.append)
        try:
            if not wait(lambda: bool(codes), seconds):
                return timeout_message(seconds)
        finally:
            if not codes:
                os.kill(pid, signal.SIGKILL)
        return None if codes == [0] else pipe.read().decode() or "the check was killed"


def timeout_message(seconds: float) -> str:
    """Return the message for a request that timed out."""
    return f"no answer within {round(seconds, 1):g} s"


def _check_and_exit(url: str, out: int) -> NoReturn:
    """Run an HTTP health check on `url` in this forked child, and exit with 0 if it passes.
    Otherwise write the reason to the descriptor `out`, and exit with 1.
    """
    try:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.dup2(out, 1)
        # Close the keeper's lock and connections, so that this child cannot keep them open.
        close_inherited_descriptors()
        if (fault := check_url(url, open_tcp_connection)) is None:
            os._exit(0)
        os.write(1, fault.encode())
    finally:
        os._exit(1)


def open_tcp_connection(host: str, port: int) -> socket.socket:
    """Open a TCP connection from this machine, trying both loopback addresses for "localhost".

    That name is not looked up, because /etc/hosts may list only one of its addresses.
    """
    errors = []
    for address in {"localhost": LOOPBACKS, "0.0.0.0": LOOPBACKS[:1]}.get(host, (host,)):  # noqa: S104
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            with socket.socket(family) as tried:
                tried.connect((address, port))
                return tried.dup()
        except OSError as error:
            errors.append(error)
    raise errors[0]


def _send_get_request(
    url: SplitResult, first: SplitResult, connect: Connect
) -> tuple[int, str, str]:
    """Send one GET request to `url`.  Return the status code, the reason phrase and the Location
    header.

    When following a redirect, pass the original URL as `first`.  A user name and password in
    `first` are sent along, unless the redirect leads to a different port.
    """
    host = url.hostname or ""
    port = url.port or PORTS[url.scheme]
    with ExitStack() as stack:
        channel = stack.enter_context(connect(host, port))
        # These imports take 30 ms, so do them only after connecting.  While a node starts, most
        # checks fail to connect and never need them.
        from base64 import b64encode  # noqa: PLC0415
        from http.client import HTTPConnection, HTTPException, RemoteDisconnected  # noqa: PLC0415
        from urllib.parse import quote, unquote_to_bytes  # noqa: PLC0415

        if url.scheme == "https":
            channel = stack.enter_context(_wrap_in_unverified_tls(channel, host))
        headers = {
            "Host": url.netloc.rpartition("@")[2],
            "Accept": "*/*",
            "Connection": "close",
            "User-Agent": "cluster-reconciler",
        }
        if first.username is not None and port == (first.port or PORTS[first.scheme]):
            login = unquote_to_bytes(f"{first.username}:{first.password or ''}")
            headers["Authorization"] = f"Basic {b64encode(login).decode()}"
        path = (url.path or "/") + (f"?{url.query}" if url.query else "")
        connection = HTTPConnection(host, port)
        connection.sock = channel
        try:
            connection.request("GET", quote(path, safe="%/?:@!$&'()*+,;=[]"), headers=headers)
            answer = stack.enter_context(connection.getresponse())
            # A response without a length may be an endless stream, so its body is not read.
            if answer.length is not None:
                answer.read(BODY_BYTES)
        except RemoteDisconnected:
            raise ValueError("the server closed the connection without a response") from None
        except HTTPException:
            raise ValueError("the server's response is not valid HTTP") from None
        return answer.status, answer.reason, answer.getheader("Location", "")


def _wrap_in_unverified_tls(channel: socket.socket, host: str) -> socket.socket:
    """Wrap the socket in TLS without verifying the certificate.  A readiness check connects to
    localhost, which the server's certificate would not name.
    """
    import ssl  # noqa: PLC0415 - some builds of Python lack it

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        return context.wrap_socket(channel, server_hostname=host)
    except ssl.SSLError as error:
        cause = (error.reason or "no answer").replace("_", " ").lower()
        raise ValueError(
            f"TLS failed ({cause}); if the server does not use TLS, write http:// in ready.http"
        ) from None


def _describe_error(error: Exception) -> str:
    if isinstance(error, ImportError):
        return f"the node's Python lacks the module {error.name}; use ready.command"
    words = getattr(error, "strerror", None)
    return words[0].lower() + words[1:] if words else str(error)


def _printable(text: str) -> str:
    """Shorten a server's text and remove control characters, so that it is safe for a terminal."""
    return "".join(filter(str.isprintable, text[:FAULT_MAX])).strip()
