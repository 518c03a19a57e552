"""Logs in to a host as `ssh` would, and says in which phase that fails."""

import asyncio
import os
import re
import shlex
import socket
import sys
import tempfile
import warnings
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

from cluster_reconciler.executors.machines import SshAddress
from cluster_reconciler.executors.providers.remote.channel import Channel, Fault, Phase
from cluster_reconciler.executors.providers.remote.host_key_rules import (
    CERTIFICATE,
    HostKey,
    HostKeyRules,
    key_type,
)
from cluster_reconciler.executors.providers.remote.host_names import host_text, parse_host
from cluster_reconciler.executors.providers.remote.proxy_command import ProxyCommand
from cluster_reconciler.executors.providers.remote.ssh_settings import (
    check_without_ssh,
    prefers_known_keys,
    read_by_ssh,
)

with warnings.catch_warnings():  # It names ciphers that its own library has deprecated.
    warnings.simplefilter("ignore")
    import asyncssh
    from asyncssh.public_key import decode_ssh_public_key, get_certificate_algs, get_public_key_algs

LOGIN_S = 15.0
"""From the look-up of the name to the end of the login, unless `ConnectTimeout` is longer."""
JUMPS_MAX = 8
_KEY_FILES = ("~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa")


class Dialer:
    """Runs programs on one host."""

    def __init__(self, address: SshAddress, config: str | None, heard: Callable[[], None]) -> None:
        """`config`: a file in place of `~/.ssh/config`.  `heard` is called when sshd answers."""
        self._address, self._config, self._heard = address, config, heard
        self._first_keys: list[asyncssh.SSHKey] = []
        self._is_bulk = False

    def host_key(self) -> str | None:
        """The one that it was given, or has trusted as the first."""
        first = (key.export_public_key().decode().strip() for key in self._first_keys)
        return self._address.host_key or next(first, None)

    def for_downloads(self) -> "Dialer":
        """One for other threads, which trusts the same first key."""
        other = Dialer(self._address, self._config, lambda: None)
        other._first_keys, other._is_bulk = self._first_keys, True
        return other

    @asynccontextmanager
    async def run(self, command: str) -> AsyncIterator[Channel]:
        """Run a shell line on a new connection.  Raises Fault."""
        async with AsyncExitStack() as opened:
            connection = await self._log_in(self._address, None, opened, 0)
            try:
                async with asyncio.timeout(LOGIN_S):
                    process: asyncssh.SSHClientProcess[bytes] = await connection.create_process(
                        command, encoding=None, request_pty=False, x11_forwarding=False
                    )
            except (OSError, asyncssh.Error) as error:
                cause = f"it starts no command ({str(error) or 'no answer'})"
                raise Fault(Phase.LOGIN, f"{cause}; see whether this user has a shell") from error
            try:
                yield Channel(process.stdin.write, process.stdout, process.stderr)
            except asyncssh.Error as error:
                raise ConnectionError(error.reason) from error

    async def _log_in(
        self,
        address: SshAddress,
        through: asyncssh.SSHClientConnection | None,
        opened: AsyncExitStack,
        depth: int,
    ) -> asyncssh.SSHClientConnection:
        """asyncssh can jump by itself, but then an error does not say which host it is about."""
        login = _Login(address, self._config, self._first_keys, None if depth else self._heard)
        try:
            jumps = await asyncio.to_thread(login.prepare, is_bulk=self._is_bulk)
            if depth > JUMPS_MAX:
                raise ValueError("ProxyJump leads in a circle")
        except (OSError, ValueError) as error:
            text = f"its SSH settings cannot be used: {error}; correct them"
            raise Fault(Phase.NAME, text, lasts=True) from error
        for jump in jumps if through is None else ():
            try:
                through = await self._log_in(jump, through, opened, depth + 1)
            except Fault as fault:
                text = f"jump host {host_text(jump)}: " * ("jump host" not in fault.text)
                raise Fault(fault.phase, text + fault.text, lasts=fault.lasts) from fault
        connection = await login.connect(through, opened)
        opened.callback(connection.abort)
        return connection


class _Login(asyncssh.SSHClient):
    """One try to log in.  It notes how far it has come, because a timeout does not say that."""

    def __init__(
        self,
        address: SshAddress,
        config: str | None,
        first: list[asyncssh.SSHKey],
        heard: Callable[[], None] | None,
    ) -> None:
        self._heard = heard
        self._close_file: Callable[[], None] = lambda: None
        self._address, self._config, self._first_keys = address, config, first
        self._options: dict[str, Any] = {
            "host": address.host,
            "port": address.port or (),
            "username": address.user or (),
            "config": [config] if config else (),
        }
        self._seconds = LOGIN_S
        self._host, self._port, self._user = address.host, 22, ""
        self._connection: asyncssh.SSHClientConnection | None = None
        self._has_begun_login = False
        self._known_types: set[str] = set()
        self._known_keys: Sequence[asyncssh.SSHKey] = ()
        self._authorities: Sequence[asyncssh.SSHKey] = ()
        self._offered = self._offered_type = self._agent = self._proxy = ""
        self._keys: list[asyncssh.SSHKeyPair] = []
        self._public: list[bytes] = []
        self._only_these = self._saves_keys = self._has_alias = False
        self._target = shlex.split(self._typed("ssh"))[1:]
        self._settings: dict[str, str] = {}
        self._rules, self._known = HostKeyRules({}), asyncssh.SSHKnownHosts()
        self._is_pinned = bool(address.host_key or address.trust_first_key)
        self._objection: str | None = None

    def prepare(self, *, is_bulk: bool) -> list[SshAddress]:
        """Read settings and keys, and return the jump hosts.  Unlike asyncssh, and like `ssh`, skip
        files that are missing.  Raises OSError or ValueError."""
        read = self._read_settings()
        config: Any = read.config
        address = self._address
        self._host, self._port, self._user = read.host, read.port, read.username
        self._seconds = max(LOGIN_S, config.get("ConnectTimeout") or 0)
        files = [address.key_file] if address.key_file else config.get("IdentityFile", _KEY_FILES)
        self._keys, self._public = _keys(files, _existing(config.get("CertificateFile", ())))
        self._saves_keys = config.get("UserKnownHostsFile") not in ([], ["/dev/null"])
        self._prepare_host_keys(read)
        if is_bulk:  # Of the allowed ciphers, asyncssh is fastest with AES-GCM.
            allowed = [name.decode() for name in read.encryption_algs]
            self._options["encryption_algs"] = sorted(allowed, key=lambda name: "-gcm@" not in name)
        self._only_these = bool(config.get("IdentitiesOnly") or address.key_file)
        agent = (config.get("IdentityAgent", "SSH_AUTH_SOCK") or "").removeprefix("$")
        self._agent = os.path.expanduser(agent) if "/" in agent else os.environ.get(agent, "")
        self._options.update(client_certs=[], agent_identities=None, agent_path=None)
        return [parse_host(jump) for jump in (config.get("ProxyJump") or "").split(",") if jump]

    def _prepare_host_keys(self, read: asyncssh.SSHClientConnectionOptions) -> None:
        """Keys are looked up by name alone.  asyncssh would also trust those of the IP address."""
        self._known, alias = _known_hosts(read.config), read.host_key_alias
        self._has_alias = bool(alias)
        keys, authorities, revoked = self._known.match(alias or self._entry(self._host), "", None)[
            :3
        ]
        if not (keys or authorities or alias):
            keys, authorities, more = self._known.match(self._host, "", None)[:3]
            revoked = [*revoked, *more]
        if self._address.host_key is not None:
            keys, authorities = [asyncssh.import_public_key(self._address.host_key)], []
        elif self._address.trust_first_key:
            keys, authorities = list(self._first_keys), []
        self._known_types = {key_type(key.get_algorithm()) for key in keys}
        self._rules = HostKeyRules(self._settings, [key.public_data for key in revoked])
        self._known_keys, self._authorities = keys, authorities
        self._options["known_hosts"] = keys, authorities, []
        if self._rules.algorithms:
            # asyncssh drops the algorithms that fit none of its known keys, and `ssh` does not.
            # So it gets no keys, and asks our callbacks.
            self._options["known_hosts"] = [], [], []
            self._options["server_host_key_algs"] = self._algorithms(bool(authorities))

    def _entry(self, host: str) -> str:
        return host if self._port == 22 else f"[{host}]:{self._port}"

    def _algorithms(self, has_authority: bool) -> list[str]:
        """In the order of `ssh`, so that a host with several keys shows both of us the same."""
        supported = [name.decode() for name in (*get_public_key_algs(), *get_certificate_algs())]
        allowed = [name for name in self._rules.algorithms if name in supported]
        if not (has_authority or self._rules.revokes_any):  # A certificate would change nothing.
            needless = {name + CERTIFICATE for name in allowed}
            allowed = [name for name in allowed if name not in needless]

        def is_unknown(name: str) -> bool:
            is_certified = has_authority and name.endswith(CERTIFICATE)
            return not is_certified and key_type(name) not in self._known_types

        known_first = sorted(allowed, key=is_unknown)
        if known_first == allowed or self._is_pinned or prefers_known_keys(self._target, LOGIN_S):
            allowed = known_first
        # A host without an allowed key would only hang up.  This way `_check_key` can say why.
        return allowed + [name for name in supported if not self._rules.allows_type_of(name)]

    def _read_settings(self) -> asyncssh.SSHClientConnectionOptions:
        if plain := read_by_ssh(self._target, LOGIN_S):
            # Only Linux can open a file without a name again.  Such a file is left by no kill.
            is_linux = sys.platform == "linux"
            make = tempfile.TemporaryFile if is_linux else tempfile.NamedTemporaryFile
            file = make("w+")
            self._close_file = weakref.finalize(self, file.close)
            file.write(plain[0])
            file.flush()
            self._options["config"] = [f"/proc/self/fd/{file.fileno()}" if is_linux else file.name]
            self._settings = plain[1]
        else:
            check_without_ssh(self._config)
        read = asyncssh.SSHClientConnectionOptions(
            **self._options, client_keys=None, agent_identities=None
        )
        self._proxy = str(read.config.get("ProxyCommand") or "")
        if plain:
            name = self._address.host
            tokens = {"h": read.host, "p": str(read.port), "r": read.username, "n": name}
            tokens |= {"k": read.host_key_alias or name, "%": "%"}
            command = self._settings.get("proxycommand", "")
            self._proxy = re.sub("%(.)", lambda found: tokens.get(found[1], found[0]), command)
        return read

    async def _keys_in_order(self, opened: AsyncExitStack) -> list[asyncssh.SSHKeyPair]:
        """A server hangs up after six keys, so the named ones come before the agent's others."""
        held: list[asyncssh.SSHKeyPair] = []
        if self._agent:
            with suppress(OSError, ValueError):
                agent = await opened.enter_async_context(asyncssh.connect_agent(self._agent))
                held += await agent.get_keys()
        named = [key for key in held if key.key_public_data in self._public]
        keys = [*named, *self._keys, *([] if self._only_these else held)]
        return [*{key.public_data: key for key in keys}.values()]

    async def connect(
        self, through: asyncssh.SSHClientConnection | None, lasting: AsyncExitStack
    ) -> asyncssh.SSHClientConnection:
        """Raises Fault."""
        proxy = None
        try:
            if self._proxy and through is None:
                proxy = ProxyCommand(self._proxy, lasting)
                self._options["sock"] = proxy.socket
            async with asyncio.timeout(self._seconds), AsyncExitStack() as opened:
                return await asyncssh.connect(
                    **self._options, tunnel=through, client_factory=lambda: self,
                    connect_timeout=None, keepalive_interval=0, agent_forwarding=False,
                    client_keys=await self._keys_in_order(opened) or None,
                )  # fmt: skip
        except (OSError, ValueError, asyncssh.Error) as error:
            fault = self._fault(error)
            if self._proxy and through is None and fault.phase is Phase.CONNECTION:
                said = (proxy.last_words() if proxy else "") or str(error) or "no answer"
                advice = f"see whether `{self._typed('ssh')}` works"
                fault = Fault(Phase.CONNECTION, f"its ProxyCommand fails: {said}; {advice}")
            raise fault from error
        finally:
            self._close_file()

    def connection_made(self, conn: asyncssh.SSHClientConnection) -> None:
        self._connection = conn
        # No callback of asyncssh gets a known key or a certificate before the login begins.  This
        # method is not documented, so pyproject.toml allows only releases that we have tested.
        check = partial(self._check_key, conn, conn.validate_server_host_key)
        conn.validate_server_host_key = check  # type: ignore[method-assign]

    def _check_key(
        self,
        connection: asyncssh.SSHClientConnection,
        validate: Callable[..., asyncssh.SSHKey],
        key_data: bytes,
        *signature: bytes,
    ) -> asyncssh.SSHKey:
        """asyncssh passes the signature since 2.25, and `validate` checks its algorithm."""
        try:
            key = HostKey(key_data)
            plain = decode_ssh_public_key(key.plain)
        except ValueError as error:
            self._objection = f"cannot be read ({error}); see what `{self._typed('ssh')}` says"
            raise asyncssh.HostKeyNotVerifiable(self._objection) from None
        self._offered, self._offered_type = f" {plain.get_fingerprint()}", key.type
        self._objection = self._rules.against_key(key)
        if self._objection:
            raise asyncssh.HostKeyNotVerifiable(self._objection)
        self._objection = self._rules.against_certificate(key)
        if key.authority:
            try:
                certified = validate(key_data, *signature)
                if not self._objection:
                    return certified
            except asyncssh.HostKeyNotVerifiable as error:
                if self._authorities and not self._objection:
                    cause = f"has a certificate that is refused ({error.reason})"
                    self._objection = f"{cause}; ask the host's administrator for a new one"
        if objection := self._against_address(connection, plain):
            self._objection = objection
            raise asyncssh.HostKeyNotVerifiable(objection)
        if not key.authority:
            return validate(key_data, *signature)
        # Like `ssh`, accept a known key whose certificate does not count.
        if self._trusts(plain):
            return plain
        raise asyncssh.HostKeyNotVerifiable("the key is not known")

    def _against_address(
        self, connection: asyncssh.SSHClientConnection, key: asyncssh.SSHKey
    ) -> str | None:
        is_exempt = self._is_pinned or self._proxy or self._has_alias
        if is_exempt or self._settings.get("checkhostip") != "yes":
            return None
        address = (connection.get_extra_info("peername") or [""])[0]
        if not address or address == "::1" or address.startswith("127."):
            return None  # `ssh` checks neither loopback nor a host behind a jump host.
        keys = self._known.match(entry := self._entry(address), "", None)[0]
        if keys and key not in keys:
            advice = f"if that is out of date, run `ssh-keygen -R {shlex.quote(entry)}`"
            return f"differs from that of {entry} in known_hosts, and CheckHostIP is on; {advice}"
        return None

    def begin_auth(self, username: str) -> None:  # noqa: ARG002
        self._has_begun_login = True
        if self._heard is not None:
            self._heard()

    def validate_host_public_key(
        self, host: str, addr: str, port: int, key: asyncssh.SSHKey  # noqa: ARG002
    ) -> bool:  # fmt: skip
        return self._trusts(key)

    def validate_host_ca_key(
        self, host: str, addr: str, port: int, key: asyncssh.SSHKey  # noqa: ARG002
    ) -> bool:  # fmt: skip
        return key in self._authorities

    def _trusts(self, key: asyncssh.SSHKey) -> bool:
        if self._address.trust_first_key and not (self._address.host_key or self._first_keys):
            self._first_keys.append(key)
            return True
        return key in self._known_keys

    def _fault(self, error: Exception) -> Fault:
        ssh, place = self._typed("ssh"), f"port {self._port} of {self._host}"
        cause = os.strerror(number) if (number := getattr(error, "errno", 0)) else str(error)
        if isinstance(error, TimeoutError):
            cause = f"no answer within {self._seconds:g} s"
        if isinstance(error, socket.gaierror | UnicodeError):
            text = f"{self._host} is not found; check its spelling, or add it to ~/.ssh/config"
            return Fault(Phase.NAME, text, lasts=number != socket.EAI_AGAIN)
        if isinstance(error, asyncssh.HostKeyNotVerifiable):
            return Fault(Phase.HOST_KEY, self._about_key(), lasts=True)
        if isinstance(error, asyncssh.KeyExchangeFailed):
            return Fault(Phase.HOST_KEY, f"{cause}; see what `{ssh}` says", lasts=True)
        if isinstance(error, asyncssh.PermissionDenied):
            advice = f"run `{self._typed('ssh-copy-id')}`, or `ssh-add` for a key with a passphrase"
            if self._is_pinned and (file := self._address.key_file):  # A cloud has installed it.
                advice = (
                    f"if {file} was lost or replaced since the machine was rented, put the old one "
                    "back, or give the machine up with `down --abandon-outputs`"
                )
            return Fault(Phase.LOGIN, f"no key is accepted for {self._user}; {advice}", lasts=True)
        if "authentication failures" in cause:
            text = "too many keys were tried; name the right one as IdentityFile in ~/.ssh/config"
            return Fault(Phase.LOGIN, text, lasts=True)
        if self._has_begun_login:
            return Fault(Phase.LOGIN, f"{cause}; see whether `{ssh}` works")
        if self._connection and self._connection.get_extra_info("server_version"):
            advice = f"see whether `{ssh}` works, and check HostKeyAlgorithms"
            return Fault(Phase.CONNECTION, f"the key exchange fails ({cause}); {advice}")
        if self._connection:
            text = f"{place} accepts, but does not speak SSH ({cause}); check the port and its sshd"
            return Fault(Phase.CONNECTION, text)
        return Fault(Phase.CONNECTION, f"{place}: {cause}; check that it is on and runs sshd")

    def _about_key(self) -> str:
        key, ssh = f"its key{self._offered}", self._typed("ssh")
        if self._objection:
            return f"{key} {self._objection}"
        if self._is_pinned:
            return f"{key} is not the expected one; another machine may have this address"
        if self._known_types and self._offered_type not in self._known_types:
            cause = f"is of type {self._offered_type}, and known_hosts has only other types for it"
            return f"{key} {cause}; check HostKeyAlgorithms, and see what `{ssh} true` says"
        if self._known_types:
            advice = f"if it was installed anew, `{ssh}` says how to remove the old one"
            return f"{key} differs from the one in known_hosts; {advice}"
        first = "" if self._saves_keys else "remove UserKnownHostsFile from its settings, then "
        return (
            f"{key} is not in known_hosts; {first}run `{ssh} true`, compare the key and answer yes"
        )

    def _typed(self, program: str) -> str:
        """The command line by which a person reaches this host."""
        address, config = self._address, ["-F", self._config] if self._config else []
        port = ["-p", str(address.port)] if address.port else []
        user = f"{address.user}@" if address.user else ""
        return shlex.join([program, *config, *port, user + address.host])


def _existing(paths: Iterable[str]) -> list[str]:
    return [path for path in map(os.path.expanduser, paths) if os.access(path, os.R_OK)]


def _known_hosts(config: Any) -> asyncssh.SSHKnownHosts:  # noqa: ANN401 - its type is not public
    """One damaged line must not hide the others."""
    known = asyncssh.SSHKnownHosts()
    own = config.get("UserKnownHostsFile", ["~/.ssh/known_hosts"])
    for path in _existing(
        [*own, *config.get("GlobalKnownHostsFile", ["/etc/ssh/ssh_known_hosts"])]
    ):
        with open(path, errors="replace") as file:
            for line in file:
                with suppress(ValueError):
                    known.load(line)
    return known


def _keys(files: Iterable[str], certs: list[str]) -> tuple[list[asyncssh.SSHKeyPair], list[bytes]]:
    """The keys that need no passphrase, and the public halves of all: the agent may have those."""
    keys: list[asyncssh.SSHKeyPair] = []
    public = []
    for path in map(os.path.expanduser, files):
        with suppress(OSError, ValueError):
            # The check is slow, and the key is the user's own.
            keys += asyncssh.load_keypairs([path], None, certs, unsafe_skip_rsa_key_validation=True)
        for half in (f"{path}.pub", path):
            with suppress(OSError, ValueError):
                public.append(asyncssh.read_public_key(half).public_data)
                break
    return keys, public
