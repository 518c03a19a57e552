"""Builds the command lines that keep a Slurm job or pod alive, and that run commands inside it.

`node/batch/first_process.py` and `node/batch/handover.py` are their programs.
"""

import json
import re
import zlib
from contextlib import suppress
from functools import cache

from cluster_reconciler.executors.node.batch.first_process import GIVEN_BACK, UNATTENDED
from cluster_reconciler.executors.node.keeper.life import aged
from cluster_reconciler.executors.node.keeper.presence import LAST_WORDS
from cluster_reconciler.executors.providers.common.keeper_program import source_of
from cluster_reconciler.executors.providers.common.reporter import life_end
from cluster_reconciler.messages import LifeEnd

UNUSED_MIN_S, UNUSED_MAX_S = 300.0, 900.0
_CAUSES = {
    GIVEN_BACK: "it was given back, because its command had ended and no reconciler was there",
    UNATTENDED: "it has ended by itself, because no reconciler was there within `unattended`",
    127: "Python was not found on it; install Python 3.8 or later, or set `python` to its path",
}
_FOR_READERS = re.compile(r'(?ms)^ *""".*?"""\n|  # [^\n]*|^\n')


def first_command(python: str, name: str, timeout: float) -> tuple[str, ...]:
    """Return the command line of the main process of a pod or Slurm job.

    The process exits if no reconciler connects within `timeout` seconds.  A reconciler replaces
    that timeout when it starts a command.  `python` is expanded by a shell.
    """
    return *_run(python, "batch.first_process"), _key(name), f"{timeout:.1f}"


def unused_timeout(unattended: float, poll_interval: float) -> float:
    """Return the seconds that a new Slurm job or pod waits for a reconciler before it exits.

    That includes two poll intervals, because the reconciler learns that the job has started only by
    polling the scheduler.
    """
    return max(min(unattended, UNUSED_MAX_S), UNUSED_MIN_S + 2 * poll_interval)


def handover_words(python: str, name: str) -> tuple[str, ...]:
    """Return a prefix for a command line, which makes the command run as a child of the main
    process of the job or pod `name`.
    """
    return *_run(python, "batch.handover"), _key(name)


def cause_of_exit(code: int) -> str:
    """Explain to the user why a job's or pod's main process exited with `code`.  Return "" if the
    code has no special meaning.
    """
    return _CAUSES.get(code, "")


def end_in(last_words: str, folder: str | None = None) -> tuple[LifeEnd, bool] | None:
    """Parse a job's or pod's termination message.  Return how its command ended, and whether
    unfetched outputs were lost with the machine.

    Returns None if the message does not say, or if `folder` is given and the message is about
    another node directory.
    """
    with suppress(ValueError, LookupError, TypeError, OverflowError):
        end = json.loads(last_words.partition(LAST_WORDS)[2].partition("\n")[0])
        if folder is None or end["folder"] == folder:
            return life_end(aged(end)), bool(end["holds"])
    return None


def for_people(last_words: str) -> str:
    """Return a machine's termination message without its machine-readable line."""
    return re.sub(f"{LAST_WORDS}.*\n?", "", last_words)


def _run(python: str, module: str) -> tuple[str, ...]:
    return "/bin/sh", "-c", f'exec {python} -I -S -c "$@"', "sh", _source(module)


def _key(name: str) -> str:
    """Hash a machine's name so that it fits into a socket name.  The hash function must not change,
    because a later release has to reach machines that this one started.
    """
    return f"{zlib.crc32(name.encode()):08x}"


@cache
def _source(module: str) -> str:
    """Return the module's source without docstrings and trailing comments, to shorten command
    lines.
    """
    text = _FOR_READERS.sub("", source_of(module))
    return re.sub(r"(?m)^(    )+", lambda indent: " " * (len(indent[0]) // 4), text)
