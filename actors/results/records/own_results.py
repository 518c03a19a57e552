"""Recognizes a run's own results among the files of a `copy` folder.

The copy leaves out only the present `outputs_to`.  A former outputs folder, or one that was moved
or copied, lies among the code.  What the run has written there is no edit of that code.
"""

import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path

from cluster_reconciler.actors.results.records.reader import read_records_file
from cluster_reconciler.actors.results.records.writer import RecordFile, read_start_record
from cluster_reconciler.executors.origins import (
    BESIDE,
    EARLIER,
    INCOMPLETE,
    LIVE,
    RESCUED,
    RESULTS,
    STAGED,
)
from cluster_reconciler.executors.sources.named_inputs import parent_folders
from cluster_reconciler.messages.lifecycle import CHECKPOINTS, output_folder_name


def own_results_among(paths: Collection[str], folder: str, store: Path) -> set[str]:
    """Return those `paths` in `folder` that the run with the state file `store` has written.

    An outputs folder is recognized by the record file of the run's present start.  So the results
    of another run still count as code, and so do files that the user has put beside the results.
    """
    if not paths or (start := read_start_record(store)) is None:
        return set()
    own: set[str] = set()
    for home in {"", *(f"{parent}/" for path in paths for parent in parent_folders(path))}:
        record = os.path.normpath(RecordFile(home or ".", start.id).path)
        if record in paths or os.path.lexists(os.path.join(folder, record)):
            jobs = read_records_file(os.path.join(folder, record)).jobs.values()
            # A group that `apply` has removed is named only by the records of its jobs.
            by_groups = paths_written_by_groups(
                {group.name for group in start.groups} | {job.group for job in jobs}
            )
            # Among the code, a name such as `gpt-2` may well be the user's.
            nodes = (re.escape(output_folder_name(job.node)) for job in jobs)
            written = by_groups if home else _written_paths(nodes)
            own.update(p for p in paths if p.startswith(home) and written.match(p, len(home)))
            own.add(record)
            # The copy leaves out the jobs' checkpoints, but not the folder that was made for them.
            if any(map(by_groups.match, _paths_in_checkpoints(Path(folder, home)))):
                own.add(home + CHECKPOINTS)
    return {path for one in own for path in (one, *parent_folders(one)) if path in paths}


def _paths_in_checkpoints(outputs: Path) -> list[str]:
    """Return the entries of `checkpoints/` in an outputs folder.  A link to a folder has none."""
    checkpoints = outputs / CHECKPOINTS
    try:
        names = () if checkpoints.is_symlink() else os.listdir(checkpoints)
    except OSError:
        return []
    return [f"{CHECKPOINTS}/{name}" for name in names]


def paths_written_by_groups(groups: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern for the paths in `outputs_to` that any nodes of these groups fill."""
    return _written_paths(rf"{re.escape(output_folder_name(group))}-\d+" for group in groups)


def _written_paths(nodes: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern for a run's paths in `outputs_to`, given patterns for its nodes' folders."""
    node = f"({'|'.join(set(nodes))})"
    subfolder = f"(({CHECKPOINTS}|{INCOMPLETE}|{RESCUED})/)?"
    written = (
        re.escape(RESULTS),
        re.escape(LIVE),
        f"{subfolder}{node}",
        f"{subfolder}{EARLIER}/({INCOMPLETE}-)?{node}-[^/]+",
        f"{subfolder}({EARLIER}/)?{re.escape(BESIDE)}",
        f"{subfolder}{re.escape(STAGED)}[^/]+",
    )
    return re.compile(rf"({'|'.join(written)})(/|\Z)")
