"""Explains the failures of jobs on files that exist locally, but that `copy` has left out."""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress

from cluster_reconciler.actors.results.records.format import StartRecord
from cluster_reconciler.actors.results.records.groups import recorded_sources
from cluster_reconciler.actors.runs.control.api.reports import NodeView
from cluster_reconciler.actors.runs.control.run_dir.folder import is_generated_shape_file
from cluster_reconciler.executors.kinds.paths import FROM_PYTHON
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources.omission_texts import Settings, describe_omission
from cluster_reconciler.executors.sources.omissions import Omission, OmissionFinder


def uncopied_file_hints(
    start: StartRecord,
    lack_file: Iterable[NodeView],
    lack_repository: Iterable[NodeView],
    file: str,
) -> Iterator[str]:
    """Yield a hint for each group whose jobs failed on a local file or `.git` that they lacked.

    `file` is the run's shape file, which decides whether the hints name keys or options of `run`.
    """
    are_options = os.path.basename(file) != FROM_PYTHON and is_generated_shape_file(file)
    errors = dict.fromkeys((job.group, job.error or "") for job in lack_file)
    use_git = {job.group for job in lack_repository}
    groups = {group.name: recorded_sources(group, start.project) for group in start.groups}
    fetched_to = {sources.outputs_to for sources in groups.values()}
    base = os.path.dirname(os.path.join(start.project, start.file))
    for group, sources in groups.items():
        paths = [path for name, error in errors if name == group for path in _paths_in(error)]
        if not sources.copy or not (paths or group in use_git):
            continue
        with suppress(OSError, ProviderError):
            finder = OmissionFinder(sources.copy, sources.left_out, sources.inputs, fetched_to)
            omission = finder.find_repository() if group in use_git else None
            if omission := omission or _first_omission(finder, paths):
                settings = Settings(sources.copy, base, bool(sources.inputs), are_options)
                yield f"{group}: {describe_omission(omission, settings)}"


def _first_omission(finder: OmissionFinder, paths: list[str]) -> Omission | None:
    """Return the omission that best explains why one of the `paths` was not found."""
    if omission := next(filter(None, map(finder.find, paths)), None):
        # If most files in the same folder were left out too, report the whole folder.  Otherwise,
        # the user would add one file, and the job would fail on the next.
        folder = finder.find(os.path.dirname(omission.paths[0]))
        return folder if folder and folder.ignored > folder.total / 2 else omission
    for omission in finder.find_placeholders(paths):
        if any(f"{path}/".startswith(f"{link}/") for link in omission.paths for path in paths):
            return omission
    return next(filter(None, map(finder.find_expected, paths)), None)


def _paths_in(error: str) -> list[str]:
    """Return the words and quoted texts in a program's error that may be paths."""
    if module := re.search(r"No module named '?([\w.]+)", error):
        path = module[1].replace(".", "/")
        return [f"{path}.py", path]
    text = error.partition(": ")[2]
    in_quotes = re.findall(r"""(?<!\w)['"]([^'"]+)['"]""", text)
    return [*map(os.path.normpath, in_quotes or re.findall(r"[^\s:;,()]*[^\s:;,().]", text))]
