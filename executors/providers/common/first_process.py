"""The command lines with which a scheduler's machine is held and entered.

`node/first_process.py` and `node/handover.py` are their programs.
"""

import re
import zlib
from functools import cache
from importlib.resources import files

from cluster_reconciler.executors.providers.common.keeper_program import PACKAGE

UNATTENDED, TERMINATED = 75, 143
"""The exit codes of a first process: no reconciler came, or it got TERM."""
_CAUSES = {
    UNATTENDED: "it has ended by itself, because no reconciler was there for too long",
    127: "Python was not found on it; install Python 3.8 or later, or set `python` to its path",
}
_FOR_READERS = re.compile(r'(?ms)^ *""".*?"""\n|  # [^\n]*|^\n')


def first_command(python: str, name: str, patience: float) -> tuple[str, ...]:
    """Process 1 of a pod, or what a batch script replaces itself with.

    `python` is the setting, which a shell reads.  `patience`: the seconds after which it ends if no
    reconciler comes.  Each one that comes sets its own.
    """
    return *_run(python, "first_process"), _key(name), f"{patience:.1f}"


def handover_words(python: str, name: str) -> tuple[str, ...]:
    """On that machine, these have its first process run the command that is appended."""
    return *_run(python, "handover"), _key(name)


def cause_of_exit(code: int) -> str:
    """For `Machine.cause`.  Empty if the scheduler knows more than this exit code says."""
    return _CAUSES.get(code, "")


def _run(python: str, module: str) -> tuple[str, ...]:
    return "/bin/sh", "-c", f'exec {python} -I -S -c "$@"', "sh", _source(module)


def _key(name: str) -> str:
    """A socket's name is short.  Machines outlive upgrades, so this must stay as it is."""
    return f"{zlib.crc32(name.encode()):08x}"


@cache
def _source(module: str) -> str:
    return _FOR_READERS.sub("", files(PACKAGE).joinpath(f"{module}.py").read_text("utf-8"))
