"""The options with which `ssh` is run.  All else is up to the user's configuration.

We use a `ControlMaster` connection that is already open.  With `ControlMaster auto` and no
`ControlPersist`, the user's interactive session therefore hangs at logout while we share it.
"""

import os
import pwd
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors.providers.remote.transport.ssh_target import Target
from cluster_reconciler.executors.providers.ssh_agents import is_listening

_FORCED_OPTIONS = {
    # Refuse unknown host keys, because nobody is there to confirm them.  Never change the user's
    # known_hosts file or ssh-agent.
    "StrictHostKeyChecking": "yes",
    "NoHostAuthenticationForLocalhost": "no",
    "UpdateHostKeys": "no",
    "AddKeysToAgent": "no",
    # Never offer our connection for sharing, because the user's sessions on it would end when we
    # disconnect.  We can still use a shared connection that the user has opened.
    "ControlMaster": "no",
    "ControlPersist": "no",
    # Turn off settings that are meant for the user's interactive sessions.
    "RemoteCommand": "none",
    "RequestTTY": "no",
    "SessionType": "default",
    "StdinNull": "no",
    "ForkAfterAuthentication": "no",
    "PermitLocalCommand": "no",
    "ClearAllForwardings": "yes",
    "ForwardAgent": "no",
    "ForwardX11": "no",
    "Tunnel": "no",
    "VisualHostKey": "no",
    "LogVerbose": "none",
    # Turn off SSH's keepalives, which would drop the connection without warning.  We send our own
    # pings, and notify the machine before we disconnect.
    "ServerAliveInterval": "0",
}
_BATCH = {"BatchMode": "yes"}
_DIALOG = {"PasswordAuthentication": "no", "NumberOfPasswordPrompts": "1"}
_PINNED = {
    # Trust only the pinned host key, by turning off all other sources of host keys.
    "GlobalKnownHostsFile": os.devnull,
    "KnownHostsCommand": "none",
    "VerifyHostKeyDNS": "no",
    "GSSAPIKeyExchange": "no",
    "CheckHostIP": "no",
    "HashKnownHosts": "no",
}


class Hop(Struct, frozen=True):
    """One host on the route of an SSH login, with its settings: a jump host or the destination."""

    target: Target
    settings: Mapping[str, Sequence[str]]
    """The host's effective SSH settings, as `ssh -G` prints them."""
    key_file: str = ""
    """The private key file to pass to `ssh`.  It is a temporary copy if `ssh` would reject the
    original's format or permissions.
    """

    def get(self, name: str) -> str:
        """Return the first value of an SSH setting, or an empty string if it is not set."""
        value = self.settings.get(name, [""])[0]
        return "" if value == "none" else value

    @property
    def control_master_socket(self) -> str:
        """Return the socket of the user's ControlMaster, or an empty string if none may be used."""
        path = self.get("controlpath")
        return path if not self.target.has_pinned_host_key and os.path.exists(path) else ""

    @property
    def connect_timeout(self) -> int:
        """Return the host's `ConnectTimeout` in seconds, or 0 if it has none."""
        return int(self.get("connecttimeout") or 0)

    @property
    def login_timeout(self) -> float:
        """Return the timeout in seconds for the login to this host."""
        return self.target.login_timeout(self.connect_timeout)

    def known_hosts(self, name: str = "userknownhostsfile") -> list[str]:
        """Return the file paths that the ssh option `name` lists.

        A path may contain spaces, so the value is split only at a space before `/` or `~`.
        """
        return [path for path in re.split(r" (?=[/~])", self.get(name)) if path]


def hops_that_log_in(hops: Sequence[Hop]) -> Sequence[Hop]:
    """Return the destination, preceded by the jump hosts that no open ControlMaster bypasses."""
    shared = [end for end, hop in enumerate(hops, 1) if is_listening(hop.control_master_socket)]
    return hops[max(shared, default=0) :] or hops[-1:]


def changed_at(path: str) -> int:
    """Return when a file or socket was last changed, or 0 if it does not exist."""
    with suppress(OSError):
        return os.stat(path).st_mtime_ns
    return 0


def destination_args(target: Target) -> list[str]:
    """Return the `ssh` arguments that select the config file, port, user and host."""
    address, config = target.address, target.config
    if not config and (home := _overridden_home()) and os.path.exists(f"{home}/.ssh/config"):
        config = f"{home}/.ssh/config"
    given = {"-F": config, "-p": address.port, "-l": address.user}
    words = [word for flag, value in given.items() if value for word in (flag, str(value))]
    return [*words, "--", address.host]


def build_ssh_command_line(
    hops: Sequence[Hop], known_hosts: Path | None, *, uses_master: bool, allows_dialog: bool
) -> list[str]:
    """Build the `ssh` command line for a login, without a remote command.  `hops` lists the jump
    hosts and ends with the destination.

    - `known_hosts`, if given, is used instead of the user's known_hosts file.
    - `uses_master` allows reusing the user's shared connection (ControlMaster).
    - `allows_dialog` allows keyboard-interactive authentication.  Some hosts complete that without
      a prompt, but ssh's BatchMode would not even try it.
    """
    *jumps, hop = hops
    # Turn on the debug log, which we parse to see how far the login has got.
    target, ours = hop.target, {"LogLevel": "DEBUG1"}
    if known_hosts:
        ours |= _supported_options(hop, _PINNED) | {"UserKnownHostsFile": _quote_path(known_hosts)}
        # Unless `target.host_key` is known, trust the key that the host shows at the first login.
        # OpenSSH before 7.6 lacks "accept-new", but "no" does the same while known_hosts is empty.
        first_key = "accept-new" if known_hosts.stat().st_size else "no"
        ours["StrictHostKeyChecking"] = "yes" if target.host_key else first_key
    if hop.key_file:
        ours |= {"IdentityFile": _quote_path(hop.key_file), "IdentitiesOnly": "yes"}
    if target.has_pinned_host_key or not uses_master:
        ours["ControlPath"] = "none"
    for_all = _DIALOG if allows_dialog else _BATCH
    return ["ssh", *_ssh_option_args(hop, jumps, ours, for_all), *destination_args(target)]


def pinned_known_hosts_content(hop: Hop) -> bytes:
    """Return the content of a known_hosts file that trusts only the key that we expect of this
    host.

    That key, the pinned key, was given in advance or seen at the first login.  The user's
    `@revoked` entries are kept.
    """
    lines = []
    for path in (*_user_known_hosts_files(hop), *hop.known_hosts("globalknownhostsfile")):
        with suppress(OSError), open(os.path.expanduser(path), "rb") as file:
            lines += [line.strip() for line in file if line.lstrip().startswith(b"@revoked")]
    if key := hop.target.host_key:
        lines.append(" ".join(["*", *key.split()[:2]]).encode())
    return b"".join(line + b"\n" for line in lines)


def _ssh_option_args(
    hop: Hop, jumps: Sequence[Hop], first: Mapping[str, str], for_all: Mapping[str, str]
) -> list[str]:
    """Build the `-o` arguments with which `ssh` reaches the host `hop` through the jump hosts
    `jumps`.

    The options in `first` apply to this host only, and override all others.  Those in `for_all`
    also apply to the jump hosts.
    """
    options = [
        *first.items(),
        *for_all.items(),
        *_supported_options(hop, _FORCED_OPTIONS).items(),
        *_options_for_overridden_home(hop),
    ]
    ciphers = hop.get("ciphers").split(",")
    if hop.target.is_bulk:
        # Prefer AES-GCM for a large transfer, because it needs the least CPU.
        ciphers.sort(key=lambda name: "-gcm@" not in name)
    options.append(("Ciphers", ",".join(ciphers)))
    if jumps:
        # Use ProxyCommand, because ProxyJump does not pass our options on: the login to a jump host
        # could prompt, or accept any host key.
        *earlier, jump = jumps
        words = ["ssh", *_ssh_option_args(jump, earlier, {"LogLevel": "VERBOSE"}, for_all)]
        before, after = (
            shlex.join(part).replace("%", "%%") for part in (words, destination_args(jump.target))
        )
        options.append(("ProxyCommand", f"{before} -W '[%h]:%p' {after}"))
        options.append(("ProxyUseFdpass", "no"))
        # Name the socket of the user's ControlMaster explicitly.  Its path may contain a hash of
        # the ProxyJump setting, which we have replaced, so `ssh` would compute a different path.
        if hop.control_master_socket:
            options.append(("ControlPath", _quote_path(hop.control_master_socket)))
    return [f"-o{name}={value}" for name, value in options]


def _supported_options(hop: Hop, options: Mapping[str, str]) -> dict[str, str]:
    """Filter `options` down to those that the installed `ssh` is known to support.

    An option counts as supported if it appears in the settings that `ssh -G` printed for this host.
    """
    return {name: value for name, value in options.items() if name.lower() in hop.settings}


def _quote_path(path: Path | str) -> str:
    """Quote a path for the value of an `ssh` option, escaping quotes, backslashes and `%`."""
    return '"' + re.sub(r'["\\]', r"\\\g<0>", str(path)).replace("%", "%%") + '"'


def _overridden_home() -> str:
    """Return $HOME if it has a `.ssh` folder and differs from the home directory in the passwd
    database, or else an empty string.  `ssh` itself ignores $HOME.
    """
    home = os.path.expanduser("~")
    return home if home != _home_from_passwd() and os.path.isdir(f"{home}/.ssh") else ""


def _home_from_passwd() -> str:
    with suppress(KeyError):
        return pwd.getpwuid(os.getuid()).pw_dir.rstrip("/")
    return ""


def _paths_in_overridden_home(paths: Iterable[str]) -> list[str]:
    """Look for these `~/.ssh` files under `$HOME`, and return the paths of those that exist there.

    `ssh` takes the home directory from the passwd database, and so misses them if `$HOME` points
    elsewhere.  If the two directories are the same, the result is empty.
    """
    home = _overridden_home()
    pattern = rf"(?:~|{re.escape(_home_from_passwd())})(/\.ssh/.*)"
    matches = (re.fullmatch(pattern, path) for path in paths if home)
    return [home + match[1] for match in matches if match and os.path.exists(home + match[1])]


def _user_known_hosts_files(hop: Hop) -> list[str]:
    """Return the paths of the user's known_hosts files for this host, starting with any under a
    non-standard `$HOME`.
    """
    return [*_paths_in_overridden_home(hop.known_hosts()), *hop.known_hosts()]


def _options_for_overridden_home(hop: Hop) -> list[tuple[str, str]]:
    """Return options that point `ssh` to the keys and known_hosts in a non-standard `$HOME`."""
    options = [
        ("IdentityFile", _quote_path(path))
        for path in _paths_in_overridden_home(hop.settings.get("identityfile", ()))
    ]
    if _paths_in_overridden_home(hop.known_hosts()):
        options.append(
            ("UserKnownHostsFile", " ".join(map(_quote_path, _user_known_hosts_files(hop))))
        )
    return options
