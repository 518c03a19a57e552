"""Checks a `results_file` against the `copy` or `workdir` in which it would appear."""

import os
from collections.abc import Callable
from contextlib import suppress

from cluster_reconciler.actors.shapes.checks.jobs import as_it_runs, folder_of, key_path_of
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.copied_files import files_in
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import full_path
from cluster_reconciler.executors.named_inputs import above, table_behind
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.text import printable, quoted
from cluster_reconciler.messages.conflicts import conflicts_in_workdirs
from cluster_reconciler.messages.lifecycle import tidy_name

KEY = "results_file"


def judge_results_files(
    document: Document, checked: Checked, takes_over: Callable[[], bool]
) -> None:
    """Refuse a table that cannot reach its `workdir`, would be shared there, or has no room."""

    def refuse(key_path: Path, cause: str, remedy: str) -> None:
        if takes_over():  # The run's machines must not be left without a reconciler.
            document.notice(key_path, f"{cause}; {remedy}")
        else:
            document.conflict(key_path, cause, remedy)

    steps = []
    paths = {}
    for path, group in checked.groups.items():
        name = tidy_name(group.of_lifecycle(KEY) or "")
        workdir = folder_of("workdir", checked, path)[1]
        key_path = key_path_of(document, path, KEY)
        if not name or document.has_fault(key_path):
            continue
        if not workdir:
            copy = folder_of("copy", checked, path)[1]
            if copy and (file := _file_above(name, full_path(document.file, copy))):
                cause = f"it needs a folder {quoted(file)}, where copy has a file or link"
                refuse(key_path, cause, "choose another name, or move that away")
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
            refuse(key_path, cause, "remove it, or choose another name")
    for conflict in conflicts_in_workdirs(steps):
        document.conflict(paths[conflict.group], conflict.cause, conflict.remedy)


def _file_above(name: str, copy: str) -> str:
    """Return the copied file or link that has the path of a parent folder of `name`, or ""."""
    for parent in above(name):
        place = os.path.join(copy, parent)
        if os.path.islink(place) or os.path.isfile(place):
            with suppress(OSError, ProviderError):  # The copy itself reports what cannot be read.
                if parent in files_in(copy):
                    return parent
    return ""
