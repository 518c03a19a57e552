"""Finds the jobs whose tasks must take turns, because they write one output in one `workdir`."""

import re
from collections.abc import Iterable

from cluster_reconciler.messages.group import RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import Lifecycle, is_literal_path, normalize_input_name
from cluster_reconciler.messages.matrix import substitute_variables, variables_in

OWN_FOLDERS = "use copy instead of workdir"
FOREIGN_CHECKPOINTS = (
    "all tasks run in one folder, so one may continue from the checkpoints of another"
)
_NODE_VARIABLES = {"CLUSTER_RECONCILER_NODE", "CLUSTER_RECONCILER_INDEX"}


def shared_output(group: RunNodeGroupSpec) -> str:
    """Return a plain output path that several of the job's tasks write in its `workdir`, or ""."""
    job = _job_in_shared_workdir(group)
    shared = _written_by_several(filter(is_literal_path, job.outputs), group) if job else ()
    return next(iter(shared), "")


def shared_checkpoints(group: RunNodeGroupSpec) -> list[str]:
    """Return the entries of `checkpoints` that several of the job's tasks use in its `workdir`."""
    job = _job_in_shared_workdir(group)
    return _written_by_several(job.checkpoints, group) if job else []


def _job_in_shared_workdir(group: RunNodeGroupSpec) -> Lifecycle | None:
    """Return the settings of a job, but not of a gang, whose tasks all run in one `workdir`."""
    job, has_many = group.boot.lifecycle, group.count > 1 or group.open_matrix
    if not (job and job.is_job and has_many and group.shape.options.get("workdir")) or job.together:
        return None
    return job


def _written_by_several(paths: Iterable[str], group: RunNodeGroupSpec) -> list[str]:
    command = group.boot.start_swactor_command
    return [path for path in paths if is_written_by_several(path, group, command)]


def is_written_by_several(path: str, group: RunNodeGroupSpec, command: str = "") -> bool:
    """Return whether neither `path` nor `command` gives each task a place of its own there.

    A command does that for the folder "runs" if it has a word such as `runs/$lr`.
    """
    inside = rf"(?<![\w.-]){re.escape(normalize_input_name(path))}[\"']?/[^\s;&|<>]*"
    places = [path, *re.findall(inside, command)]
    names = {name for place in places for name in variables_in(place)}
    if names & _NODE_VARIABLES:
        return False
    if group.open_matrix:
        # Later rows are unknown, so assume that they differ in any variable that is used.
        return not names
    text = " ".join(places)
    different = {substitute_variables(text, row) for row in group.matrix}
    return len(different) < max(len(group.matrix), 2)


def parallel_conflict(
    group: RunNodeGroupSpec, own_folders: str = OWN_FOLDERS
) -> tuple[str, str] | None:
    """Return (cause, remedy) if the group's `parallel` would mix up its tasks' outputs."""
    if (group.parallel or 1) == 1 or not (path := shared_output(group)):
        return None
    cause = (
        f"{group.parallel} tasks at once in one workdir would all write {path!r}, so each could "
        "overwrite or fetch the results of the others"
    )
    remedy = (
        f"{own_folders}, remove parallel, or put the matrix variables into that path; if the "
        "tasks never write the same file, write the path as a glob"
    )
    return cause, remedy


def checkpoint_conflict(
    group: RunNodeGroupSpec, own_folders: str = OWN_FOLDERS
) -> tuple[str, str] | None:
    """Return (cause, remedy) if a task would find another's checkpoint, even in its own turn.

    A glob is no conflict, because each task may choose names of its own within it.
    """
    if not (path := next(filter(is_literal_path, shared_checkpoints(group)), "")):
        return None
    remedy = (
        f"{own_folders}, or put the matrix variables into {path!r}; if the tasks never load the "
        "same file, write the path as a glob"
    )
    return FOREIGN_CHECKPOINTS, remedy
