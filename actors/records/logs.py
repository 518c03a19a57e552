"""Keeps the logs of jobs beside their records, and copies both into a project without outputs."""

import os
import re
import shutil
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.actors.records.format import SUFFIX, StartRecord
from cluster_reconciler.actors.records.homes import logs_folder, state_home
from cluster_reconciler.executors.origins import PROJECT_COPY, RESULTS
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages.records import JobRecord

SCALARS = "scalars"
"""The file in a job's folder of logs that has the numbers found in that log."""
SPARING_BYTES_MAX = 1_000_000
_COMPARED_BYTES = 4096
_PLAIN = re.compile(r"\w[\w.-]{0,99}", re.ASCII)


def log_name(node: str) -> str:
    """Return a folder name for a node's logs: the node's name, or its hash if it is unsafe in a
    path.
    """
    return node if _PLAIN.fullmatch(node) else sha256(ascii(node).encode()).hexdigest()


def keep_log(run: Path, home: str, job: JobRecord, *, is_sparing: bool = False) -> None:
    """Link or copy a job's log from the state folder `run` into the outputs folder `home`.

    With `is_sparing`, keep only the job's `scalars`, and their log if it is short.  Raises OSError.
    """
    name = f"output/{log_name(job.node)}"
    with suppress(FileNotFoundError):  # The job has no log, or the journal has just pruned it.
        source = f"{run}/{name}"
        target = f"{logs_folder(home, job.start)}/{name}"
        if not is_sparing or (job.printed and _size_of(source) <= SPARING_BYTES_MAX):
            _mirror(source, target)
        if job.printed:
            os.makedirs(target, exist_ok=True)
            _copy(f"{source}/{SCALARS}", f"{target}/{SCALARS}")


def copy_to_project(start: StartRecord, project: str, jobs: list[JobRecord] | None = None) -> str:
    """Copy the records of a start with `scalars` but no outputs from the state directory.

    They stay out of `outputs/`, which such a run may create itself, or send to its nodes.
    Nothing is linked, so that an edit in the project cannot reach the originals.  With `jobs`,
    only their logs and listings are looked at, since a sweep may have thousands.

    Return a warning if the copy has failed, or else "".
    """
    if any(start.outputs_to.values()) or not any(group.scalars for group in start.groups):
        return ""
    source = Path(state_home(project), RESULTS)
    others = {f"logs/{start.id}/**/*", "listings/*"}
    if jobs is not None:
        others = {f"logs/{start.id}/output/{log_name(job.node)}/**/*" for job in jobs}
        others |= {f"listings/{job.made_from.any_code}" for job in jobs}
    home = Path(project, PROJECT_COPY)
    try:
        for pattern in (start.id + SUFFIX, *sorted(others), "patches/*", "software/*"):
            for file in filter(Path.is_file, source.glob(pattern)):
                _prepare(home)
                target = home / RESULTS / file.relative_to(source)
                target.parent.mkdir(parents=True, exist_ok=True)
                _update(file, target)
    except OSError as error:
        cause = f"the records cannot be copied to {home}: {error.strerror or error}"
        return printable(f"{cause}; check that folder and its disk, or keep {source}")
    return ""


def _prepare(home: Path) -> None:
    """Create the folder of a project's copy, hidden from Git, since jobs may demand a clean tree.

    A folder that has something in it stays as it is, because its user may be committing it.
    """
    home.mkdir(exist_ok=True)
    if not any(home.iterdir()):
        ignore = home / ".gitignore"
        try:
            ignore.write_text("*\n")
        except OSError:
            ignore.unlink(missing_ok=True)  # A full disk leaves an empty file.
            raise


def _update(source: Path, target: Path) -> None:
    """Bring a copy up to date.  If the source has only grown, copy just its new end.

    Except for `SCALARS`, a copy that is at least as long as its source is left as it is.
    """
    size = target.stat().st_size if target.exists() and not target.is_symlink() else 0
    if source.name == SCALARS:  # Only this file is rewritten.
        if size and source.read_bytes() == target.read_bytes():
            return
    elif size >= source.stat().st_size:
        return
    elif size:
        with source.open("rb") as original, target.open("r+b") as copy:
            original.seek(copy.seek(max(0, size - _COMPARED_BYTES)))
            if (end := copy.read()) == original.read(len(end)):
                shutil.copyfileobj(original, copy)
                return
    _copy(str(source), str(target))


def _size_of(folder: str) -> int:
    return sum(entry.stat().st_size for entry in os.scandir(folder))


def _mirror(source: str, target: str) -> None:
    entries = [entry for entry in os.scandir(source) if entry.name != SCALARS]
    if not any(entry.stat().st_size for entry in entries):
        return
    os.makedirs(target, exist_ok=True)
    for entry in entries:
        path = f"{target}/{entry.name}"
        if entry.is_dir():
            _mirror(entry.path, path)
        elif not os.path.exists(path) or os.path.getsize(path) < os.path.getsize(entry):
            try:
                os.link(entry, path)  # This takes no space, and later lines arrive by themselves.
            except OSError:
                _copy(entry.path, path)


def _copy(source: str, target: str) -> None:
    try:
        Path(f"{target}.new").touch(0o600)  # The source's mode is set only after the content.
        shutil.copy(source, f"{target}.new")
        os.replace(f"{target}.new", target)
    finally:
        Path(f"{target}.new").unlink(missing_ok=True)
