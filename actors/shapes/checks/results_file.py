"""Checks a `results_file` against the `workdir` in which it would appear."""

import os
from collections.abc import Callable

from cluster_reconciler.actors.shapes.checks.jobs import as_it_runs, folder_of, key_path_of
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.named_inputs import table_behind
from cluster_reconciler.executors.text import printable
from cluster_reconciler.messages.conflicts import conflicts_in_workdirs
from cluster_reconciler.messages.lifecycle import tidy_name

KEY = "results_file"


def judge_results_files(
    document: Document, checked: Checked, takes_over: Callable[[], bool]
) -> None:
    """Refuse a table that cannot reach its `workdir`, would be shared there, or has no room."""
    steps = []
    paths = {}
    for path, group in checked.groups.items():
        name = tidy_name(group.of_lifecycle(KEY) or "")
        workdir = folder_of("workdir", checked, path)[1]
        key_path = key_path_of(document, path, KEY)
        if not (name and workdir) or document.has_fault(key_path):
            continue
        if checked.providers[group.provider].kind != "process":
            cause = "nothing is copied into a workdir on another machine"
            document.conflict(key_path, cause, "use copy instead of workdir")
            continue
        folder = os.path.realpath(full_path(document.file, workdir))
        steps.append((as_it_runs(document.file, group), folder))
        paths[group.group_id] = key_path
        place = os.path.join(folder, name)
        if os.path.lexists(place) and not table_behind(place):
            cause = printable(f"{place} exists, and is never overwritten")
            remedy = "remove it, or choose another name"
            if takes_over():  # The run's machines must not be left without a reconciler.
                document.notice(key_path, f"{cause}; {remedy}")
            else:
                document.conflict(key_path, cause, remedy)
    for conflict in conflicts_in_workdirs(steps):
        document.conflict(paths[conflict.group], conflict.cause, conflict.remedy)
