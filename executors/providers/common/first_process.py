"""Builds the command lines that keep a Slurm job or pod alive, and that run commands inside it.

`node/batch/first_process.py` and `node/batch/handover.py` are their programs.
"""

import json
import re
import zlib
from contextlib import suppress
from functools import cache

from cluster_reconciler.executors.node.batch.first_process import GIVEN_BACK, UNATTENDED
from cluster_reconciler.executors.node.keeper.life import with_age
from cluster_reconciler.executors.node.keeper.presence import END_PREFIX, UNWRITABLE
from cluster_reconciler.executors.providers.common.keeper_program import (
    source_of,
    with_python_fallback,
)
from cluster_reconciler.executors.providers.common.reporter import parse_life_end
from cluster_reconciler.messages import LifeEnd

UNUSED_MIN_S, UNUSED_MAX_S = 300.0, 900.0
_CAUSES = {
    GIVEN_BACK: "it was given back, because its command had ended and no reconciler was there",
    UNATTENDED: "it has ended by itself, because no reconciler was there within `unattended`",
    UNWRITABLE: "it cannot write to `state_dir`; set that to a folder that compute nodes can write",
    127: "Python was not found on it; install Python 3.8 or later, or set `python` to its path",
}
_FOR_READERS = re.compile(
    r'(?ms)^ *""".*?"""\n|  # [^\n]*|^\n| -> \w+(?=:$)|: \w+\[[\w., ]+\](?= = )'
)


def first_process_command(python: str, name: str, timeout: float) -> tuple[str, ...]:
    """Return the command line for the main process of the pod or Slurm job `name`.

    That process keeps the job alive, but exits if no reconciler connects within `timeout` seconds.
    The reconciler sets a new timeout when it starts a command there.

    `python` is the interpreter to use, and may contain shell variables.
    """
    return *_python_command(python, "batch.first_process"), _socket_key(name), f"{timeout:.1f}"


def unused_timeout(unattended: float, poll_interval: float) -> float:
    """Return how many seconds a newly started Slurm job or pod should wait for a reconciler to
    connect, before it gives up and exits.

    This is `unattended`, the time that nodes may run without a reconciler, kept within bounds.  It
    always exceeds two `poll_interval`s, because the reconciler notices the job only by polling the
    scheduler.
    """
    return max(min(unattended, UNUSED_MAX_S), UNUSED_MIN_S + 2 * poll_interval)


def handover_words(python: str, name: str) -> tuple[str, ...]:
    """Return the arguments to put before a command, so that the main process of the Slurm job or
    pod `name` runs that command as its own child.

    `python` is the interpreter to use there.
    """
    return *_python_command(python, "batch.handover"), _socket_key(name)


def cause_of_exit(code: int) -> str:
    """Explain to the user why a job's or pod's main process exited with `code`.  Return "" if the
    code has no special meaning.
    """
    return _CAUSES.get(code, "")


def parse_termination_message(
    last_words: str, folder: str | None = None
) -> tuple[LifeEnd, bool] | None:
    """Parse a job's or pod's termination message.  Return how its command ended, and whether
    unfetched outputs were lost with the machine.

    Returns None if the message does not say, or if `folder` is given and the message is about
    another node directory.
    """
    with suppress(ValueError, LookupError, TypeError, OverflowError):
        end = json.loads(last_words.partition(END_PREFIX)[2].partition("\n")[0])
        if folder is None or end["folder"] == folder:
            return parse_life_end(with_age(end)), bool(end["holds"])
    return None


def without_status_line(last_words: str) -> str:
    """Prepare the final message of a scheduler job or pod for display, by removing the status line
    that is only meant to be parsed.
    """
    return re.sub(f"{END_PREFIX}.*\n?", "", last_words)


def _python_command(python: str, module: str) -> tuple[str, ...]:
    return "/bin/sh", "-c", f'exec {python} -I -S -c "$@"', "sh", _minified_source(module)


def _socket_key(name: str) -> str:
    """Hash a machine's name so that it fits into a socket name.  The hash function must not change,
    because a later release has to reach machines that this one started.
    """
    return f"{zlib.crc32(name.encode()):08x}"


@cache
def _minified_source(module: str) -> str:
    """Return the module's source without docstrings, trailing comments and most type hints, to
    shorten command lines.
    """
    text = with_python_fallback(_FOR_READERS.sub("", source_of(module)))
    return re.sub(r"(?m)^(    )+", lambda indent: " " * (len(indent[0]) // 4), text)
