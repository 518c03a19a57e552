"""Resumes a run whose providers and state file belong to a Python program.

The steps are those of `up --resume`.  They differ only in that no `run.json` describes the run, and
that no other process can create the providers to end an earlier start.
"""

import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.control.api.wording import ARGUMENTS
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume.advice import plain_start_warnings
from cluster_reconciler.actors.resume.mending import mend_store
from cluster_reconciler.actors.resume.progress import history_of, project_folder
from cluster_reconciler.actors.resume.refusals import checked_history
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.resume.stored_jobs import with_earlier_work
from cluster_reconciler.actors.runtime.errors import RunLocked, StartFailed
from cluster_reconciler.actors.runtime.takeover.resume import refuse_other_run
from cluster_reconciler.actors.service.changes.desired_shape import (
    counts_of,
    successor,
    with_counts,
    with_scales,
)
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.actors.store.file import RunStore, Stored, StoreRefused, StoreTooNew
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.executors.log import logger
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.start_mode import Mode

_ASKED = "program.json"


class _Asked(Struct, frozen=True):
    """What a program asked for at its last start."""

    counts: dict[str, int] = {}
    leaves_nodes: bool = True


def mode_of(resume: object) -> Mode:
    """Return the mode that the argument `resume` stands for.  Raises ValueError."""
    if isinstance(resume, bool):
        return Mode.RESUME if resume else Mode.PLAIN
    if resume == "stale":
        return Mode.STALE
    raise ValueError(f'resume: expected True, False or "stale", found {resume!r}')


def inform(text: str) -> None:
    """Log a warning, with Python's `resume` argument in place of `--resume` and `--stale`.

    Commands in backticks stay as they are.
    """
    parts = text.split("`")
    parts[::2] = (
        part.replace("--resume", "resume=True").replace("--stale", 'resume="stale"')
        for part in parts[::2]
    )
    logger.warning("{}", printable("`".join(parts)))


def warn_of_repeats(loaded: LoadedShape) -> None:
    """Log how many finished tasks a start without `resume` repeats."""
    for text in plain_start_warnings(loaded, ARGUMENTS):
        inform(text)


def records_in(folder: RunFolder, loaded: LoadedShape) -> RunStore:
    """Return the name and the place under which the run's jobs are recorded."""
    return RunStore(
        folder.store,
        run=loaded.name,
        file=loaded.file,
        project=project_folder(loaded),
        default_provider=loaded.default_provider,
    )


def note_start(folder: RunFolder, shape: ClusterShape, *, leaves_nodes: bool) -> None:
    """Save the program's own counts, by which the next start tells an edit from a `scale`."""
    with suppress(OSError):  # The cluster reports a disk that cannot be written.
        folder.write(_ASKED, msgspec.json.encode(_Asked(counts_of(shape), leaves_nodes)))


def prepare_plain(loaded: LoadedShape, folder: RunFolder, renew: Callable[[], None]) -> None:
    """Prepare for a start without `resume`.  `renew` sets the folder of an ended start aside."""
    path = folder.state_file
    if os.path.isfile(path):
        # The cluster itself reports a store that is in use or damaged.
        with suppress(RunLocked), _locked(path):
            if (stored := stored_in(folder)) and stored.draining:
                if not stored.attempts:  # The folder must stay while machines may be left.
                    renew()
                warn_of_repeats(loaded)
    elif not os.path.exists(path):
        renew()
        warn_of_repeats(loaded)


def prepare_resumed(
    loaded: LoadedShape,
    folder: RunFolder,
    mode: Mode,
    renew: Callable[[], None],
    tear_down: Callable[[], None],
) -> ClusterShape:
    """Write the results that `mode` keeps to the state file, and return the shape to start with.

    `tear_down` removes the machines of an earlier start, and `renew` sets its folder aside.
    Raises ControlError or ClusterError.
    """
    path, asked = folder.state_file, _Asked()
    with suppress(OSError, msgspec.DecodeError):
        asked = msgspec.json.decode((folder.path / _ASKED).read_bytes(), type=_Asked)
    with _locked(path):
        _refuse_foreign(path, loaded.shape)
        if path.exists():
            mend_store(folder, loaded, inform)
        stored = stored_in(folder)
    if stored and not stored.draining:
        loaded = replace(loaded, shape=_with_kept_counts(loaded.shape, asked, stored))
    # A takeover would count the jobs that died with the program as failed.
    is_cut_off = bool(start_id(folder.store)) and not asked.leaves_nodes
    if stored and (is_cut_off or folder.is_ending() or (stored.draining and stored.attempts)):
        inform("the last run has not come to its end yet; that is completed first")
        tear_down()
    with _locked(path):
        stored, history = stored_in(folder), None
        if not path.exists() or (stored and _is_over(stored, loaded, folder)):
            renew()
            history = checked_history(loaded, mode, ARGUMENTS)
        elif stored:
            loaded = replace(loaded, shape=successor(stored.shape, loaded.shape))
        return with_earlier_work(folder, loaded, mode, history, inform, ARGUMENTS)


def _is_over(stored: Stored, loaded: LoadedShape, folder: RunFolder) -> bool:
    """Return whether the stored start has ended, or has failed before it could record anything."""
    has_begun = stored.attempts or start_id(folder.store)
    return stored.draining or (not has_begun and bool(history_of(loaded).starts))


def _with_kept_counts(shape: ClusterShape, asked: _Asked, stored: Stored) -> ClusterShape:
    scaled, own = (
        with_scales(shape, with_counts(shape, asked.counts), stored.shape),
        counts_of(shape),
    )
    for group, count in counts_of(scaled).items():
        if count != own[group]:
            inform(f"{group} stays scaled to {count}, the shape says {own[group]}")
    return scaled.canonical()


def _locked(path: Path) -> ExitStack:
    try:
        return RunStore(path).lock()
    except BlockingIOError:
        raise RunLocked(f"another cluster uses {path}; close it first") from None


def _refuse_foreign(path: Path, shape: ClusterShape) -> None:
    """Raise StartFailed unless the state file is one that this run may rewrite."""
    if path.exists() and not path.is_file():
        raise StartFailed(f"the store {path} is no regular file; name a file")
    try:
        stored = RunStore(path).read()
    except StoreTooNew as error:
        raise StartFailed(str(error)) from None
    except StoreRefused:
        return
    refuse_other_run(stored, path, shape.run_id)
