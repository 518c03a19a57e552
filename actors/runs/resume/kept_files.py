"""Prepares the folders and logs of the jobs that a new start keeps, wherever the project is now."""

import os
import shutil
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.results.logs.journal import node_log_folder
from cluster_reconciler.actors.results.logs.segments import list_rotated_log_files
from cluster_reconciler.actors.results.records.details import rebuild_outputs_origin
from cluster_reconciler.actors.results.records.reader import Records
from cluster_reconciler.actors.results.records.start_files import copy_listings_and_patches
from cluster_reconciler.actors.results.records.writer import read_start_record_id
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.resume import advice
from cluster_reconciler.actors.runs.resume.keeping import ReuseCandidate
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.actors.runtime.shape_edits import DEFAULT_RUN
from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.providers.common.outputs import (
    move_back_if_free,
    move_to_earlier,
    temporarily_writable,
)
from cluster_reconciler.executors.providers.state_dir import private_opener
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.records import JobRecord
lazy from cluster_reconciler.actors.results.records import software


class ReusedFilesInstaller:
    """Prepares the outputs, checkpoints and logs of earlier jobs for reuse by a new run."""

    def __init__(self, loaded: LoadedShape, found: Records) -> None:
        self._loaded = loaded
        self._found = found
        self._corrected: set[str] = set()
        self._filled: set[str] = set()
        """The folders that now hold a kept job's files, whatever `found` has seen in them."""

    def update_job_folders_metadata(self, job: JobRecord) -> None:
        """Update the `origin` metadata of the job's output and checkpoint folders.

        A run recognizes its folders by that metadata.  Copying a project loses it, and after a move
        it names the old shape file.  After outputs were copied over others, it names the wrong job.
        """
        outputs = self._found.outputs_folder_of(job)
        checkpoint = self._found.checkpoint_folder_of(job)
        # Ignore a failed write.  Without the metadata, the run still finds a folder that has not
        # been moved.
        with suppress(OSError):
            for held in self._found.match_folder_versions_to_jobs(job):
                if held.is_mislabelled and held.folder not in self._corrected:
                    origins.write(held.folder, self._build_folder_metadata(held.job))
                    self._corrected.add(held.folder)
            if outputs and job.fetch:
                self._update_folder_metadata(outputs, job, job.fetch)
            if checkpoint:
                self._update_folder_metadata(checkpoint, job, "")

    def install_job_files(self, offers: Collection[ReuseCandidate]) -> list[ReuseCandidate]:
        """Link or copy the outputs and checkpoints of reused jobs to their folders in the new run.

        `offers` are those jobs.  Return the unfinished ones whose files could not be copied,
        changed to use their old folders.  Raises RequestRefused if that happens to the outputs of
        any other job.
        """
        # First label each folder with its job.  The loop below may move a folder out of the way,
        # and only the label lets us find it again.
        for offer in offers:
            self.update_job_folders_metadata(
                replace(offer.source or offer.job, checkpoint=offer.job.checkpoint)
            )
        stuck = []
        for offer in offers:
            source = offer.source or offer.job
            try:
                self._link_or_copy_outputs(offer, source)
                if offer.job.outcome == "cancelled":
                    # Ignore errors, because a cancelled job will probably never need its
                    # checkpoints.
                    with suppress(OSError):
                        self._link_or_copy_checkpoints(offer, source)
                elif offer.job.outcome != "succeeded":
                    self._link_or_copy_checkpoints(offer, source)
            except OSError as error:
                if offer.job.is_succeeded_or_cancelled:
                    raise RequestRefused(advice.cannot_copy_outputs_text(offer, error)) from None
                stuck.append(replace(offer, home=self._found.outputs_root_of(source)))
        for old, new in {
            (self._found.outputs_root_of(o.source), o.home) for o in offers if o.source
        }:
            # Do not fill an empty outputs folder, because a job in a `workdir` may expect it to be
            # empty.  The records from `.cluster-results` go to the state directory instead.
            may_write = os.path.basename(old) == origins.PROJECT_COPY or origins.names_in(new)
            if old != new and may_write:
                # These jobs' records move to another folder.  Copy their file hashes and patches
                # too, or the results might look stale, and their code could not be restored.
                with suppress(OSError):
                    copy_listings_and_patches(old, new)
        self._copy_package_versions(offers)
        return stuck

    def restore_moved_outputs(self, offers: Iterable[ReuseCandidate]) -> None:
        """Put reused jobs' outputs back in their usual folders, if a failed try left those empty.

        That try had moved the outputs to `earlier/`, where replaced outputs are kept.
        """
        for offer in offers:
            folder = self._found.outputs_folder_of(offer.source or offer.job)
            target = f"{offer.home}/{offer.job.outputs}"
            if folder in {None, target}:
                continue
            tree = [*os.walk(target, topdown=False)]
            if not any(files for _, _, files in tree):
                # Ignore errors, because the run can still read the outputs from `folder`.
                with suppress(OSError):
                    for empty, _, _ in tree:
                        os.rmdir(empty)
                    self._link_or_copy_fetched_folder(folder, offer, offer.job.outputs)

    def _copy_package_versions(self, offers: Iterable[ReuseCandidate]) -> None:
        """Copy the recorded package versions of reused jobs into their new outputs folders."""
        wanted = {(offer.home, offer.job.software) for offer in offers if offer.job.software}
        if not wanted:
            return
        for home, digest in wanted:
            found = software.read_package_versions(self._found.record_folders(), digest)
            # Leave an empty outputs folder alone, because a job in a `workdir` may expect it to be
            # empty.
            if found and origins.names_in(home):
                # Ignore a failed copy, because a result is usable without its package versions.
                with suppress(OSError):
                    software.save_package_versions(home, found)

    def _link_or_copy_outputs(self, offer: ReuseCandidate, source: JobRecord) -> None:
        """Put a reused job's outputs where the new run expects them, unless they are there.

        `source` is the job's original record, and `offer` has its new node name and folder.
        """
        is_in_place = (offer.job.node, offer.home) == (
            source.node,
            self._found.outputs_root_of(source),
        )
        folder = self._found.outputs_folder_of(source) if offer.job.outputs else None
        if is_in_place:
            move_back_if_free(folder, f"{offer.home}/{offer.job.outputs}")
        else:
            self._link_or_copy_fetched_folder(folder, offer, offer.job.outputs)

    def _link_or_copy_checkpoints(self, offer: ReuseCandidate, source: JobRecord) -> None:
        """Put a reused job's saved checkpoints where the new run expects them.

        `source` is the job's original record, and `offer` has its new folder.
        """
        names = {offer.job.checkpoint, *(copy.folder for copy in offer.job.copies)}
        for name in sorted(names):
            folder = self._found.checkpoint_folder_of(replace(source, checkpoint=name))
            target = f"{offer.home}/{name}"
            if folder is None:
                continue
            # A name with "/" is a checkpoint that was downloaded while the job was running.
            if "/" in name:
                # Such names are unique and the copy is atomic, so an existing `target` already
                # holds the complete checkpoint.
                if not os.path.isdir(target):
                    _link_or_copy_tree_atomically(folder, target)
                self._update_folder_metadata(target, source, "")
            elif folder != target:
                self._link_or_copy_fetched_folder(folder, offer, name)

    def _link_or_copy_fetched_folder(
        self, folder: str | None, offer: ReuseCandidate, name: str
    ) -> None:
        """Link or copy the fetched `folder` to the subfolder `name` of the new outputs folder."""
        if folder is None:
            return
        job = offer.job
        target = f"{offer.home}/{name}"
        source = origins.find(folder, job.fetch) if folder in self._filled else folder
        if source is None:
            raise FileNotFoundError(
                f"cannot copy the earlier result from {folder}, because another result has "
                f"replaced it; look for the earlier one in {origins.EARLIER}/"
            )
        placed = _install_outputs(
            source, target, self._corrected_folder_metadata(origins.read(source), job, job.fetch)
        )
        self._filled.add(placed)
        # If `target` holds a newer result, the files were placed in `earlier/` instead.  The run
        # can find them there only for a finished job with a download id (`job.fetch`), so fail
        # otherwise.
        if placed != target and not (job.fetch and job.is_succeeded_or_cancelled):
            raise FileExistsError(
                f"refusing to overwrite the newer result in {target} with an older one"
            )

    def copy_logs(self, jobs: Iterable[JobRecord], folder: RunFolder) -> None:
        """Copy the logs of these jobs to the new run's folder, as far as they still exist."""
        names = {self._loaded.name, "", str(DEFAULT_RUN)}
        own = (past for past in ended_runs(folder) if past.origin().name in names)
        archived = {read_start_record_id(past.store): past.path for past in own}
        beside_records: dict[tuple[str, str], list[Path]] = {}
        for job in jobs:
            name = job.ran_as or job.node
            if (start := (self._found.outputs_root_of(job), job.start)) not in beside_records:
                beside_records[start] = self._found.logs_of(job)
            runs = filter(None, (*beside_records[start], archived.get(job.start)))
            for source in (node_log_folder(run, name) for run in runs):
                if job.outcome == "succeeded" and _is_empty_log(source):
                    continue
                _copy_log(source, node_log_folder(folder.path, job.node))
                # Stop if `source` had log files.  It might hold only parsed metrics, in which case
                # the next source is tried.
                if list_rotated_log_files(source):
                    break

    def _build_folder_metadata(self, job: JobRecord) -> origins.Origin:
        """Build the metadata that marks a folder as holding this job's outputs."""
        return rebuild_outputs_origin(
            job, next(start for start in self._found.starts if job.id in start.jobs)
        )

    def _update_folder_metadata(self, folder: str, job: JobRecord, fetch: str) -> None:
        """Rewrite the folder's metadata about which job it belongs to, if that is outdated."""
        old = origins.read(folder)
        if (new := self._corrected_folder_metadata(old, job, fetch)) != old:
            origins.write(folder, new)

    def _corrected_folder_metadata(
        self, old: origins.Origin | None, job: JobRecord, fetch: str
    ) -> origins.Origin:
        """Return the metadata `old`, updated with this run, node and download id (`fetch`)."""
        new = old or replace(self._build_folder_metadata(job), ids=(fetch or job.id,))
        # Add the id of the job's download, because the run finds the folder by that id.
        if fetch and fetch not in new.ids:
            new = replace(new, ids=(*new.ids, fetch))
        if new.run == job.run and fetch in {"", new.ids[0]}:
            loaded = self._loaded
            new = replace(new, file=loaded.file, run_id=loaded.shape.run_id, node=job.node)
        return new


def copy_to_moved_project(life: Life, move: Move) -> None:
    """Link or copy a job's downloaded files from the project's old path to its new path.

    A running reconciler keeps writing to the old path after the project is moved.  Raises OSError.
    """
    if life.fetched_to and (origin := origins.read(life.fetched_to)):
        _install_outputs(life.fetched_to, move.path(life.fetched_to), origin)
    for folder in (life.saved_to, *(copy.folder for copy in life.copies)):
        if os.path.isdir(folder) and not os.path.lexists(move.path(folder)):
            _link_or_copy_tree_atomically(folder, move.path(folder))


def _install_outputs(source: str, target: str, origin: origins.Origin) -> str:
    """Link or copy the outputs folder `source` to `target`, and return its new path.

    `origin` is stored with the folder, and says which job produced it.  If another result is at
    `target`, the older of the two goes to `earlier/`.
    """
    home, name = os.path.split(target)
    present = origins.read(target)
    if present and {*origin.ids} <= {*present.ids}:
        return target
    is_older = present is not None and origin.fetched_at < present.fetched_at
    if is_older and (found := origins.find(target, origin.ids[0])):
        return found
    with _staged_copy(source, home) as files:
        origins.write(files, origin, beside=target)
        if is_older:
            return move_to_earlier(files, home, name)
        if os.path.lexists(target):
            with temporarily_writable(target):
                move_to_earlier(target, home, name)
        os.rename(files, target)
    return target


def _link_or_copy_tree_atomically(source: str, target: str) -> None:
    with _staged_copy(source, os.path.dirname(target)) as files:
        os.rename(files, target)


@contextmanager
def _staged_copy(source: str, parent: str) -> Iterator[str]:
    """Yield a temporary copy of the folder `source`, which can be renamed within `parent`."""
    os.makedirs(parent, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent, prefix=".kept-") as staging:
        files = shutil.copytree(
            source, f"{staging}/files", symlinks=True, copy_function=_link_or_copy
        )
        with temporarily_writable(files):
            yield files


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _is_empty_log(log: Path) -> bool:
    """Return whether the log folder is missing, or contains just one empty file."""
    try:
        names = os.listdir(log)
        if len(names) != 1:
            return False
        info = os.lstat(f"{log}/{names[0]}")
        return stat.S_ISREG(info.st_mode) and not info.st_size
    except OSError:
        return True


def _copy_log(source: Path, target: Path) -> None:
    # Ignore errors, because missing logs must not stop the run.  Skip symbolic links, which in
    # another user's outputs could lead anywhere.
    with suppress(OSError):
        if not any(map(os.path.islink, (source, source.parent, target))):
            _copy_regular_files(str(source), str(target))


def _copy_regular_files(source: str, target: str) -> None:
    """Copy the subfolders and regular files of `source`, readable only by this user.

    This runs for every reused job, so it must be fast.  Unlike `shutil.copytree`, it spends no
    system calls on copying times and attributes.
    """
    with os.scandir(source) as listing:
        entries = [*listing]
    try:
        os.mkdir(target, 0o700)
    except FileExistsError, FileNotFoundError:
        os.makedirs(target, 0o700, exist_ok=True)
    for entry in entries:
        path = f"{target}/{entry.name}"
        # Skip an unreadable file, and copy the others.
        with suppress(OSError):
            if entry.is_dir(follow_symlinks=False):
                _copy_regular_files(entry.path, path)
            elif entry.is_file(follow_symlinks=False):
                _copy_file_owner_only(entry.path, path)


def _copy_file_owner_only(source: str, target: str) -> None:
    with open(source, "rb", buffering=0) as old:
        try:
            with open(target, "xb", opener=private_opener) as new:
                shutil.copyfileobj(old, new)
        except FileExistsError:
            # Overwrite an existing target with `copyfile`.  If the target is a hard link to
            # `source`, `copyfile` refuses, whereas opening it for writing would empty both.
            shutil.copyfile(source, target)
