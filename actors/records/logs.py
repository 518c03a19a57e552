"""Keeps the logs of jobs beside their records, in the files that the run's journal wrote."""

import os
import re
import shutil
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.actors.records.homes import logs_folder
from cluster_reconciler.messages.records import JobRecord

_PLAIN = re.compile(r"\w[\w.-]{0,99}", re.ASCII)


def log_name(node: str) -> str:
    """Return a folder name for a node's logs: the node's name, or its hash if it is unsafe in a
    path.
    """
    return node if _PLAIN.fullmatch(node) else sha256(ascii(node).encode()).hexdigest()


def keep_log(run: Path, home: str, job: JobRecord) -> None:
    """Link or copy a job's log from the state folder `run` into the outputs folder `home`.

    Raises OSError.
    """
    name = f"output/{log_name(job.node)}"
    with suppress(FileNotFoundError):  # The job has no log, or the journal has just pruned it.
        _mirror(f"{run}/{name}", f"{logs_folder(home, job.start)}/{name}")


def _mirror(source: str, target: str) -> None:
    entries = [*os.scandir(source)]
    if not any(entry.stat().st_size for entry in entries):
        return
    os.makedirs(target, exist_ok=True)
    for entry in entries:
        path = f"{target}/{entry.name}"
        if entry.is_dir():
            _mirror(entry.path, path)
        elif not os.path.exists(path) or os.path.getsize(path) < entry.stat().st_size:
            try:
                os.link(entry, path)  # This takes no space, and later lines arrive by themselves.
            except OSError:
                _copy(entry.path, path)


def _copy(source: str, target: str) -> None:
    try:
        shutil.copy(source, f"{target}.new")
        os.replace(f"{target}.new", target)
    finally:
        Path(f"{target}.new").unlink(missing_ok=True)
