"""Prepares the folders and logs of the jobs that a new start keeps, wherever the project is now."""

import os
import shutil
import stat
import tempfile
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.logs.segments import parts
from cluster_reconciler.actors.records.details import origin_of
from cluster_reconciler.actors.records.reader import Records
from cluster_reconciler.actors.records.start_files import copy_listings_and_patches
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume import advice
from cluster_reconciler.actors.resume.keeping import OfferedJob
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.executors.providers.common.outputs import move_to_earlier, unprotected
from cluster_reconciler.executors.providers.state_dir import private
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.records import JobRecord


class KeptFiles:
    """Prepares the outputs, checkpoints and logs of earlier jobs for reuse by a new run."""

    def __init__(self, loaded: LoadedShape, found: Records) -> None:
        self._loaded = loaded
        self._found = found
        self._corrected: set[str] = set()
        self._filled: set[str] = set()
        """The folders that now hold a kept job's files, whatever `found` has seen in them."""

    def label(self, job: JobRecord) -> None:
        """Update the `origin` metadata of the job's output and checkpoint folders.

        A run recognizes its folders by that metadata.  Copying a project loses it, and after a move
        it names the old shape file.  After outputs were copied over others, it names the wrong job.
        """
        outputs = self._found.outputs_of(job)
        checkpoint = self._found.checkpoint_of(job)
        with suppress(OSError):  # A folder without a label is still found in its first place.
            for held in self._found.holdings_at(job):
                if held.is_mislabelled and held.folder not in self._corrected:
                    origins.write(held.folder, self._origin_of(held.job))
                    self._corrected.add(held.folder)
            if outputs and job.fetch:
                self._label(outputs, job, job.fetch)
            if checkpoint:
                self._label(checkpoint, job, "")

    def place(self, offers: Collection[OfferedJob]) -> list[OfferedJob]:
        """Label the folders of these jobs, and link or copy them to where the offers have them.

        Return new offers for the unfinished jobs whose files have to stay where they are.  Raises
        RequestRefused if that happens to the outputs of any other job.
        """
        for offer in offers:  # Placing one job may move the folder of another.
            self.label(replace(offer.source or offer.job, checkpoint=offer.job.checkpoint))
        stuck = []
        for offer in offers:
            source = offer.source or offer.job
            try:
                self._place_outputs(offer, source)
                if offer.job.outcome == "cancelled":
                    with suppress(OSError):  # The job will probably never need them.
                        self._place_checkpoints(offer, source)
                elif offer.job.outcome != "succeeded":
                    self._place_checkpoints(offer, source)
            except OSError as error:
                if offer.job.is_settled:
                    raise RequestRefused(advice.cannot_place(offer, error)) from None
                stuck.append(replace(offer, home=self._found.home_of(source)))
        for old, new in {(self._found.home_of(o.source), o.home) for o in offers if o.source}:
            if os.path.basename(old) == origins.PROJECT_COPY:
                with suppress(OSError):  # Without its listing, a result may look stale.
                    copy_listings_and_patches(old, new)
        self._place_software(offers)
        return stuck

    def _place_software(self, offers: Iterable[OfferedJob]) -> None:
        """Copy the lists of software that the jobs' records refer to into their new homes."""
        wanted = {(offer.home, offer.job.software) for offer in offers if offer.job.software}
        if not wanted:
            return
        from cluster_reconciler.actors.records import software  # noqa: PLC0415  # rarely needed

        for home, digest in wanted:
            found = software.read_software(self._found.homes(), digest)
            if found and origins.names_in(home):  # A job in a `workdir` may expect it to be empty.
                with suppress(OSError):  # The results are worth keeping without it.
                    software.keep_software(home, found)

    def _place_outputs(self, offer: OfferedJob, source: JobRecord) -> None:
        is_in_place = (offer.job.node, offer.home) == (source.node, self._found.home_of(source))
        if offer.job.outputs and not is_in_place:
            self._place_fetch(self._found.outputs_of(source), offer, offer.job.outputs)

    def _place_checkpoints(self, offer: OfferedJob, source: JobRecord) -> None:
        names = {offer.job.checkpoint, *(copy.folder for copy in offer.job.copies)}
        for name in sorted(names):
            folder = self._found.checkpoint_of(replace(source, checkpoint=name))
            target = f"{offer.home}/{name}"
            if folder is None:
                continue
            if "/" in name:  # A copy has a unique name, and appears only when it is complete.
                if not os.path.isdir(target):
                    _link_tree(folder, target)
                self._label(target, source, "")
            elif folder != target:
                self._place_fetch(folder, offer, name)

    def _place_fetch(self, folder: str | None, offer: OfferedJob, name: str) -> None:
        """Link or copy a job's fetched outputs to `name` in its new home, unless they are there."""
        if folder is None:
            return
        job = offer.job
        target = f"{offer.home}/{name}"
        source = origins.find(folder, job.fetch) if folder in self._filled else folder
        if source is None:
            raise FileNotFoundError(f"{folder} has moved to {origins.EARLIER}/")
        placed = _bring(source, target, self._corrected_label(origins.read(source), job, job.fetch))
        self._filled.add(placed)
        # Checkpoints, and outputs without an id, are looked for only in their first place.
        if placed != target and not (job.fetch and job.is_settled):
            raise FileExistsError(f"{target} holds a newer result")

    def copy_logs(self, jobs: Iterable[JobRecord], folder: RunFolder) -> None:
        """Copy the logs of these jobs to the new run's folder, as far as they still exist."""
        own = (past for past in ended_runs(folder) if past.origin().name in {self._loaded.name, ""})
        archived = {start_id(past.store): past.path for past in own}
        beside_records: dict[tuple[str, str], Path | None] = {}
        for job in jobs:
            name = job.ran_as or job.node
            if (start := (self._found.home_of(job), job.start)) not in beside_records:
                beside_records[start] = self._found.logs_of(job)
            runs = filter(None, (beside_records[start], archived.get(job.start)))
            for source in (output_folder(run, name) for run in runs):
                if job.outcome == "succeeded" and _is_blank(source):
                    continue
                _copy_log(source, output_folder(folder.path, job.node))
                if parts(source):  # Otherwise only the numbers of the log were kept there.
                    break

    def _origin_of(self, job: JobRecord) -> origins.Origin:
        return origin_of(job, next(start for start in self._found.starts if job.id in start.jobs))

    def _label(self, folder: str, job: JobRecord, fetch: str) -> None:
        old = origins.read(folder)
        if (new := self._corrected_label(old, job, fetch)) != old:
            origins.write(folder, new)

    def _corrected_label(
        self, old: origins.Origin | None, job: JobRecord, fetch: str
    ) -> origins.Origin:
        new = old or replace(self._origin_of(job), ids=(fetch or job.id,))
        if fetch and fetch not in new.ids:  # The folder was recognised by its content.
            new = replace(new, ids=(*new.ids, fetch))
        if new.run == job.run and fetch in {"", new.ids[0]}:
            loaded = self._loaded
            new = replace(new, file=loaded.file, run_id=loaded.shape.run_id, node=job.node)
        return new


def bring_along(life: Life, move: Move) -> None:
    """Link or copy to the project's new path what a job has fetched to its old one.

    A reconciler goes on writing there after the project's folder is renamed.  Raises OSError.
    """
    if life.fetched_to and (origin := origins.read(life.fetched_to)):
        _bring(life.fetched_to, move.path(life.fetched_to), origin)
    for folder in (life.saved_to, *(copy.folder for copy in life.copies)):
        if os.path.isdir(folder) and not os.path.lexists(move.path(folder)):
            _link_tree(folder, move.path(folder))


def _bring(source: str, target: str, origin: origins.Origin) -> str:
    """Link or copy the outputs in `source` to `target`, label them, and return their new path.

    If another result is there, the older of the two goes to `earlier/`.
    """
    home, name = os.path.split(target)
    present = origins.read(target)
    if present and {*origin.ids} <= {*present.ids}:
        return target
    is_older = present is not None and origin.fetched_at < present.fetched_at
    if is_older and (found := origins.find(target, origin.ids[0])):
        return found
    with _staged(source, home) as files:
        origins.write(files, origin, beside=target)
        if is_older:
            return move_to_earlier(files, home, name)
        if os.path.lexists(target):
            with unprotected(target):
                move_to_earlier(target, home, name)
        os.rename(files, target)
    return target


def _link_tree(source: str, target: str) -> None:
    with _staged(source, os.path.dirname(target)) as files:
        os.rename(files, target)


@contextmanager
def _staged(source: str, parent: str) -> Iterator[str]:
    """Yield a temporary copy of the folder `source`, which can be renamed within `parent`."""
    os.makedirs(parent, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent, prefix=".kept-") as staging:
        files = shutil.copytree(source, f"{staging}/files", symlinks=True, copy_function=_link)
        with unprotected(files):
            yield files


def _link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _is_blank(log: Path) -> bool:
    """Return whether the log is missing, or shows only that one try has printed nothing."""
    try:
        names = os.listdir(log)
        if len(names) != 1:
            return False
        info = os.lstat(f"{log}/{names[0]}")
        return stat.S_ISREG(info.st_mode) and not info.st_size
    except OSError:
        return True


def _copy_log(source: Path, target: Path) -> None:
    # Missing logs are no reason to refuse the run.  A colleague's links could lead anywhere.
    with suppress(OSError):
        if not any(map(os.path.islink, (source, source.parent, target))):
            _copy_plain_files(str(source), str(target))


def _copy_plain_files(source: str, target: str) -> None:
    """Copy the folders and regular files in `source`, for this user alone.

    A start does this for each job that it keeps, so it leaves out the times and attributes on which
    `shutil.copytree` spends most of its system calls.
    """
    with os.scandir(source) as listing:
        entries = [*listing]
    try:
        os.mkdir(target, 0o700)
    except (FileExistsError, FileNotFoundError):
        os.makedirs(target, 0o700, exist_ok=True)
    for entry in entries:
        path = f"{target}/{entry.name}"
        with suppress(OSError):  # The other files may be readable.
            if entry.is_dir(follow_symlinks=False):
                _copy_plain_files(entry.path, path)
            elif entry.is_file(follow_symlinks=False):
                _copy_privately(entry.path, path)


def _copy_privately(source: str, target: str) -> None:
    with open(source, "rb", buffering=0) as old:
        try:
            with open(target, "xb", opener=private) as new:
                shutil.copyfileobj(old, new)
        except FileExistsError:  # It may be a hard link to `source`, which this does not truncate.
            shutil.copyfile(source, target)
