"""Checks a `results_file` against the `copy` or `workdir` in which it would appear."""

import os
from collections.abc import Callable
from contextlib import suppress

from cluster_reconciler.actors.runs.shape_files.checks.jobs import (
    expand_shorthand,
    key_path_of,
    look_up_folder_setting,
)
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path
from cluster_reconciler.executors.kinds.paths import resolve_from_shape_file
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources.copied_files import files_to_copy
from cluster_reconciler.executors.sources.named_inputs import parent_folders, results_file_target
from cluster_reconciler.executors.support.text import printable, quoted
from cluster_reconciler.messages.conflicts import results_file_workdir_conflicts
from cluster_reconciler.messages.lifecycle import normalize_input_name

KEY = "results_file"


def check_results_files(
    document: Document, checked: CheckedFile, takes_over: Callable[[], bool]
) -> None:
    """Check that each `results_file` can be written into its group's working folder.

    That file gives a pipeline step the results of earlier steps.  Report a remote `workdir`, a path
    that groups share, and a path at which something already exists.
    """

    def report_conflict(key_path: Path, cause: str, remedy: str) -> None:
        """Report a problem with `results_file` as an error, or as a warning during a takeover."""
        # Downgrade the error to a notice during a takeover.  An error would prevent the takeover,
        # and leave the run's machines without a reconciler.
        if takes_over():
            document.add_notice(key_path, f"{cause}; {remedy}")
        else:
            document.report_conflict(key_path, cause, remedy)

    steps = []
    paths = {}
    for path, group in checked.groups.items():
        name = normalize_input_name(group.lifecycle_setting(KEY) or "")
        workdir = look_up_folder_setting("workdir", checked, path)[1]
        key_path = key_path_of(document, path, KEY)
        if not name or document.has_fault(key_path):
            continue
        if not workdir:
            copy = look_up_folder_setting("copy", checked, path)[1]
            if copy and (
                file := _file_blocking_path(name, resolve_from_shape_file(document.file, copy))
            ):
                cause = (
                    f"results_file needs a folder {quoted(file)}, but the copy has a file or link "
                    "of that name"
                )
                report_conflict(key_path, cause, "choose another name, or move that file")
            continue
        if not checked.kind_of(group).is_local:
            cause = "nothing is copied into a workdir on another machine"
            document.report_conflict(key_path, cause, "use copy instead of workdir")
            continue
        folder = os.path.realpath(resolve_from_shape_file(document.file, workdir))
        steps.append((expand_shorthand(document.file, group), folder))
        paths[group.group_id] = key_path
        place = os.path.join(folder, name)
        if os.path.lexists(place) and not results_file_target(place):
            cause = printable(f"{place} exists, and is never overwritten")
            report_conflict(key_path, cause, "remove it, or choose another name")
    for conflict in results_file_workdir_conflicts(steps):
        document.report_conflict(paths[conflict.group], conflict.cause, conflict.remedy)


def _file_blocking_path(name: str, copy: str) -> str:
    """Return the file in `copy` that occupies a path which `name` needs as a folder, or "".

    For example, a file or symlink `data` prevents writing `data/results.json`.
    """
    for parent in parent_folders(name):
        place = os.path.join(copy, parent)
        if os.path.islink(place) or os.path.isfile(place):
            # Ignore unreadable files here; they are reported when the folder is copied.
            with suppress(OSError, ProviderError):
                if parent in files_to_copy(copy):
                    return parent
    return ""
