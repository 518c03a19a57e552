"""Explains the failures of jobs on files that exist locally, but that `copy` has left out."""

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress

from cluster_reconciler.actors.control.api.reports import NodeView
from cluster_reconciler.actors.records.format import StartRecord
from cluster_reconciler.actors.records.groups import recorded_sources
from cluster_reconciler.executors.node.keeper.command import PARTIAL_COPY
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources.omissions import UncopiedFileFinder


def uncopied_file_hints(start: StartRecord, failed: Iterable[NodeView]) -> Iterator[str]:
    """Yield a hint for each group whose jobs failed on a local file that `copy` left out."""
    errors = dict.fromkeys((job.group, job.error or "") for job in failed)
    for group in (group for group in start.groups if group.copy):
        sources = recorded_sources(group, start.project)
        finder = UncopiedFileFinder(sources.copy, sources.left_out)
        paths = (path for name, error in errors if name == group.name for path in _paths_in(error))
        with suppress(OSError, ProviderError):
            if omission := next(filter(None, map(finder.find, paths)), None):
                # If most files in the same folder were left out too, report the whole folder.
                # Otherwise, the user would add one file, and the job would fail on the next.
                folder = finder.find(os.path.dirname(omission.path))
                if folder and folder.ignored > folder.total / 2:
                    omission = folder
                base = os.path.dirname(os.path.join(start.project, start.file))
                yield (
                    f"{group.name}: "
                    f"{omission.message_for_shape_file(os.path.relpath(sources.copy, base))}"
                )


def _paths_in(error: str) -> list[str]:
    """Return the words and quoted texts in a program's error that may be paths."""
    if module := re.search(r"No module named '?([\w.]+)", error):
        path = module[1].replace(".", "/")
        return [f"{path}.py", path]
    text = error.partition(": ")[2].replace(PARTIAL_COPY, "")
    in_quotes = re.findall(r"""(?<!\w)['"]([^'"]+)['"]""", text)
    return [*map(os.path.normpath, in_quotes or re.findall(r"[^\s:;,()]*[^\s:;,().]", text))]
