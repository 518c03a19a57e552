"""Finds SSH aliases whose RemoteCommand leads from a Slurm login node to a compute node."""

import os
import re
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from glob import glob
from pathlib import Path

_ALLOCATES = re.compile(
    r"""(?imx) ^\s*RemoteCommand
    ([ \t=] | [^\#\n]* ([;&|(] | sh\ (-\S+\ )*-\w*c\  | \ ['"](?=\S+\ -)))  # A command begins.
    [ \t='"]* ((exec|env|nice|time|then|else|\w+=\S*)\ +)*
    ([^\s;&|]*/)? (srun|salloc) (?![^\s;&|)'"])"""
)
_INCLUDE = re.compile(r"(?im)^\s*Include[\s=]+(.*)")
HOSTS_MAX, ANSWER_S = 32, 5.0


def find_allocating_alias(hosts: Iterable[str], config: str | None) -> str | None:
    """Return one of the first hosts whose RemoteCommand runs `srun` or `salloc`, or None."""
    # Search the files first, because asking `ssh` takes a process for each host.
    if not _has_allocating_command(config or "~/.ssh/config", set()):
        return None
    file = os.path.expanduser(config or "~/.ssh/config")
    with suppress(OSError, subprocess.TimeoutExpired):
        for host in sorted(hosts)[:HOSTS_MAX]:
            words = ["ssh", "-G", "-F", file, "--", f"ssh://{host}" if ":" in host else host]
            ssh = subprocess.run(
                words, input=b"", capture_output=True, timeout=ANSWER_S, check=False
            )
            if _ALLOCATES.search(os.fsdecode(ssh.stdout)):
                return host
    return None


def _has_allocating_command(pattern: str, seen: set[str]) -> bool:
    """Return whether a matching file, or one that it includes, has such a RemoteCommand."""
    for file in {*glob(os.path.expanduser(pattern))} - seen:
        seen.add(file)
        with suppress(OSError):
            text = Path(file).read_text(errors="replace")
            names = (name.strip('"') for line in _INCLUDE.findall(text) for name in line.split())
            paths = (name if name.startswith(("/", "~")) else f"~/.ssh/{name}" for name in names)
            if _ALLOCATES.search(text) or any(_has_allocating_command(p, seen) for p in paths):
                return True
    return False
