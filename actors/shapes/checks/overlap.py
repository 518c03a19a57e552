"""Gives notice of tasks that would get in each other's way because they run at the same time."""

import os

from cluster_reconciler.actors.shapes.checks.matrix import output_path_differs_by_task
from cluster_reconciler.actors.shapes.checks.values import CheckedFile
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path, to_option_text

HARMLESS_TASKS = 8
"""So many local tasks at once get no notice, however few cores there are."""


def check_concurrent_tasks(document: Document, checked: CheckedFile, path: Path) -> None:
    """Add notices if the group's tasks share a `workdir` at once, or overload this machine."""
    group = checked.groups[path]
    is_job = group.lifecycle_setting("restart") != "always"
    if is_job and not (group.lifecycle_setting("together") or document.faults):
        _check_shared_workdir(document, checked, path)
        _check_local_cpu_load(document, checked, path)


def _check_shared_workdir(document: Document, checked: CheckedFile, path: Path) -> None:
    """Warn if tasks run at once in the same `workdir`, where they could mix up their files."""
    group = checked.groups[path]
    may_overlap = group.at_once > 1 or (group.open_matrix and not group.parallel)
    if not (may_overlap and group.option("workdir", checked.providers[group.provider].settings)):
        return
    if not all(output_path_differs_by_task(text, group.matrix) for text in group.all_outputs):
        # Add no second warning: the check of `outputs` already warns that the tasks share a file.
        return
    if document.is_from_options and not group.has_matrix:
        # Do not warn for `run -n N`, where the user explicitly asks for N copies in one folder.
        return
    cause = (
        "tasks run at the same time in one folder, so one may load a file that another has saved"
    )
    ways = "use copy instead of workdir, or set parallel = 1"
    if document.is_from_options:
        ways = "add `--copy .` or `--parallel 1`"
    text = f"{cause}; unless each has file names of its own, {ways}"
    document.add_caution(path, text, LoggedNotice)


def _check_local_cpu_load(document: Document, checked: CheckedFile, path: Path) -> None:
    """Suggest `parallel` if many local tasks start at once, more than this computer has cores."""
    group = checked.groups[path]
    provider = checked.providers[group.provider]
    if not checked.kind_of(group).is_local or checked.file.controller or group.parallel:
        return
    waits_for_gpu = to_option_text(group.option("gpu", provider.settings) or "") not in {"", "0"}
    cores = _usable_core_count()
    if group.count > max(cores, HARMLESS_TASKS) and not waits_for_gpu:
        has = "1 core" if cores == 1 else f"{cores} cores"
        cause = f"all {group.count} tasks start at once on this machine, which has {has}"
        way = f"add `--parallel {cores}`" if document.is_from_options else f"set parallel = {cores}"
        document.add_advice(path, f"{cause}; to let them take turns, {way}")


def _usable_core_count() -> int:
    """Return the number of cores that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
