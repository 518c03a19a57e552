"""Logs in with asyncssh, where `ssh` is not installed.  It reads the usual settings, and refuses a
configuration that restricts host keys in a way that only `ssh` knows."""

import asyncio
import os
import re
import shlex
import socket
import warnings
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from glob import glob
from pathlib import Path
from typing import Any

from cluster_reconciler.executors.providers.remote.transport import ssh_keys
from cluster_reconciler.executors.providers.remote.transport.channel import (
    Channel,
    Fault,
    ReachPhase,
    shell_exit_code,
)
from cluster_reconciler.executors.providers.remote.transport.ssh_target import (
    JUMPS_MAX,
    NEW_KEY,
    Target,
    refused_host_key_fault,
)

# Importing asyncssh warns about ciphers that its cryptography library has deprecated.
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import asyncssh

_KEY_FILES = ("~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa")
_ALGORITHMS = "check HostKeyAlgorithms and KexAlgorithms, or install OpenSSH's `ssh`"
_NEEDS_SSH = re.compile(
    r"(?im)^\s*(RevokedHostKeys|RequiredRSASize|CASignatureAlgorithms|KnownHostsCommand"
    r"|CheckHostIP(?=[\s=]+yes))\b"
)


@asynccontextmanager
async def run_with_asyncssh(target: Target, command: str) -> AsyncIterator[Channel]:
    """Run a shell command on the host with asyncssh, and yield its streams.  Raises Fault."""
    async with AsyncExitStack() as opened:
        connection = await _log_in(_Login(target), None, opened, 0)
        try:
            async with asyncio.timeout(target.login_timeout(0)):
                process: asyncssh.SSHClientProcess[bytes] = await connection.create_process(
                    command, encoding=None, request_pty=False, x11_forwarding=False
                )
        except (OSError, asyncssh.Error) as error:
            cause = f"the host starts no command ({str(error) or 'no answer'})"
            raise Fault(
                ReachPhase.LOGIN, f"{cause}; check that the SSH user has a shell on the host"
            ) from error

        async def drain() -> None:
            # Ignore a broken connection here; the reader of stdout notices it.
            with suppress(OSError, asyncssh.Error):
                await process.stdin.drain()

        async def exited() -> int | None:
            await process.wait_closed()
            return process.returncode

        try:
            yield Channel(
                process.stdin.write,
                process.stdout,
                process.stderr,
                drain,
                lambda: shell_exit_code(exited()),
            )
        except asyncssh.Error as error:
            raise ConnectionError(error.reason) from error


async def _log_in(
    login: "_Login",
    through: asyncssh.SSHClientConnection | None,
    opened: AsyncExitStack,
    depth: int,
) -> asyncssh.SSHClientConnection:
    """Log in to the host, connecting to each of its jump hosts first.

    asyncssh can jump by itself, but then its errors do not say which host has failed.
    """
    try:
        jumps = await asyncio.to_thread(login.load_config_and_keys)
        if depth > JUMPS_MAX:
            raise ValueError("the ProxyJump settings in the SSH configuration form a loop")
    except (OSError, ValueError) as error:
        raise login.target.bad_settings_fault(error) from error
    for jump in jumps if through is None else ():
        try:
            through = await _log_in(_Login(jump), through, opened, depth + 1)
        except Fault as fault:
            raise jump.jump_host_fault(fault) from fault
    connection = await login.connect(through)
    opened.callback(connection.abort)
    return connection


class _Login(asyncssh.SSHClient):
    """One try to log in, which tracks its progress so that a timeout can name the failed step."""

    def __init__(self, target: Target) -> None:
        self.target = target
        self._options: dict[str, Any] = {
            "host": target.address.host,
            "port": target.address.port or (),
            "username": target.address.user or (),
            "config": [target.config] if target.config else (),
            "agent_identities": None,
        }
        self._connection: asyncssh.SSHClientConnection | None = None
        self._has_begun_login = False
        self._offered = ""

    def load_config_and_keys(self) -> list[Target]:
        """Load the SSH configuration and keys for this login, and return the jump hosts to go
        through.

        Missing files are skipped, as the `ssh` program does; asyncssh by itself would fail on them.
        Raises OSError or ValueError.
        """
        target, key_file = self.target, self.target.address.key_file
        target.check_names_are_safe()
        _reject_openssh_only_options(target.config)
        self._read = asyncssh.SSHClientConnectionOptions(**self._options, client_keys=None)
        config: Any = self._read.config
        self._seconds = target.login_timeout(config.get("ConnectTimeout") or 0)
        files = [key_file] if key_file else config.get("IdentityFile", _KEY_FILES)
        self._keys, self._public = _load_keys(
            files, _readable_paths(config.get("CertificateFile", ()))
        )
        self._only_these = bool(config.get("IdentitiesOnly") or key_file)
        agent = (config.get("IdentityAgent", "SSH_AUTH_SOCK") or "").removeprefix("$")
        variables = {**os.environ, "SSH_AUTH_SOCK": target.agent}
        self._agent = os.path.expanduser(agent) if "/" in agent else variables.get(agent, "")
        self._options.update(client_certs=[], agent_path=None, known_hosts=self._host_key_lists())
        allowed = [name.decode() for name in self._read.encryption_algs]
        self._options["encryption_algs"] = target.sort_ciphers(allowed)
        read = self._read
        return target.parse_jump_hosts(
            config.get("ProxyJump") or "",
            host=read.host,
            port=str(read.port),
            user=read.username,
            alias=read.host_key_alias or "",
        )

    def _host_key_lists(self) -> tuple[list[asyncssh.SSHKey], ...]:
        """Return three lists for verifying the server: its trusted host keys, the trusted
        certificate authorities, and the revoked keys.

        We look these up in known_hosts ourselves, by host name only.  Left to itself, asyncssh
        would also accept keys that are listed for the host's IP address.
        """
        read = self._read
        known = _load_known_hosts(self._read.config)
        name = read.host_key_alias or (
            read.host if read.port == 22 else f"[{read.host}]:{read.port}"
        )
        keys, authorities, revoked = known.match(name, "", None)[:3]
        if not (keys or authorities or read.host_key_alias):
            keys, authorities, more = known.match(read.host, "", None)[:3]
            revoked = [*revoked, *more]
        if self.target.has_pinned_host_key:
            pinned = self.target.host_key
            keys = [asyncssh.import_public_key(pinned)] if pinned else []
            authorities = []
        return [*keys], [*authorities], [*revoked]

    async def _keys_in_order(self, opened: AsyncExitStack) -> list[asyncssh.SSHKeyPair]:
        """Return the SSH keys to try.  Configured keys come first, because by default a server
        disconnects after six failed keys.
        """
        agent_keys: list[asyncssh.SSHKeyPair] = []
        if self._agent:
            with suppress(OSError, ValueError):
                agent = await opened.enter_async_context(asyncssh.connect_agent(self._agent))
                agent_keys += await agent.get_keys()
        named = [key for key in agent_keys if key.key_public_data in self._public]
        keys = [*named, *self._keys, *([] if self._only_these else agent_keys)]
        return [*{key.public_data: key for key in keys}.values()]

    async def connect(
        self, through: asyncssh.SSHClientConnection | None
    ) -> asyncssh.SSHClientConnection:
        """Connect and authenticate, directly or through a jump host.  Raises Fault."""
        try:
            async with asyncio.timeout(self._seconds), AsyncExitStack() as opened:
                return await asyncssh.connect(
                    **self._options,
                    tunnel=through,
                    client_factory=lambda: self,
                    connect_timeout=None,
                    keepalive_interval=0,
                    agent_forwarding=False,
                    client_keys=await self._keys_in_order(opened) or None,
                )
        except (OSError, ValueError, asyncssh.Error) as error:
            fault = self._fault_from_error(error)
            if (
                self._read.proxy_command
                and through is None
                and fault.phase is ReachPhase.CONNECTION
            ):
                cause = f"the host's ProxyCommand fails ({str(error) or 'no answer'})"
                advice = "try it by hand, or install OpenSSH's `ssh`, which gives it a shell"
                fault = Fault(fault.phase, f"{cause}; {advice}")
            raise fault from error

    def connection_made(self, conn: asyncssh.SSHClientConnection) -> None:
        self._connection = conn

    def begin_auth(self, username: str) -> None:  # noqa: ARG002
        """Record that the host has answered. asyncssh calls this as authentication begins."""
        self._has_begun_login = True
        self.target.heard()

    def validate_host_public_key(
        self,
        host: str,  # noqa: ARG002
        addr: str,  # noqa: ARG002
        port: int,  # noqa: ARG002
        key: asyncssh.SSHKey,
    ) -> bool:
        """Decide whether to accept a host key that asyncssh does not know.

        For some hosts, such as a newly rented machine, we trust whichever key we see first.  That
        key is accepted and remembered.  Every other unknown key is rejected.
        """
        self._offered = key.get_fingerprint()
        is_first = self.target.has_pinned_host_key and not self.target.host_key
        if is_first:
            self.target.host_key = key.export_public_key().decode().strip()
        return is_first

    def _fault_from_error(self, error: Exception) -> Fault:
        target = self.target
        where = f"port {self._read.port} of {self._read.host}"
        number = getattr(error, "errno", 0)
        cause = os.strerror(number) if number else str(error)
        if isinstance(error, TimeoutError):
            cause = f"no answer within {self._seconds:g} s"
        if isinstance(error, socket.gaierror | UnicodeError):
            return target.unknown_host_fault(self._read.host, lasts=number != socket.EAI_AGAIN)
        if isinstance(error, asyncssh.HostKeyNotVerifiable):
            return self._host_key_fault(cause)
        if isinstance(error, asyncssh.KeyExchangeFailed):
            return Fault(ReachPhase.HOST_KEY, f"{cause}; {_ALGORITHMS}", lasts=True)
        if isinstance(error, asyncssh.PermissionDenied):
            file = target.address.key_file
            if file and not (self._keys or ssh_keys.has_passphrase(file)):
                return Fault(
                    ReachPhase.LOGIN,
                    ssh_keys.explain_load_failure(file, "says asyncssh"),
                    lasts=True,
                )
            return target.login_denied_fault(self._read.username)
        if "authentication failures" in cause:
            return target.too_many_keys_fault()
        if self._has_begun_login:
            return Fault(ReachPhase.LOGIN, f"{cause}; see the log of the host's sshd")
        if self._connection and self._connection.get_extra_info("server_version"):
            return Fault(ReachPhase.CONNECTION, f"the key exchange fails ({cause}); {_ALGORITHMS}")
        return (target.no_greeting_fault if self._connection else target.connection_fault)(
            where, cause
        )

    def _host_key_fault(self, cause: str) -> Fault:
        """Build the connection error for a host whose SSH key was refused."""
        if not self._offered:
            return refused_host_key_fault("", f"is refused ({cause}); {NEW_KEY}")
        saves_keys = self._read.config.get("UserKnownHostsFile") not in ([], [os.devnull])
        is_known = bool(self._options["known_hosts"][0])
        return self.target.untrusted_key_fault(
            self._offered, is_known=is_known, saves_keys=saves_keys
        )


def _reject_openssh_only_options(config: str | None) -> None:
    """Raise ValueError if the config, or a file it includes, has an option that needs OpenSSH."""
    files = [os.path.expanduser(config or "~/.ssh/config")]
    home = os.path.expanduser("~/.ssh")
    for file in files:
        with suppress(OSError):
            text = Path(file).read_text(errors="replace")
            if match := _NEEDS_SSH.search(text):
                raise ValueError(
                    f"the SSH option {match[1]} needs the program `ssh`, which is not installed"
                )
            for line in re.findall(r"(?im)^\s*Include[\s=]+(.*)", text):
                for word in shlex.split(line, comments=True):
                    matches = glob(os.path.join(home, os.path.expanduser(word)))
                    files += {*map(os.path.realpath, matches)}.difference(files)


def _readable_paths(paths: Iterable[str]) -> list[str]:
    return [path for path in map(os.path.expanduser, paths) if os.access(path, os.R_OK)]


def _load_known_hosts(config: Any) -> asyncssh.SSHKnownHosts:  # noqa: ANN401 - its type is not public
    """Load the user's and the system's known_hosts files, skipping damaged lines."""
    known = asyncssh.SSHKnownHosts()
    user_files = config.get("UserKnownHostsFile", ["~/.ssh/known_hosts"])
    for path in _readable_paths(
        [*user_files, *config.get("GlobalKnownHostsFile", ["/etc/ssh/ssh_known_hosts"])]
    ):
        with open(path, errors="replace") as file:
            for line in file:
                with suppress(ValueError):
                    known.load(line)
    return known


def _load_keys(
    files: Iterable[str], certs: list[str]
) -> tuple[list[asyncssh.SSHKeyPair], list[bytes]]:
    """Return the private keys that need no passphrase, and the public keys of all the files.

    The public keys identify locked keys that the ssh-agent may hold.
    """
    keys: list[asyncssh.SSHKeyPair] = []
    public = []
    for path in map(os.path.expanduser, files):
        with suppress(OSError, ValueError):
            # Skip RSA key validation: it is slow, and the key is the user's own.
            keys += asyncssh.load_keypairs([path], None, certs, unsafe_skip_rsa_key_validation=True)
        for half in (f"{path}.pub", path):
            with suppress(OSError, ValueError):
                public.append(asyncssh.read_public_key(half).public_data)
                break
    return keys, public
