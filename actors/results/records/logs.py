"""Keeps the logs of jobs beside their records, and copies both into a project without outputs."""

import os
import re
import shutil
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from cluster_reconciler.actors.results.records.format import SUFFIX, StartRecord
from cluster_reconciler.actors.results.records.homes import logs_folder, record_folder_in_state_dir
from cluster_reconciler.executors.origins import PROJECT_COPY, RESULTS
from cluster_reconciler.executors.support.text import printable
from cluster_reconciler.messages.records import JobRecord

SCALARS = "scalars"
"""The file in a job's folder of logs that has the numbers found in that log."""
SHORT_LOG_BYTES_MAX = 1_000_000
_COMPARED_BYTES = 4096
_PLAIN = re.compile(r"\w[\w.-]{0,99}", re.ASCII)


def log_folder_name(node: str) -> str:
    """Return a folder name for a node's logs: the node's name, or its hash if it is unsafe in a
    path.
    """
    return node if _PLAIN.fullmatch(node) else sha256(ascii(node).encode()).hexdigest()


def save_job_log(run: Path, home: str, job: JobRecord, *, is_sparing: bool = False) -> None:
    """Link or copy a job's log from the state folder `run` into the outputs folder `home`.

    With `is_sparing`, save the log only if it is short and contains metrics.  The metrics that were
    parsed from it are always saved.  Raises OSError.
    """
    name = f"output/{log_folder_name(job.node)}"
    with suppress(FileNotFoundError):  # The job has no log, or it has just been deleted.
        source = f"{run}/{name}"
        target = f"{logs_folder(home, job.start)}/{name}"
        if not is_sparing or (job.printed and _folder_size(source) <= SHORT_LOG_BYTES_MAX):
            _link_or_copy_tree(source, target)
        if job.printed:
            os.makedirs(target, exist_ok=True)
            _copy_atomically(f"{source}/{SCALARS}", f"{target}/{SCALARS}")


def copy_records_to_project(
    start: StartRecord, project: str, jobs: list[JobRecord] | None = None
) -> str:
    """Copy a run's records and logs into the project, if it has `scalars` but no outputs.

    The originals are in the state directory.  The copies do not go to `outputs/`, because the run
    may create that folder itself, or send it to its nodes.  No hard links are used, so an edit in
    the project cannot change the originals.  Pass `jobs` to skip the logs and listings of all other
    jobs, since a sweep may have thousands.

    Return a warning if the copy has failed, or else "".
    """
    if any(start.outputs_to.values()) or not any(group.scalars for group in start.groups):
        return ""
    source = Path(record_folder_in_state_dir(project), RESULTS)
    others = {f"logs/{start.id}/**/*", "listings/*"}
    if jobs is not None:
        others = {f"logs/{start.id}/output/{log_folder_name(job.node)}/**/*" for job in jobs}
        others |= {f"listings/{job.made_from.code_hash}" for job in jobs}
    home = Path(project, PROJECT_COPY)
    try:
        for pattern in (start.id + SUFFIX, *sorted(others), "patches/*", "software/*"):
            for file in filter(Path.is_file, source.glob(pattern)):
                _create_gitignored_folder(home)
                target = home / RESULTS / file.relative_to(source)
                target.parent.mkdir(parents=True, exist_ok=True)
                _update_copy(file, target)
    except OSError as error:
        cause = f"the records cannot be copied to {home}: {error.strerror or error}"
        return printable(f"{cause}; check that folder and its disk, or keep {source}")
    return ""


def _create_gitignored_folder(home: Path) -> None:
    """Create a folder that Git ignores, because jobs may require a clean working tree.

    A folder that has something in it stays as it is, because its user may be committing it.
    """
    home.mkdir(exist_ok=True)
    if not any(home.iterdir()):
        ignore = home / ".gitignore"
        try:
            ignore.write_text("*\n")
        except OSError:
            # A full disk leaves an empty `.gitignore`.  Remove it, because the next call writes the
            # file only if `home` is empty.
            ignore.unlink(missing_ok=True)
            raise


def _update_copy(source: Path, target: Path) -> None:
    """Bring a copy up to date.  If the source has only grown, copy just its new end.

    Except for `SCALARS`, a copy that is at least as long as its source is left as it is.
    """
    size = target.stat().st_size if target.exists() and not target.is_symlink() else 0
    # Compare `SCALARS` by content, because it is rewritten while the other files only grow.
    if source.name == SCALARS:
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
    _copy_atomically(str(source), str(target))


def _folder_size(folder: str) -> int:
    return sum(entry.stat().st_size for entry in os.scandir(folder))


def _link_or_copy_tree(source: str, target: str) -> None:
    """Hard-link the files of a log folder into `target`, or copy them where that fails.

    The file of parsed metrics is skipped, and so are files that `target` already has in full.
    """
    entries = [entry for entry in os.scandir(source) if entry.name != SCALARS]
    if not any(entry.stat().st_size for entry in entries):
        return
    os.makedirs(target, exist_ok=True)
    for entry in entries:
        path = f"{target}/{entry.name}"
        if entry.is_dir():
            _link_or_copy_tree(entry.path, path)
        elif not os.path.exists(path) or os.path.getsize(path) < os.path.getsize(entry):
            try:
                # A hard link takes no disk space, and also shows the lines that are written later.
                os.link(entry, path)
            except OSError:
                _copy_atomically(entry.path, path)


def _copy_atomically(source: str, target: str) -> None:
    try:
        # Create the file with mode 0600 first.  `shutil.copy` sets the permissions only after
        # copying, so other users could otherwise read the file in the meantime.
        Path(f"{target}.new").touch(0o600)
        shutil.copy(source, f"{target}.new")
        os.replace(f"{target}.new", target)
    finally:
        Path(f"{target}.new").unlink(missing_ok=True)
