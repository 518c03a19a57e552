"""The options with which `ssh` is run.  All else is up to the user's configuration."""

import os
import pwd
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from cluster_reconciler.executors.providers.remote.transport.ssh_target import Target

_OURS = {
    # Nobody is there to compare a key, and nothing is added to the user's files or agent.
    "StrictHostKeyChecking": "yes",
    "NoHostAuthenticationForLocalhost": "no",
    "UpdateHostKeys": "no",
    "AddKeysToAgent": "no",
    # The user's master is used.  We become none: others would lose their sessions with ours.
    "ControlMaster": "no",
    "ControlPersist": "no",
    # These are meant for the user's own sessions.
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
    # The link has pings of its own, and tells the machine before it gives up.
    "ServerAliveInterval": "0",
}
_BATCH = {"BatchMode": "yes"}
_DIALOG = {"PasswordAuthentication": "no", "NumberOfPasswordPrompts": "1"}
_PINNED = {
    # Nothing but the provider may vouch for the machine.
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
    def master(self) -> str:
        """Return the socket of the user's ControlMaster, or an empty string if none may be used."""
        path = self.get("controlpath")
        return path if not self.target.is_pinned and os.path.exists(path) else ""

    @property
    def seconds(self) -> float:
        """Return the timeout in seconds for the login to this host."""
        return self.target.seconds(int(self.get("connecttimeout") or 0))

    def known_hosts(self, name: str = "userknownhostsfile") -> list[str]:
        """Return the file paths that the ssh option `name` lists.

        A path may contain spaces, so the value is split only at a space before `/` or `~`.
        """
        return [path for path in re.split(r" (?=[/~])", self.get(name)) if path]


def naming(target: Target) -> list[str]:
    """Return the `ssh` arguments that select the config file, port, user and host."""
    address, config = target.address, target.config
    if not config and (home := _other_home()) and os.path.exists(f"{home}/.ssh/config"):
        config = f"{home}/.ssh/config"
    given = {"-F": config, "-p": address.port, "-l": address.user}
    words = [word for flag, value in given.items() if value for word in (flag, str(value))]
    return [*words, "--", address.host]


def command_line(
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
    target, ours = hop.target, {"LogLevel": "DEBUG1"}  # Only that tells how far a login has come.
    if known_hosts:
        ours |= _known_to(hop, _PINNED) | {"UserKnownHostsFile": _path(known_hosts)}
        # OpenSSH before 7.6 lacks "accept-new".  With an empty file, "no" means the same.
        first_key = "accept-new" if known_hosts.stat().st_size else "no"
        ours["StrictHostKeyChecking"] = "yes" if target.host_key else first_key
    if hop.key_file:
        ours |= {"IdentityFile": _path(hop.key_file), "IdentitiesOnly": "yes"}
    if target.is_pinned or not uses_master:
        ours["ControlPath"] = "none"
    for_all = _DIALOG if allows_dialog else _BATCH
    return ["ssh", *_options(hop, jumps, ours, for_all), *naming(target)]


def pinned_keys(hop: Hop) -> bytes:
    """Return the content of a known_hosts file that trusts only this host's pinned key, and keeps
    the user's `@revoked` entries.
    """
    lines = []
    for path in (*_own_known_hosts(hop), *hop.known_hosts("globalknownhostsfile")):
        with suppress(OSError), open(os.path.expanduser(path), "rb") as file:
            lines += [line.strip() for line in file if line.lstrip().startswith(b"@revoked")]
    if key := hop.target.host_key:
        lines.append(" ".join(["*", *key.split()[:2]]).encode())
    return b"".join(line + b"\n" for line in lines)


def _options(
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
        *_known_to(hop, _OURS).items(),
        *_in_other_home(hop),
    ]
    options.append(("Ciphers", ",".join(hop.target.ciphers(hop.get("ciphers").split(",")))))
    if jumps:
        # ProxyJump passes no option on, so a jump host could ask questions or take any key.
        *earlier, jump = jumps
        words = ["ssh", *_options(jump, earlier, {"LogLevel": "INFO"}, for_all)]
        before, after = (
            shlex.join(part).replace("%", "%%") for part in (words, naming(jump.target))
        )
        options.append(("ProxyCommand", f"{before} -W '[%h]:%p' {after}"))
        options.append(("ProxyUseFdpass", "no"))
        if hop.master:  # Its name may be a hash of the ProxyJump that we replace.
            options.append(("ControlPath", _path(hop.master)))
    return [f"-o{name}={value}" for name, value in options]


def _known_to(hop: Hop, options: Mapping[str, str]) -> dict[str, str]:
    """Filter `options` down to those that the installed `ssh` is known to support.

    An option counts as supported if it appears in the settings that `ssh -G` printed for this host.
    """
    return {name: value for name, value in options.items() if name.lower() in hop.settings}


def _path(path: Path | str) -> str:
    return '"' + re.sub(r'["\\]', r"\\\g<0>", str(path)).replace("%", "%%") + '"'


def _other_home() -> str:
    """Return $HOME if it has a `.ssh` folder and differs from the home directory in the passwd
    database, or else an empty string.  `ssh` itself ignores $HOME.
    """
    home = os.path.expanduser("~")
    return home if home != _home_of_account() and os.path.isdir(f"{home}/.ssh") else ""


def _home_of_account() -> str:
    with suppress(KeyError):
        return pwd.getpwuid(os.getuid()).pw_dir.rstrip("/")
    return ""


def _moved(paths: Iterable[str]) -> list[str]:
    """Look for these `~/.ssh` files under `$HOME`, and return the paths of those that exist there.

    `ssh` takes the home directory from the passwd database, and so misses them if `$HOME` points
    elsewhere.  If the two directories are the same, the result is empty.
    """
    home = _other_home()
    pattern = rf"(?:~|{re.escape(_home_of_account())})(/\.ssh/.*)"
    matches = (re.fullmatch(pattern, path) for path in paths if home)
    return [home + match[1] for match in matches if match and os.path.exists(home + match[1])]


def _own_known_hosts(hop: Hop) -> list[str]:
    return [*_moved(hop.known_hosts()), *hop.known_hosts()]


def _in_other_home(hop: Hop) -> list[tuple[str, str]]:
    options = [
        ("IdentityFile", _path(path)) for path in _moved(hop.settings.get("identityfile", ()))
    ]
    if _moved(hop.known_hosts()):
        options.append(("UserKnownHostsFile", " ".join(map(_path, _own_known_hosts(hop)))))
    return options
