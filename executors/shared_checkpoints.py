"""Merges the checkpoints of a gang's members, as if all had written to one shared folder."""

import os
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from threading import Event

from cluster_reconciler.executors.copied_files import all_in
from cluster_reconciler.executors.node.checkpoints import NUMBERED, is_log
from cluster_reconciler.executors.node.files import covers, may_match_in
from cluster_reconciler.executors.node.trees.delivery import is_folder


def merged(
    own: dict[str, str], folders: Sequence[str], globs: Sequence[str], stop: Event | None
) -> dict[str, str]:
    """Return a gang member's `own` files, merged with the other members' checkpoints in `folders`.
    If several have the same file, the newest copy wins.

    `globs` selects the checkpoints.  `own` and the result map relative paths to local paths, with
    each folder before its content.  Raises OSError.
    """
    sources = dict(own)
    for folder in filter(os.path.isdir, folders):
        for path in all_in(folder, stop):
            source, above = f"{folder}/{path}", os.path.dirname(path)
            matches = may_match_in if is_folder(source) else covers
            fits = not above or is_folder(sources.get(above, ""))
            if fits and not is_log(path) and any(matches(glob, path) for glob in globs):
                known = sources.setdefault(path, source)
                if not is_folder(known) and _time_of(source) > _time_of(known):
                    sources[path] = source
    parts = tuple(
        f"{partial}/" for partial in _incomplete(sources) if any(covers(g, partial) for g in globs)
    )
    return {path: source for path, source in sources.items() if not f"{path}/".startswith(parts)}


def _time_of(path: str) -> int:
    return os.lstat(path).st_mtime_ns


def _incomplete(sources: dict[str, str]) -> Iterator[str]:
    """Yield the newest numbered checkpoint folders that lack files which an earlier one has.

    This happens if a gang member is lost before its part of a checkpoint is copied.  The job must
    not resume from such a folder.
    """
    content: defaultdict[str, set[str]] = defaultdict(set)
    series: defaultdict[str, list[tuple[int, str]]] = defaultdict(list)
    for path, source in sources.items():
        if (match := re.fullmatch(NUMBERED, path)) and is_folder(source):
            series[match[1]].append((int(match[2]), path))
        for slash in re.finditer("/", path):
            content[path[: slash.start()]].add(path[slash.end() :])
    for folders in map(sorted, series.values()):
        while any(content[folders[-1][1]] < content[earlier] for _, earlier in folders):
            yield folders.pop()[1]
