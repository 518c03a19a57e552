"""`exec`, `cp`, `port-forward` and `dashboard` run on the laptop, with its terminal, files and
ports.  Only their connections go through the host."""

import asyncio
import shlex
import socket
from contextlib import suppress

import msgspec

from cluster_reconciler.actors.interfaces.controller import requests
from cluster_reconciler.actors.interfaces.controller.link import (
    Broken,
    ControllerLink,
    run_on_daemon_thread,
)
from cluster_reconciler.actors.runs.control.api import protocol
from cluster_reconciler.actors.runs.control.errors import NoAnswer


class ControllerChannel:
    """Carries the requests of subcommands such as `exec` to a reconciler on a controller host."""

    def __init__(self, link: ControllerLink, host: str, name: str | None) -> None:
        """Look up the run called `name` on the remote `host` that manages it.  Raises
        ControlError.
        """
        self._link = link
        self._host = host
        self._given = name
        self.name = requests.ask(link, requests.Ask(name), requests.SelectedRun).name

    def hint(self, verb: str, *words: str) -> str:
        """Format a subcommand for this run as the user would type it, in backticks."""
        return f"`{shlex.join([verb, *([f'--run={self._given}'] if self._given else ()), *words])}`"

    def has_ended(self) -> bool:
        """Ask the controller whether the run has ended.  Raises Broken."""
        return requests.ask(self._link, requests.Ask(self._given), requests.SelectedRun).has_ended

    def ask[T](self, request: protocol.Request, kind: type[T]) -> T:
        """Send a request, and return its answer, which must be a `kind`.  Raises ControlError."""
        answer = self._send_request(request)
        assert isinstance(answer, kind), f"the reconciler answered {type(answer)}"
        return answer

    def _send_request(self, request: protocol.Request) -> protocol.Answer | socket.socket:
        ask = requests.Ask(self._given, msgspec.json.encode(request))
        try:
            if not isinstance(request, protocol.Open):
                return requests.ask(self._link, ask, protocol.Answer)  # type: ignore[arg-type]
            stream = requests.open_request(self._link, ask)
            requests.read_reply(stream, type(None))
        except Broken:
            cause = f"the connection to the controller {self._host} has broken"
            raise NoAnswer(f"{cause}; repeat the command") from None
        ours, theirs = socket.socketpair()
        run_on_daemon_thread(stream.relay_socket, theirs)
        return ours


class RemoteDashboardProxy:
    """Makes the dashboard that runs on a controller host available on a local port.

    The `dashboard` subcommand uses this class instead of `web.server.Dashboard` for remote runs.
    """

    def __init__(self, link: ControllerLink, port: int, run: str | None) -> None:
        """Listen on the local port, and start the dashboard on the controller.

        Raises OSError, ControlError and Broken.
        """
        self._link, self._listener = link, socket.create_server(("127.0.0.1", port))
        self.port: int = self._listener.getsockname()[1]
        there = requests.read_reply(requests.open_request(link, requests.Serve(run)), str)
        self.address = f"http://127.0.0.1:{self.port}/#{there.partition('#')[2]}"

    async def serve(self, stop: asyncio.Event) -> None:
        """Forward connections from the local port to the remote dashboard until `stop` is set.

        Raises Broken if the connection to the remote host is lost.
        """
        run_on_daemon_thread(self._forward_connections)
        while not stop.is_set():
            if self._link.is_broken.is_set():
                raise Broken
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), 0.5)

    def _forward_connections(self) -> None:
        """Accept local connections, and tunnel each one to the dashboard on the controller."""
        while True:
            with suppress(ConnectionError):
                client = self._listener.accept()[0]
                run_on_daemon_thread(
                    requests.open_request(self._link, requests.Visit()).relay_socket, client
                )
