"""Recognises that our own computer, or its login host, is out of processes, files or memory.

A shortage passes, and says nothing about a job or its machine.  So the work is tried again.
"""

from cluster_reconciler.executors.node.machine import SHORTAGE_ERRNOS
from cluster_reconciler.executors.support.patterns import lazy_pattern

ERRNOS = SHORTAGE_ERRNOS
IN_OUTPUT = lazy_pattern(
    rb"(?m)^(?:srun: .*pthread_create|runtime: failed to create new OS thread"
    rb"|runtime/cgo: pthread_create failed).*"
)
"""Matches the line with which `srun`, or a Go program such as `kubectl`, says it got no thread."""


class Shortage(Exception):
    """The base class of errors that report a shortage which another process has met."""


def is_shortage(error: BaseException | None) -> bool:
    """Return whether the error reports a shortage, or was raised `from` one that does."""
    if error is None:
        return False
    if isinstance(error, OSError) and error.errno in ERRNOS:
        return True
    lacks_thread = type(error) is RuntimeError and error.args == ("can't start new thread",)
    return lacks_thread or isinstance(error, Shortage) or is_shortage(error.__cause__)


def quotes_shortage(text: str) -> bool:
    """Return whether `text` quotes another Python process's OSError for a shortage."""
    return any(f"[Errno {number}]" in text for number in ERRNOS)
