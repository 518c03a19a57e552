"""Reports tasks that would get in each other's way, in one folder or on this machine."""

import os

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.faults import LoggedNotice
from cluster_reconciler.actors.runs.shape_files.schema.group_spec import lifecycle_of
from cluster_reconciler.actors.runs.shape_files.syntax.document import Document
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.kinds.key import Path, to_option_text
from cluster_reconciler.executors.kinds.kind import GroupTable
from cluster_reconciler.messages.lifecycle import has_wildcard
from cluster_reconciler.messages.turns import (
    FOREIGN_CHECKPOINTS,
    OWN_FOLDERS,
    checkpoint_conflict,
    is_written_by_several,
    parallel_conflict,
    shared_checkpoints,
    shared_output,
)

HARMLESS_TASKS = 8
"""So many local tasks at once get no notice, however few cores there are."""


def check_shared_workdir(document: Document, checked: CheckedFile, path: Path) -> None:
    """Report how the tasks of a job in one `workdir` could still mix up their files.

    A gang is exempt, because usually only one member writes the results.
    """
    group = checked.groups[path]
    workdir = group.option("workdir", checked.providers[group.provider].settings)
    if document.faults or not (workdir and (group.count > 1 or group.open_matrix)):
        return
    job = lifecycle_of(document.file, group)
    if job is None or job.together or not job.is_job:
        return
    boot = replace(group.boot, start_swactor_command=group.command_line, lifecycle=job)
    group = replace(group, boot=boot, shape=replace(group.shape, options={"workdir": workdir}))
    own_folders = "add `--copy .`" if document.is_from_options else OWN_FOLDERS
    # Turns protect only a file that each task replaces.  A task may append to any other summary,
    # and pruning would read the previous task's file.
    is_json = os.path.splitext(job.summary)[1] == ".json"
    is_replaced = is_json and not (has_wildcard(job.summary) or job.prune)
    if job.summary and not is_replaced and is_written_by_several(job.summary, group):
        cause = "all nodes run in one folder, so one node would show the metrics of another"
        document.report_conflict((*path, "summary"), cause, own_folders)
    elif why := parallel_conflict(group, own_folders):
        document.add_hazard((*path, "parallel"), HazardName.SHARED_RESOURCE, "; ".join(why))
    elif why := checkpoint_conflict(group, own_folders):
        document.add_hazard((*path, "checkpoints"), HazardName.SHARED_RESOURCE, "; ".join(why))
    elif shared_checkpoints(group):
        document.add_notice((*path, "checkpoints"), f"{FOREIGN_CHECKPOINTS}; {own_folders}")
    elif group.parallel != 1 and not shared_output(group):
        _warn_of_concurrent_tasks(document, group, path)


def _warn_of_concurrent_tasks(document: Document, group: GroupTable, path: Path) -> None:
    """Warn that tasks run at once in the same `workdir`, where they could mix up their files."""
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


def check_local_cpu_load(document: Document, checked: CheckedFile, path: Path) -> None:
    """Suggest `parallel` if many local tasks start at once, more than this computer has cores."""
    group = checked.groups[path]
    provider = checked.providers[group.provider]
    is_job = group.lifecycle_setting("restart") != "always"
    if not is_job or group.lifecycle_setting("together") or document.faults:
        return
    if not checked.kind_of(group).is_local or checked.file.controller or group.parallel:
        return
    if group.all_outputs and group.option("workdir", provider.settings):
        # `check_shared_workdir` gives the advice for such tasks, which may already take turns.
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
