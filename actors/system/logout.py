"""Finds out whether systemd ends this process when its user logs out."""

import os
import pwd
import re
import shlex
import subprocess
import sys
from functools import cache
from pathlib import Path

CGROUP = Path("/proc/self/cgroup")
LINGERING = Path("/var/lib/systemd/linger")
BUSCTL_TIMEOUT_S = 10.0
_LOGIND = "org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager"


def logout_survival_advice() -> str:
    """Return advice on keeping a run alive after logout, or "" if systemd will not kill it."""
    if sys.platform != "linux":
        return ""
    try:
        units, user = CGROUP.read_text(), _current_user_name()
    except OSError, KeyError:
        return ""
    linger = "run `loginctl enable-linger`"
    if re.search(r"/session-\w+\.scope", units):
        # This process is in a login session. systemd can kill a session's processes at logout even
        # with `enable-linger`, so also advise moving the run out of the session.
        scope = "start the run under `systemd-run --user --scope`"
        return f"{linger} and {scope} (KillUserProcesses)" if _logout_kills_processes(user) else ""
    is_user_unit = re.search(r"/user@\d+\.service", units)
    return linger if is_user_unit and not os.path.exists(LINGERING / user) else ""


@cache
def _current_user_name() -> str:
    return pwd.getpwuid(os.getuid()).pw_name


@cache
def _logout_kills_processes(user: str) -> bool:
    """Ask logind whether it kills the user's processes at logout.

    Its configuration files lack the default, which each distribution chooses.
    """
    names = "KillUserProcesses", "KillOnlyUsers", "KillExcludeUsers"
    command = ["busctl", "get-property", *_LOGIND, *names]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, timeout=BUSCTL_TIMEOUT_S, check=True
        )
        # `busctl` prints each property with its type, such as `b true` or `as 2 "ann" "bob"`.
        (_, kills), (_, _, *only), (_, _, *spared) = map(shlex.split, done.stdout.splitlines())
    except OSError, ValueError, subprocess.SubprocessError:
        return False
    if user in (spared or ["root"]):
        return False
    return user in only if only else kills == "true"
