"""Calls the HTTP API of a container engine, and raises `NoEngineAnswer` or `EngineRefused` if a
call fails.
"""

import json
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from http.client import HTTPException, HTTPResponse
from time import monotonic
from typing import Any
from urllib.parse import quote

from msgspec import Struct

from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.providers.docker.engine.connection import (
    ANSWER_S,
    EngineAddress,
    EngineConnection,
)
from cluster_reconciler.executors.providers.remote.transport.channel import Fault, ReachPhase
from cluster_reconciler.executors.providers.remote.transport.login_backoff import LoginBackoff
from cluster_reconciler.messages import Disposition

WORK_S = 100.0
"""The timeout for a call that creates, starts or removes a container."""
LOGINS_MAX = 6
"""The limit on concurrent connection attempts.  By default sshd drops connections when ten logins
are pending.
"""
IDLE_MAX, IDLE_S = 8, 60.0
_UPGRADE = {"Connection": "Upgrade", "Upgrade": "tcp"}

Json = dict[str, Any]


class NoEngineAnswer(ProviderError):
    """Raised when the container engine does not answer.  If the request may have arrived, the error
    is marked as ambiguous.
    """


class EngineRefused(ProviderError):
    """Raised when Docker or Podman answers a request with an HTTP error status."""

    def __init__(self, reason: str, status: int) -> None:
        super().__init__(reason)
        self.status = status


class EngineVersion(Struct, frozen=True):
    """The version of a Docker or Podman engine, with its operating system and CPU architecture."""

    is_podman: bool
    text: str
    system: str
    architecture: str

    @property
    def numbers(self) -> tuple[int, ...]:
        """Return the version as a tuple of numbers, such as (4, 3, 1)."""
        return tuple(map(int, re.findall(r"\d+", self.text)[:3]))

    def __str__(self) -> str:
        return f"{'Podman' if self.is_podman else 'Docker'} {self.text}"


class Engine:
    """A thread-safe client for the API of a Docker or Podman engine.  It never retries a
    request."""

    def __init__(self, location: EngineAddress, heard: Callable[[str | None], None]) -> None:
        """Create the client.  `heard` is called with None when the engine answers, and with the
        reason when it does not.
        """
        self.location = location
        self._heard = heard
        self._lock = threading.Lock()
        self._logins = threading.Semaphore(LOGINS_MAX)
        self._backoff = LoginBackoff()
        self._idle: list[tuple[EngineConnection, float]] = []
        self._busy: set[EngineConnection] = set()
        self._closed = False
        self._outage: tuple[str, str] | None = None
        """The current failure to reach the engine, or None while it answers.  The pair has a key
        for recognizing the same failure again, and the message for the user.
        """

    def call(self, request: str, body: Json | None = None, seconds: float = WORK_S) -> Any:  # noqa: ANN401 - JSON
        """Send Docker or Podman a request such as "GET /info", and return its JSON answer.  Raises
        NoEngineAnswer or EngineRefused.
        """
        with self.connection(reuse=True) as connection:
            try:
                with send_engine_request(connection, request, body, seconds) as response:
                    return json.loads(response.read() or "null")
            except (OSError, HTTPException, ValueError) as error:
                raise self._record_outage(error, connection, Disposition.AMBIGUOUS) from error

    @contextmanager
    def stream(
        self,
        request: str,
        seconds: float,
        headers: Mapping[str, str] = frozendict(),
        *,
        reuse: bool = False,
    ) -> Iterator[HTTPResponse]:
        """Send a request and yield the response, whose body is still unread.  Raises
        NoEngineAnswer, EngineRefused, OSError or HTTPException.

        Unlike the method `call`, this does not treat a slow response as an outage of the engine.
        """
        with (
            self.connection(reuse=reuse) as connection,
            send_engine_request(connection, request, None, seconds, headers) as response,
        ):
            yield response

    def inspect(self, container: str) -> Json | None:
        """Return the container's details as in `docker inspect`, or None if it does not exist."""
        try:
            return dict(self.call(f"GET /containers/{container}/json", seconds=2 * ANSWER_S))
        except EngineRefused as refused:
            if refused.status == 404:
                return None
            raise

    def containers(self, labels: Sequence[str], seconds: float = WORK_S) -> list[Json]:
        """List the running and stopped containers that have all these labels ("KEY" or
        "KEY=VALUE").
        """
        filters = quote(json.dumps({"label": labels}))
        return list(self.call(f"GET /containers/json?all=1&filters={filters}", seconds=seconds))

    def writable_layers_size(self, containers: Sequence[str]) -> int:
        """Return the total size of these containers' writable layers.  This may be slow, because
        the engine measures them on each call.
        """
        filters = quote(json.dumps({"id": containers}))
        request = f"GET /containers/json?all=1&size=1&filters={filters}"
        listed = self.call(request, seconds=WORK_S) if containers else ()
        return sum(container.get("SizeRw") or 0 for container in listed)

    def new_exec(
        self,
        container: str,
        words: Sequence[str] = ("/bin/sh",),
        *,
        has_terminal: bool = False,
        user: str = "",
    ) -> str:
        """Prepare to run the command `words` in the container, as `docker exec` does.  Return the
        id with which `start_exec` starts it.
        """
        streams = {"AttachStdin": True, "AttachStdout": True, "AttachStderr": True}
        body = streams | {"Cmd": words, "Tty": has_terminal}
        if user:
            body["User"] = user
        return str(self.call(f"POST /containers/{container}/exec", body, 2 * ANSWER_S)["Id"])

    def find(self, path: str) -> Json | None:
        """Return the details of the image, network or container at this API path, or None if it is
        missing.
        """
        try:
            return dict(self.call(f"GET {path}", seconds=2 * ANSWER_S))
        except EngineRefused:
            return None

    def image(self, name: str) -> Json | None:
        """Return the details of the image, or None if Docker or Podman does not have it."""
        return self.find(f"/images/{name}/json")

    def version(self) -> EngineVersion:
        """Ask Docker or Podman for its version.  The answer is not cached, because an upgrade may
        happen during a run.
        """
        info = self.call("GET /version", seconds=ANSWER_S)
        is_podman = "Podman" in str(info.get("Components"))
        return EngineVersion(
            is_podman, info.get("Version", ""), info.get("Os", ""), info.get("Arch", "")
        )

    def signal(self, container: str, name: str) -> None:
        """Send a signal to the container's first process, if that is still running."""
        with suppress(EngineRefused):
            self.call(f"POST /containers/{container}/kill?signal={name}", seconds=2 * ANSWER_S)

    @contextmanager
    def connection(self, *, reuse: bool = False) -> Iterator[EngineConnection]:
        """Yield a connection to Docker or Podman that has just been tested with a ping.  Raises
        NoEngineAnswer.
        """
        connection, keep = self._acquire_connection(), False
        try:
            yield connection
            keep = reuse
        except EngineRefused:
            keep = reuse
            raise
        finally:
            self._release_connection(connection, keep=keep)

    def _acquire_connection(self) -> EngineConnection:
        """Reuse or open a connection to Docker or Podman, test it with a ping, and return it.
        Raises NoEngineAnswer.
        """
        connection, outage = None, self._outage
        try:
            wait = self._logins.acquire
            if not (wait(timeout=3 * ANSWER_S) or wait(timeout=self.location.connect_timeout())):
                raise TimeoutError("timed out")
            try:
                idle = self._pop_idle_connection()
                if not idle and (refusal := self._backoff.claim_try()):
                    raise NoEngineAnswer(refusal.text, Disposition.DEFINITE)
                connection = idle or EngineConnection(self.location)
                with self._lock:
                    self._busy.add(connection)
                    if self._closed:
                        connection.interrupt()
                # Test the connection with a ping first.  If the real request failed on a dead
                # connection, we could not tell whether the engine had carried it out.
                with send_engine_request(
                    connection, "GET /_ping", None, connection.socket.gettimeout()
                ) as pong:
                    pong.read()
                version = pong.headers.get("Api-Version", "")
                if re.fullmatch(r"\d+\.\d+", version):
                    connection.api = f"/v{version}"
            finally:
                self._logins.release()
        except (OSError, HTTPException, ValueError, EngineRefused) as error:
            failure = self._record_outage(error, connection, Disposition.DEFINITE)
            if connection is not None:
                self._release_connection(connection, keep=False)
            raise failure from error
        # Mark the engine as reachable again once a new connection has answered.  Do not do so if
        # another call has recorded a failure in the meantime.
        if idle is None and self._outage is outage:
            self._outage = None
            self._backoff.record(None)
        if self._outage is None:
            self._heard(None)
        return connection

    def _pop_idle_connection(self) -> EngineConnection | None:
        """Return an idle connection to reuse, or None if there is none.

        During an outage the result is always None.  An engine that is shutting down still answers
        on old connections, and would seem to have recovered.
        """
        with self._lock:
            while self._idle and self._outage is None:
                connection, since = self._idle.pop()
                if monotonic() - since < IDLE_S and connection.is_usable():
                    connection.socket.settimeout(ANSWER_S)
                    return connection
                connection.close()
        return None

    def _release_connection(self, connection: EngineConnection, *, keep: bool) -> None:
        """Save the connection for reuse if `keep` is set and few are idle, or else close it."""
        with self._lock:
            self._busy.discard(connection)
            if keep and not self._closed and len(self._idle) < IDLE_MAX:
                self._idle.append((connection, monotonic()))
                return
        connection.close()

    def _record_outage(
        self, error: Exception, used: EngineConnection | None, kind: Disposition
    ) -> NoEngineAnswer:
        """Record and report that Docker or Podman does not answer.  Return the error to raise,
        which includes advice for the user.
        """
        if self._closed:
            return NoEngineAnswer(
                "the Docker provider is closed", kind, advice="create a new provider object"
            )
        url, advice = (
            self.location.url,
            "start the engine, or name another in `host` or DOCKER_HOST",
        )
        if url.startswith("ssh:"):
            host = self.location.ssh_command()[-1]
            advice = f"check that `ssh {host} docker ps` works without a prompt"
        elif isinstance(error, PermissionError):
            advice = "join the group `docker`, or use a rootless engine"
        complaint = used.last_ssh_error() if used else ""
        cause = complaint or getattr(error, "strerror", None) or error
        reason = f"the Docker engine at {url} does not answer: {cause}; {advice}"
        # Keep reporting the first message of an outage.  Each connection may fail with a different
        # error, which would otherwise keep changing the warning.
        with self._lock:
            if self._outage and self._outage[0] == complaint + advice:
                reason = self._outage[1]
            self._outage = complaint + advice, reason
        is_refused = "Permission denied (" in complaint
        self._backoff.record(
            Fault(ReachPhase.LOGIN if is_refused else ReachPhase.CONNECTION, reason)
        )
        self._heard(reason)
        return NoEngineAnswer(reason, kind)

    def close(self) -> None:
        """Abort all requests to Docker or Podman that are in progress, and refuse later ones."""
        with self._lock:
            self._closed = True
            for connection in self._busy:
                connection.interrupt()
            while self._idle:
                self._idle.pop()[0].close()


def send_engine_request(
    connection: EngineConnection,
    request: str,
    body: Json | None,
    seconds: float | None,
    headers: Mapping[str, str] = frozendict(),
) -> HTTPResponse:
    """Send Docker or Podman a request such as "GET /info", and return the response with its body
    unread.  Raises EngineRefused, OSError or HTTPException.
    """
    method, _, path = request.partition(" ")
    data = None if body is None else json.dumps(body).encode()
    connection.socket.settimeout(seconds)
    headers = {"Content-Type": "application/json", **headers}
    connection.http.request(method, connection.api + path, data, headers)
    return read_response(connection)


def start_exec(
    connection: EngineConnection,
    exec_id: str,
    seconds: float = ANSWER_S,
    *,
    has_terminal: bool = False,
) -> HTTPResponse:
    """Start the command that Docker has prepared as `exec_id`.  Its input and output then go
    through `connection`.

    Raises EngineRefused, OSError or HTTPException.
    """
    return send_engine_request(
        connection, f"POST /exec/{exec_id}/start", {"Tty": has_terminal}, seconds, _UPGRADE
    )


def read_response(connection: EngineConnection) -> HTTPResponse:
    """Return the response to a request that was already sent.  Raises EngineRefused for an error
    status."""
    response = connection.http.getresponse()
    if response.status < 400:
        return response
    with response:
        message = response.read().decode(errors="replace")
    with suppress(ValueError, LookupError, TypeError):
        message = str(json.loads(message)["message"])
    raise EngineRefused(" ".join(message.split()) or response.reason, response.status)


class FrameParser:
    """Splits a container's multiplexed output into frames, whose headers give their stream and
    length.
    """

    def __init__(self) -> None:
        self._data = bytearray()

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Parse more bytes of a container's output.  Yield the stream (1 for stdout, 2 for stderr)
        and data of each complete chunk.
        """
        self._data += data
        while len(self._data) >= (end := 8 + int.from_bytes(self._data[4:8])):
            frame = self._data[0], bytes(self._data[8:end])
            del self._data[:end]
            yield frame
