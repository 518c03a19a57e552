"""Prepares the folders and logs of the jobs that a new start keeps, wherever the project is now."""

import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.run_dir.archive import ended_runs
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.logs.journal import output_folder
from cluster_reconciler.actors.logs.segments import parts
from cluster_reconciler.actors.records.details import origin_of
from cluster_reconciler.actors.records.reader import Records
from cluster_reconciler.actors.records.writer import start_id
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors import origins
from cluster_reconciler.messages.lifecycle import folder_name
from cluster_reconciler.messages.lives import Copy
from cluster_reconciler.messages.records import JobRecord


class KeptFiles:
    """Prepares the outputs, checkpoints and logs of earlier jobs for reuse by a new run."""

    def __init__(self, loaded: LoadedShape, found: Records) -> None:
        self._loaded, self._found = loaded, found
        self._corrected: set[str] = set()

    def label(self, job: JobRecord) -> None:
        """Update the `origin` metadata of the job's output and checkpoint folders.

        A run recognizes its folders by that metadata.  Copying a project loses it, and after a move
        it names the old shape file.  After outputs were copied over others, it names the wrong job.
        """
        outputs, checkpoint = self._found.outputs_of(job), self._found.checkpoint_of(job)
        with suppress(OSError):  # A folder without a label is still found in its first place.
            for held in self._found.holdings_at(job):
                if held.is_mislabelled and held.folder not in self._corrected:
                    origins.write(held.folder, self._origin_of(held.job))
                    self._corrected.add(held.folder)
            if outputs and job.fetch:
                self._label(outputs, job, job.fetch)
            if checkpoint:
                self._label(checkpoint, job, "")

    def placed(self, job: JobRecord, node: str, home: str) -> JobRecord:
        """Link or copy a job's outputs into `home`, to a folder named after `node`.

        Return the job's record with that node name and folder.  Raises OSError.
        """
        new = replace(job, node=node, outputs=job.outputs and folder_name(node))
        source, target = self._found.outputs_of(job), f"{home}/{new.outputs}"
        origin = origins.read(target)
        if source and not (origin and job.fetch in origin.ids):
            _link_tree(source, target)
            self._label(target, new, job.fetch)
        return new if node == job.node else replace(new, ran_as=job.ran_as or job.node)

    def place_checkpoint(self, job: JobRecord, home: str) -> str:
        """Link or copy the job's checkpoints into the directory `home`.  Raises OSError.

        Return the new folder, or "" if the job has no checkpoints.
        """
        if (source := self._found.checkpoint_of(job)) is None:
            return ""
        target = f"{home}/{job.checkpoint}"
        # Unlike a folder of outputs, a copy has a unique name.  It appears only when complete.
        if not ("/" in job.checkpoint and os.path.isdir(target)):
            _link_tree(source, target)
        self._label(target, job, "")
        return target

    def copies(self, job: JobRecord, home: str) -> Iterator[Copy]:
        """Yield the job's copies of checkpoints that still exist, each at its path in `home`."""
        for copy in job.copies:
            if "/" in copy.folder:
                with suppress(OSError):  # The job can do without an older copy.
                    if folder := self.place_checkpoint(replace(job, checkpoint=copy.folder), home):
                        yield replace(copy, folder=folder)
            elif self._are_outputs(copy.folder, job, home):
                yield replace(copy, folder=f"{home}/{copy.folder}")

    def _are_outputs(self, name: str, job: JobRecord, home: str) -> bool:
        """Return whether the folder `name` in `home` still holds the job's last fetch."""
        origin = origins.read(f"{home}/{name}")
        return origin is not None and job.fetch in origin.ids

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
