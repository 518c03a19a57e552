"""Gives notice of tasks that would get in each other's way because they run at the same time."""

import os

from cluster_reconciler.actors.shapes.checks.matrix import differs_by_task
from cluster_reconciler.actors.shapes.checks.values import Checked
from cluster_reconciler.actors.shapes.faults import LoggedNotice
from cluster_reconciler.actors.shapes.syntax.document import Document
from cluster_reconciler.executors.kinds.key import Path, as_text

HARMLESS_TASKS = 8
"""So many local tasks at once get no notice, however few cores there are."""


def judge_overlap(document: Document, checked: Checked, path: Path) -> None:
    """Add notices if the group's tasks share a `workdir` at once, or overload this machine."""
    group = checked.groups[path]
    is_job = group.of_lifecycle("restart") != "always"
    if is_job and not (group.of_lifecycle("together") or document.faults):
        _judge_shared_workdir(document, checked, path)
        _judge_load(document, checked, path)


def _judge_shared_workdir(document: Document, checked: Checked, path: Path) -> None:
    group = checked.groups[path]
    may_overlap = group.at_once > 1 or (group.open_matrix and not group.parallel)
    if not (may_overlap and group.option("workdir", checked.providers[group.provider].settings)):
        return
    if not all(differs_by_task(text, group.matrix) for text in group.all_outputs):
        return  # The check of these paths says already that the tasks share a file.
    if document.is_from_options and not group.has_matrix:
        return  # Several copies in this folder are just what `run -n` asks for.
    cause = (
        "tasks run at the same time in one folder, so one may load a file that another has saved"
    )
    ways = "use copy instead of workdir, or set parallel = 1"
    if document.is_from_options:
        ways = "add `--copy .` or `--parallel 1`"
    text = f"{cause}; unless each has file names of its own, {ways}"
    document.caution(path, text, LoggedNotice)


def _judge_load(document: Document, checked: Checked, path: Path) -> None:
    group = checked.groups[path]
    provider = checked.providers[group.provider]
    if provider.kind != "process" or checked.file.controller or group.parallel:
        return
    waits_for_gpu = as_text(group.option("gpu", provider.settings) or "") not in {"", "0"}
    cores = _cores()
    if group.count > max(cores, HARMLESS_TASKS) and not waits_for_gpu:
        has = "1 core" if cores == 1 else f"{cores} cores"
        cause = f"all {group.count} tasks start at once on this machine, which has {has}"
        way = f"add `--parallel {cores}`" if document.is_from_options else f"set parallel = {cores}"
        document.caution(path, f"{cause}; to let them take turns, {way}", LoggedNotice)


def _cores() -> int:
    """Return the number of cores that this process may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1
