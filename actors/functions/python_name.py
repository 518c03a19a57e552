"""Chooses the name by which local calls start the script's Python.

An environment has several, such as `python` and `python3`.  The name is part of the calls' command,
and another command repeats them.  Earlier releases stored the name that the user had typed, so no
fixed choice would keep their calls.
"""

import filecmp
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.actors.records.reader import read
from cluster_reconciler.actors.resume.history import standing_in


def local_python(run: str, home: str) -> str:
    """Return the shell's word for this Python, as the run's calls recorded in `home` have it."""
    own = shlex.quote(sys.executable)
    names = {own, *_aliases()}
    starts = [start for start in read([home]).starts if start.record.run == run]
    used = []
    for job in standing_in(starts).records.values():
        # Records may be a stranger's, so they only choose among the names that are found here.
        used += [name for name in names if job.command.startswith(f"{name} ")]
    # An earlier release may have used several names, and would keep the calls that have this one.
    if own in used or not used:
        return own
    return used[0]


def _aliases() -> Iterator[str]:
    """Yield the links to this Python and its copies.  Other folders are other environments."""
    for path in Path(sys.executable).parent.glob("python*"):
        with suppress(OSError):  # A link may be broken.
            if filecmp.cmp(path, sys.executable, shallow=False):
                yield shlex.quote(str(path))
