"""Chooses the name by which local calls start the script's Python.

An environment has several, such as `python` and `python3`.  The name is part of the calls' command,
and another command repeats them.  Earlier releases stored the name that the user had typed, so no
fixed choice would keep their calls.
"""

import filecmp
import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.actors.results.records.finder import find_records
from cluster_reconciler.actors.runs.control.run_dir.locations import locate_run
from cluster_reconciler.actors.runs.resume.history import reusable_jobs


def local_python_command(run: str, home: str) -> str:
    """Return the shell command that starts this Python for local calls.

    `home` is the run's `outputs_to`.  If its records use an alias, such as `python3`, return that
    alias.  A changed command would make the recorded calls run again.
    """
    own = shlex.quote(sys.executable)
    names = {own, *_python_aliases()}
    location = locate_run(os.getcwd(), run, "", {run: home})
    starts = location.starts_in(find_records(location))
    used = []
    for job in reusable_jobs(starts).records.values():
        # Accept only the paths in `names`, which we know to be this interpreter.  Any other path is
        # unsafe to run, because another user might have written the record.
        used += [name for name in names if job.command.startswith(f"{name} ")]
    # Prefer `sys.executable` if the records use several aliases.  Earlier releases always chose it,
    # so the same results are reused after an upgrade.
    if own in used or not used:
        return own
    return used[0]


def _python_aliases() -> Iterator[str]:
    """Yield the paths of this interpreter's links and copies, such as `python` and `python3`.

    Only its own folder is searched, because another folder would be another environment.
    """
    for path in Path(sys.executable).parent.glob("python*"):
        # Skip files that cannot be read, such as broken symlinks.
        with suppress(OSError):
            if filecmp.cmp(path, sys.executable, shallow=False):
                yield shlex.quote(str(path))
