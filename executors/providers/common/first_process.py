"""The command lines with which a scheduler's machine is held and entered.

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
    """Process 1 of a pod, or what a batch script replaces itself with.

    `python` is the setting, which a shell reads.  `timeout`: the seconds after which it ends if no
    reconciler is there and nothing has run.  Each one that starts a command sets its own.
    """
    return *_run(python, "batch.first_process"), _key(name), f"{timeout:.1f}"


def unused_timeout(unattended: float, poll_interval: float) -> float:
    """The `timeout` of a new machine.  A reconciler learns of its start only from a listing."""
    return max(min(unattended, UNUSED_MAX_S), UNUSED_MIN_S + 2 * poll_interval)


def handover_words(python: str, name: str) -> tuple[str, ...]:
    """On that machine, these have its first process run the command that is appended."""
    return *_run(python, "batch.handover"), _key(name)


def cause_of_exit(code: int) -> str:
    """For `Machine.cause`.  Empty if the scheduler knows more than this exit code says."""
    return _CAUSES.get(code, "")


def end_in(last_words: str, folder: str | None = None) -> tuple[LifeEnd, bool] | None:
    """The end in `Machine.last_words`, and whether outputs were lost with the machine.  With a
    `folder`, only that of a command in the node directory of this name."""
    with suppress(ValueError, LookupError, TypeError, OverflowError):
        told = json.loads(last_words.partition(LAST_WORDS)[2].partition("\n")[0])
        if folder is None or told["folder"] == folder:
            return life_end(aged(told)), bool(told["holds"])
    return None


def for_people(last_words: str) -> str:
    """Without the line that `end_in` reads."""
    return re.sub(f"{LAST_WORDS}.*\n?", "", last_words)


def _run(python: str, module: str) -> tuple[str, ...]:
    return "/bin/sh", "-c", f'exec {python} -I -S -c "$@"', "sh", _source(module)


def _key(name: str) -> str:
    """A socket's name is short.  Machines outlive upgrades, so this must stay as it is."""
    return f"{zlib.crc32(name.encode()):08x}"


@cache
def _source(module: str) -> str:
    text = _FOR_READERS.sub("", source_of(module))
    return re.sub(r"(?m)^(    )+", lambda indent: " " * (len(indent[0]) // 4), text)
