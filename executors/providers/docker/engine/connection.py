"""One HTTP connection to an engine: by a socket file, TCP, TLS or the ssh program.

The transports of docker-py are not used.  Its ssh:// needs paramiko and has no time limits, and no
other thread can end a call that waits.
"""

import os
import selectors
import shlex
import socket
import ssl
import subprocess
from contextlib import suppress
from http.client import HTTPConnection
from urllib.parse import urlsplit

from msgspec import Struct

from cluster_reconciler.executors.providers import ssh_agents
from cluster_reconciler.messages.addresses import LOCALHOST

ANSWER_S = 10.0
"""The timeout for a simple request to an engine or container."""
LOGIN_S = 20.0


class Tls(Struct, frozen=True):
    """The certificate paths and verification setting for a TLS connection to Docker or Podman."""

    verify: bool = True
    authority: str | None = None
    certificate_and_key: tuple[str, str] | None = None

    def context(self) -> ssl.SSLContext:
        """Build the SSL context from these settings.  Raises OSError."""
        context = ssl.create_default_context(cafile=self.authority)
        # Turn off strict X.509 checks.  Certificates that were made by following Docker's guide
        # lack the extensions that those checks require.
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if not self.verify:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if self.certificate_and_key:
            context.load_cert_chain(*self.certificate_and_key)
        return context


class EngineAddress(Struct, frozen=True):
    """The URL and TLS settings of a container engine."""

    url: str
    tls: Tls | None = None

    def name(self) -> str:
        """Return the name of the host that runs Docker or Podman, as the user has written it."""
        url = urlsplit(self.url)
        if url.scheme == "unix" or not url.hostname:
            return LOCALHOST
        return url.netloc if url.scheme == "ssh" else url.hostname

    def host(self) -> str:
        """Return the host name or IP address of the machine that runs the container engine.

        An alias from the user's SSH configuration is resolved to the real name, because other nodes
        could not connect to the alias.
        """
        url = urlsplit(self.url)
        if url.scheme == "unix" or not url.hostname:
            return "127.0.0.1"
        return self._ssh_setting("hostname") or url.hostname

    def connect_timeout(self) -> int:
        """Return the `ConnectTimeout` of the engine's SSH host in seconds, or 0 if it has none."""
        value = self._ssh_setting("connecttimeout")
        return int(value) if value.isdecimal() else 0

    def _ssh_setting(self, name: str) -> str:
        if urlsplit(self.url).scheme == "ssh":
            with suppress(OSError, subprocess.SubprocessError, IndexError):
                result = subprocess.run(
                    self.ssh_command("-G"),
                    input=b"",
                    capture_output=True,
                    timeout=ANSWER_S,
                    check=True,
                )
                return f"\n{os.fsdecode(result.stdout)}".partition(f"\n{name} ")[2].split()[0]
        return ""

    def ssh_command(self, *options: str) -> list[str]:
        """Return the `ssh` command that logs in to the host that runs Docker or Podman."""
        target = f"ssh://{urlsplit(self.url).netloc}"
        return ["ssh", "-T", "-oBatchMode=yes", "-oClearAllForwardings=yes", *options, "--", target]


class EngineConnection:
    """One HTTP connection to Docker or Podman.  One thread uses and closes it, but any thread may
    call `interrupt`.
    """

    def __init__(self, location: EngineAddress) -> None:
        """Connect to the engine at `location`.  Raises OSError."""
        self._ssh: subprocess.Popen[bytes] | None = None
        self.api = ""
        """The API version prefix for each path, such as "/v1.41".  It comes from the engine's first
        answer.
        """
        self.http = HTTPConnection("docker")
        self.http.auto_open = 0
        self.socket = self.http.sock = self._connect(location)

    def _connect(self, location: EngineAddress) -> socket.socket:
        """Connect to Docker or Podman over SSH, a Unix socket, TCP or TLS, as `location` says."""
        url, tls = urlsplit(location.url), location.tls
        if url.scheme == "ssh":
            return self._connect_over_ssh(location, url.path.rstrip("/"))
        if url.scheme == "unix":
            with socket.socket(socket.AF_UNIX) as local:
                local.settimeout(ANSWER_S)
                local.connect(location.url.removeprefix("unix://"))
                return local.dup()
        address = url.hostname, url.port or (2376 if tls else 2375)
        with socket.create_connection(address, ANSWER_S) as tcp:
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            return tls.context().wrap_socket(tcp, server_hostname=address[0]) if tls else tcp.dup()

    def _connect_over_ssh(self, location: EngineAddress, path: str) -> socket.socket:
        remote = ["docker", *([f"--host=unix://{path}"] if path else []), "system", "dial-stdio"]
        seconds = location.connect_timeout()
        options = f"-oConnectTimeout={max(ANSWER_S, seconds):.0f}", "-oServerAliveInterval=15"
        ours, theirs = socket.socketpair()
        live = ssh_agents.live_sockets()
        agent = {"SSH_AUTH_SOCK": live[0]} if live else {}
        with ours, theirs:
            # Start ssh in its own session, so that it survives Ctrl-C and can still stop the nodes.
            self._ssh = subprocess.Popen(
                [*location.ssh_command(*options), shlex.join(remote)],
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=subprocess.PIPE,
                env=os.environ | agent,
                start_new_session=True,
            )
            ours.settimeout(LOGIN_S + seconds)
            return ours.dup()

    def last_ssh_error(self) -> str:
        """Return the last line of `ssh`'s standard error, or "" if there is none."""
        if self._ssh is None or self._ssh.stderr is None:
            return ""
        with suppress(subprocess.TimeoutExpired):
            self._ssh.wait(0.2)
        os.set_blocking(self._ssh.stderr.fileno(), False)
        stderr = self._ssh.stderr.read() or b""
        return stderr.decode(errors="replace").strip().rpartition("\n")[2].rstrip(".")

    def is_usable(self) -> bool:
        """Return whether this idle connection is still open."""
        return self.socket.fileno() >= 0 and not is_socket_ready(
            self.socket, selectors.EVENT_READ, 0
        )

    def interrupt(self) -> None:
        """Shut the socket down, which interrupts any read or write in progress."""
        with suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection and kill its `ssh` process.  It is safe to call this twice."""
        self.http.close()
        if (ssh := self._ssh) is not None:
            self._ssh = None
            with ssh:
                ssh.kill()


def is_socket_ready(connection: socket.socket, event: int, seconds: float) -> bool:
    """Return whether the socket becomes ready for `event` within `seconds`.  Raises OSError if
    closed.
    """
    with getattr(selectors, "PollSelector", selectors.DefaultSelector)() as waiting:
        try:
            waiting.register(connection, event)
        except ValueError as error:
            raise ConnectionError("the connection to the Docker engine is closed") from error
        return bool(waiting.select(seconds))
