"""Lets `ssh` read its configuration.  asyncssh reads some lines differently, such as comments."""

import os
import pwd
import re
import shlex
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from glob import glob
from pathlib import Path

_USED = frozenset({
    "hostname", "hostkeyalias", "port", "user", "addressfamily", "bindaddress", "compression",
    "ciphers", "kexalgorithms", "macs", "identityfile", "identityagent", "identitiesonly",
    "certificatefile", "proxyjump", "sendenv",
})  # fmt: skip


def read_by_ssh(target: Sequence[str], seconds: float) -> tuple[str, dict[str, str]] | None:
    """The settings of `ssh TARGET`: a file for asyncssh, and those that are not in that file.

    None: `ssh` is not installed.  Raises OSError or ValueError.
    """
    try:
        done = _ssh(["-G"], target, seconds)
    except FileNotFoundError:
        return None
    if done.returncode:
        raise ValueError(done.stderr.strip().partition("\n")[0] or "`ssh -G` fails")
    kept: dict[str, list[str]] = {}
    lines, others, of_account = [], {}, _folder_of_account()
    for key, _, value in (line.partition(" ") for line in done.stdout.splitlines()):
        if key.endswith("knownhostsfile"):  # Paths with blanks are printed without quotes.
            kept[key] = re.split(
                r" (?=[/~])", re.sub(rf"(?<!\S){re.escape(of_account)}", "~/.ssh/", value)
            )
        elif key == "setenv":
            kept.setdefault(key, []).append(value)
        elif key in _USED or (key == "connecttimeout" and value != "none"):
            lines.append([key, value.replace("%", "%%") if key == "hostname" else value])
        else:
            others[key] = value
    lines += [[key, *values] for key, values in kept.items()]
    return "\n".join(map(shlex.join, lines)), others


def prefers_known_keys(target: Sequence[str], seconds: float) -> bool:
    """Whether `ssh` asks for the key types in known_hosts first.  It does unless HostKeyAlgorithms
    gives an order, which `ssh -G` does not show.  No host is contacted."""
    greeting = "ProxyCommand=/bin/sh -c 'echo SSH-2.0-none; read line'"
    options = ["-vvv", "-o", greeting, "-o", "ControlPath=none", "-o", "ProxyUseFdpass=no"]
    return "order_hostkeyalgs" in _ssh(options, target, seconds).stderr


def check_without_ssh(config: str | None) -> None:
    """Raises ValueError if the file, or one that it includes, restricts host keys in a way that
    only `ssh` reads."""
    files, home = [os.path.expanduser(config or "~/.ssh/config")], os.path.expanduser("~/.ssh")
    pattern = r"(?im)^\s*(RevokedHostKeys|RequiredRSASize|CASignatureAlgorithms)\b"
    for file in files:
        with suppress(OSError):
            text = Path(file).read_text(errors="replace")
            if found := re.search(pattern, text):
                raise ValueError(f"{found[1]} needs the program `ssh`, which is not installed")
            for line in re.findall(r"(?im)^\s*Include[\s=]+(.*)", text):
                for word in shlex.split(line, comments=True):
                    matches = glob(os.path.join(home, os.path.expanduser(word)))
                    files += {*map(os.path.realpath, matches)}.difference(files)


def _folder_of_account() -> str:
    with suppress(KeyError):
        return os.path.join(pwd.getpwuid(os.getuid()).pw_dir, ".ssh/")
    return os.path.expanduser("~/.ssh/")


def _ssh(
    options: Sequence[str], target: Sequence[str], seconds: float
) -> subprocess.CompletedProcess[str]:
    own = os.path.expanduser("~/.ssh/")
    if own != _folder_of_account() and "-F" not in target:  # `ssh` does not look at HOME.
        target = ["-F", f"{own}config" if os.path.exists(f"{own}config") else os.devnull, *target]
    words = ["ssh", *options, "-T", *target[:-1], "--", target[-1]]
    try:
        return subprocess.run(
            words, input="", capture_output=True, text=True, timeout=seconds, check=False,
            start_new_session=True,
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise ValueError(f"`{shlex.join(words)}` did not end within {seconds:g} s") from None
