"""Reads the environment of the user's login shell, whatever its profile does."""

import re

from cluster_reconciler.executors.providers.remote.transport.channel import masked_last_line
from cluster_reconciler.executors.providers.remote.transport.programs import NotRun, ProgramRunner

PROFILE_S = 55
"""The most seconds that the profile may take."""
_SCRIPT = r"""env; echo :login:; show='echo; echo :env:; /usr/bin/env && echo :end:'
{ echo "$show" | timeout -k 1 "$1" bash -lc "$show"; printf '\n:exit:%s\n' $?; } 2>&1 |
  sed /^:exit:/q | tail -c 2000000
"""
"""A script that prints its own environment, and then a login shell's output and exit code.

The command is also on stdin, for a shell with which the profile replaces Bash.  `sed` ends the
output, which a background program of the profile may hold open.
"""
_SHORTAGE = re.compile(r"(?i)can(no|')t fork|fork( system call)? failed|fork: (Resource|Cannot)")


def read_environments(programs: ProgramRunner) -> tuple[dict[str, str], dict[str, str], str]:
    """Return the environments of a plain command and of a login shell, and why the second could
    not be read, or "".  Raises ProviderError if the failure is temporary.
    """
    done = programs.run(("/bin/sh", "-c", _SCRIPT, "sh", str(PROFILE_S)), name="bash -l", unset="")
    plain, _, rest = done.stdout.partition(":login:\n")
    rest, _, code = rest.partition("\n:exit:")
    login = match[0] if (match := re.search(r"(?ms)^:env:$.*?^:end:$", rest)) else ""
    printed = rest.replace(login, "") + done.stderr
    last_line = masked_last_line(printed.encode()) or "no output"
    why = f"`bash -l` ended with code {code.strip() or done.code} in its profile ({last_line})"
    # After a failed fork, a profile carries on without the settings of that command.
    if done.code < 0 or _SHORTAGE.search(printed):
        raise NotRun(f"a login shell was killed or could not start a process ({last_line})")
    if code.strip() in {"124", "137"}:
        why = f"the profile of `bash -l` did not finish within {PROFILE_S} s"
    own, of_login = (dict(re.findall(r"(?m)^(\w+)=(.*)", text)) for text in (plain, login))
    return own, of_login, "" if login else why
