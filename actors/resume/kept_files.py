"""Prepares the folders and logs of the jobs that a new start keeps, wherever the project is now."""

import os
import shutil
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.logs.segments import parts
from cluster_reconciler.actors.records.details import origin_of
from cluster_reconciler.actors.records.reader import Records
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.resume import advice
from cluster_reconciler.actors.resume.keeping import OfferedJob
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.decider import Life
from cluster_reconciler.executors import origins
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.records import JobRecord


class KeptFiles:
    """Prepares the outputs, checkpoints and logs of earlier jobs for reuse by a new run."""

    def __init__(self, loaded: LoadedShape, found: Records) -> None:
        self._loaded = loaded
        self._found = found
        self._corrected: set[str] = set()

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

    def place(self, offers: Iterable[OfferedJob]) -> list[OfferedJob]:
        """Label the folders of these jobs, and link or copy them to where the offers have them.

        Return new offers for the unfinished jobs whose files have to stay where they are.  Raises
        RequestRefused if that happens to the outputs of any other job.
        """
        stuck = []
        for offer in offers:
            source = offer.source or offer.job
            self.label(replace(source, checkpoint=offer.job.checkpoint))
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
        return stuck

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
        target = f"{offer.home}/{name}"
        origin = origins.read(target)
        if folder and not (origin and offer.job.fetch in origin.ids):
            _link_tree(folder, target)
            self._label(target, offer.job, offer.job.fetch)

    def copy_logs(self, jobs: Iterable[JobRecord], folder: RunFolder) -> None:
        """Copy the logs of these jobs to the new run's folder, as far as they still exist."""
        own = (past for past in ended_runs(folder) if past.origin().name in {self._loaded.name, ""})
        archived = {start_id(past.store): past.path for past in own}
        for job in jobs:
            name = job.ran_as or job.node
            runs = filter(None, (self._found.logs_of(job), archived.get(job.start)))
            for source in (output_folder(run, name) for run in runs):
                _copy_log(source, output_folder(folder.path, job.node))
                if parts(source):  # Otherwise only the numbers of the log were kept there.
                    break

    def _origin_of(self, job: JobRecord) -> origins.Origin:
        return origin_of(job, next(start for start in self._found.starts if job.id in start.jobs))

    def _label(self, folder: str, job: JobRecord, fetch: str) -> None:
        old = origins.read(folder)
        new = old or replace(self._origin_of(job), ids=(fetch or job.id,))
        if fetch and fetch not in new.ids:  # The folder was recognised by its content.
            new = replace(new, ids=(*new.ids, fetch))
        if new.run == job.run and fetch in {"", new.ids[0]}:
            loaded = self._loaded
            new = replace(new, file=loaded.file, run_id=loaded.shape.run_id, node=job.node)
        if new != old:
            origins.write(folder, new)


def bring_along(life: Life, move: Move) -> None:
    """Link or copy to the project's new path what a job has fetched to its old one.

    A reconciler goes on writing there after the project's folder is renamed.  Raises OSError.
    """
    origin = origins.read(life.fetched_to) if life.fetched_to else None
    target = move.path(life.fetched_to)
    if origin and not origins.find(target, origin.ids[0]):
        if os.path.lexists(target):  # An older result has that place, and must not be lost.
            home, name = os.path.split(target)
            target = f"{home}/{origins.EARLIER}/{name}-{origin.ids[0]}"
        _link_tree(life.fetched_to, target)
        origins.write(target, origin)
    for folder in (life.saved_to, *(copy.folder for copy in life.copies)):
        if os.path.isdir(folder) and not os.path.lexists(move.path(folder)):
            _link_tree(folder, move.path(folder))


def _link_tree(source: str, target: str) -> None:
    parent = os.path.dirname(target)
    os.makedirs(parent, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent, prefix=".kept-") as staging:
        shutil.copytree(source, f"{staging}/files", symlinks=True, copy_function=_link)
        os.rename(f"{staging}/files", target)


def _link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _copy_log(source: Path, target: Path) -> None:
    def links(folder: str, names: list[str]) -> list[str]:
        return [name for name in names if os.path.islink(f"{folder}/{name}")]

    # Missing logs are no reason to refuse the run.  A colleague's links could lead anywhere.
    with suppress(OSError):
        if not any(map(os.path.islink, (source, source.parent, target))):
            shutil.copytree(source, target, ignore=links, dirs_exist_ok=True)
