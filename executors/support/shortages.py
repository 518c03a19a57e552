"""Recognises that our own computer, or its login host, is out of processes, files or memory.

A shortage passes, and says nothing about a job or its machine.  So the work is tried again.
"""

import errno

from cluster_reconciler.executors.support.patterns import lazy_pattern

ERRNOS = errno.EAGAIN, errno.EMFILE, errno.ENFILE, errno.ENOMEM
ADVICE = "end other programs there, or raise `ulimit -u` and `ulimit -n`"
IN_OUTPUT = lazy_pattern(
    r"(?m)^(?:(?:srun|sbatch): .*pthread_create.*|runtime\S* (?:failed to create new OS thread"
    r"|pthread_create failed).*|\S*sh: .*(?:[Cc]an(?:no|')t fork|fork: ).*)"
)
"""Matches the line with which Slurm's clients, `kubectl` or a shell report that they got no thread
or process.
"""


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
