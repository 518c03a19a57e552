"""The exec process, which serves one `exec`, `cp` or connection of `port-forward`.

It runs beside the keeper and tells it nothing.  So it cannot disturb the node, and it works between
two lives and with keepers of any release.  Its standard input is a socket, which brings the
`ExecRequest` as DATA and END, and then belongs to the client; see `node/frames.py`.  TERM ends it.
"""

from __future__ import annotations

import marshal
import os
import signal
import socket
import threading
from contextlib import suppress
from typing import Iterable, NoReturn

from cluster_reconciler.executors.node.exec.client import Client, Ended, ExecRequest
from cluster_reconciler.executors.node.frames import (
    DATA_BYTES_MAX,
    NODE_ENDED,
    FrameKind,
)

CONNECT_TIMEOUT_S = 10.0


def main() -> NoReturn:
    """Serve one `exec`, `cp` or `port-forward` request from standard input, then exit."""
    client = Client(socket.socket(fileno=os.dup(0)))
    for number in (0, 1):
        os.dup2(2, number)
    try:
        signal.signal(signal.SIGTERM, client.abort_on_signal)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        try:
            order: ExecRequest = marshal.loads(b"".join(client.read_input()))  # noqa: S302 - from our provider
            client.send(FrameKind.EXIT, bytes([_serve_request(order, client)]))
        except (OSError, ImportError, RuntimeError, ValueError) as error:
            client.fail(str(error))
    except Ended:
        client.fail(NODE_ENDED, waits=False)
    finally:
        os._exit(0)


def _serve_request(order: ExecRequest, client: Client) -> int:
    """Carry out an `exec`, `cp` or `port-forward` request, and return its exit code.

    The imports are local, because each kind of request is shipped with only the modules it needs.
    """
    if order["t"] == "connect":
        return _forward_port(order["port"], client)
    from cluster_reconciler.executors.node.machine import workdir_of  # noqa: PLC0415

    order["work"] = workdir_of(order["folder"]) or order["work"]
    _enter_work_folder(order["folder"], order["work"])
    if order["t"] == "run":
        from cluster_reconciler.executors.node.exec.command import run_exec_command  # noqa: PLC0415

        return run_exec_command(order, client)
    from cluster_reconciler.executors.node.sync import (  # noqa: PLC0415
        decode_node_path,
        describe_os_error,
        serve_copy_request,
    )

    def send_blocks(blocks: Iterable[bytes]) -> None:
        for block in blocks:
            client.send(FrameKind.DATA, block)

    path = decode_node_path(order["path"], order["env"].get("HOME"))
    if order["t"] == "sync":
        serve_copy_request(
            path,
            {**order},
            (data for turn in iter(client.read_input, None) for data in turn),
            send_blocks,
        )
        return 0
    from cluster_reconciler.executors.node.copies import Packed, unpack  # noqa: PLC0415

    try:
        if order["t"] == "write":
            unpack(client.read_input(), path)
        else:
            send_blocks(Packed(path))
    except OSError as error:
        raise OSError(describe_os_error(error)) from error
    return 0


def _enter_work_folder(folder: str, work: str) -> None:
    if os.path.dirname(work) == folder:
        # Create the working folder.  It is missing if no command has started yet, or if a command
        # has removed it.
        with suppress(OSError):
            os.mkdir(os.path.realpath(work), 0o700)
    try:
        os.chdir(work)
    except OSError as error:
        raise OSError(
            f"the node's folder {work} cannot be entered: {error.strerror}; run `status` to see "
            "whether the node has started"
        ) from error


def _forward_port(port: int, client: Client) -> int:
    server = _connect_to_port(port)

    def forward_input() -> None:
        with suppress(OSError, Ended):
            for data in client.read_input():
                server.sendall(data)
            server.shutdown(socket.SHUT_WR)

    threading.Thread(target=forward_input, daemon=True).start()
    with suppress(ConnectionError):
        while client.wait_readable([server.fileno()]) and (data := server.recv(DATA_BYTES_MAX)):
            client.send(FrameKind.DATA, data)
    return 0


def _connect_to_port(port: int) -> socket.socket:
    for host in ("127.0.0.1", "::1"):
        with suppress(OSError):
            server = socket.create_connection((host, port), CONNECT_TIMEOUT_S)
            # Reject a socket that has connected to itself, which TCP allows if nothing listens.
            if server.getsockname() != server.getpeername():
                server.settimeout(None)
                server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return server
    raise OSError(not_listening_message(port))


def not_listening_message(port: int) -> str:
    """Return the error message for a port on which nothing listens.  All providers use it."""
    return (
        f"nothing listens on port {port} of the node's localhost; start the server, or name its "
        "port"
    )
