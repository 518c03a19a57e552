"""Lets `ssh` read its configuration.  asyncssh reads some lines differently, such as comments."""

import os
import pwd
import re
import shlex
import subprocess
from collections.abc import Sequence
from contextlib import suppress

_USED = frozenset({
    "hostname", "hostkeyalias", "port", "user", "addressfamily", "bindaddress", "compression",
    "ciphers", "kexalgorithms", "macs", "identityfile", "identityagent", "identitiesonly",
    "certificatefile", "proxyjump", "sendenv",
})  # fmt: skip


def read_by_ssh(target: Sequence[str], seconds: float) -> tuple[str, str] | None:
    """The settings of `ssh TARGET` as a file for asyncssh, and its ProxyCommand.

    None: `ssh` is not installed.  Raises OSError or ValueError.
    """
    own = of_account = os.path.expanduser("~/.ssh/")
    with suppress(KeyError):
        of_account = os.path.join(pwd.getpwuid(os.getuid()).pw_dir, ".ssh/")
    if own != of_account and "-F" not in target:  # `ssh` does not look at HOME.
        target = ["-F", f"{own}config" if os.path.exists(f"{own}config") else os.devnull, *target]
    words = ["ssh", "-G", "-T", *target[:-1], "--", target[-1]]
    try:
        done = subprocess.run(
            words, input="", capture_output=True, text=True, timeout=seconds, check=False,
            start_new_session=True,
        )  # fmt: skip
    except FileNotFoundError:
        return None
    except subprocess.TimeoutExpired:
        raise ValueError(f"`{shlex.join(words)}` did not end within {seconds:g} s") from None
    if done.returncode:
        raise ValueError(done.stderr.strip().partition("\n")[0] or "`ssh -G` fails")
    kept: dict[str, list[str]] = {}
    lines, proxy = [], ""
    for key, _, value in (line.partition(" ") for line in done.stdout.splitlines()):
        if key == "proxycommand":
            proxy = value
        elif key.endswith("knownhostsfile"):  # Paths with blanks are printed without quotes.
            kept[key] = re.split(
                r" (?=[/~])", re.sub(rf"(?<!\S){re.escape(of_account)}", "~/.ssh/", value)
            )
        elif key == "setenv":
            kept.setdefault(key, []).append(value)
        elif key in _USED or (key == "connecttimeout" and value != "none"):
            lines.append([key, value.replace("%", "%%") if key == "hostname" else value])
    lines += [[key, *values] for key, values in kept.items()]
    return "\n".join(map(shlex.join, lines)), proxy
