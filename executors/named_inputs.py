"""Lists the files and folders of `inputs` for transfer, and links them into local nodes.

It also says which files are left out of a copy of the code.  Functions raise OSError.
"""

import glob
import os
import stat
from collections.abc import Iterator, Mapping
from functools import cache
from threading import Event

from cluster_reconciler.executors.matrix_files import left_out_for
from cluster_reconciler.executors.node.globs import parts_of
from cluster_reconciler.executors.node.trees.listing import Entry, Lister
from cluster_reconciler.executors.origins import LIVE, PROJECT_COPY, RESULTS
from cluster_reconciler.messages import BootSpec, ClusterShape, RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import CHECKPOINTS, folder_name
from cluster_reconciler.messages.spec_changes import COPY

STEP_TABLES = "step-tables"
"""The subfolder of a run's folder that has the `results_file` of each running step."""


def excluded_from_copy(boot: BootSpec) -> list[str]:
    """Return the paths to skip when copying the user's code to a node.

    These are the `.env` files, and both the source and the destination of each entry in `inputs`.
    On a local node, the destination is a link to the user's original data, so copying over it would
    damage that data.
    """
    inputs = boot.lifecycle.inputs if boot.lifecycle else {}
    names = [*inputs, *(boot.lifecycle.task_inputs if boot.lifecycle else ())]
    if boot.lifecycle and boot.lifecycle.results_file:
        names.append(boot.lifecycle.results_file)
    return [*map(glob.escape, names), *inputs.values(), *boot.env_file]


def above(name: str) -> list[str]:
    """Return the parent folders of a relative path, the outermost first."""
    parts = parts_of(name)
    return ["/".join(parts[:length]) for length in range(1, len(parts))]


def add_to(lister: Lister, inputs: Mapping[str, str], stop: Event | None = None) -> None:
    """Add the files and folders in `inputs` (destination name -> local path) to a file listing.

    An input that is itself a symbolic link is followed.  Links inside a folder stay links, unless
    they are inputs too.
    """
    folders = {entry.path for entry in lister.tree.entries if stat.S_ISDIR(entry.mode)}
    real_folder = cache(os.path.realpath)  # A shard has many files in few folders.
    for name, source in sorted(inputs.items()):
        source_stat = os.lstat(source)
        if stat.S_ISREG(source_stat.st_mode):
            parent, file = os.path.split(source)
            real = os.path.join(real_folder(parent), file)
        else:
            source_stat, real = _stat_of_input(source), os.path.realpath(source)
        parents = () if name.rpartition("/")[0] in folders else above(name)
        for folder in (folder for folder in parents if folder not in folders):
            folders.add(folder)
            lister.tree.entries.append(
                Entry(folder, stat.S_IFDIR | 0o755, 0, source_stat.st_mtime_ns)
            )
        lister.add(name, real, source_stat)
        if stat.S_ISDIR(source_stat.st_mode):
            folders.add(name)
        for path, child in content_of(real) if stat.S_ISDIR(source_stat.st_mode) else ():
            if stop is not None and stop.is_set():
                raise InterruptedError("it was stopped")
            inner = f"{name}/{path}"
            if child.is_symlink() and inner in inputs:
                continue
            if child.is_dir(follow_symlinks=False):
                folders.add(inner)
            lister.add(inner, child.path, child.stat(follow_symlinks=False))


def _stat_of_input(source: str) -> os.stat_result:
    source_stat = os.stat(source)
    if not (stat.S_ISDIR(source_stat.st_mode) or stat.S_ISREG(source_stat.st_mode)):
        raise OSError(f"{source} is no file or folder")
    return source_stat


def content_of(source: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Walk the folder `source` recursively, and yield each item's relative path and directory
    entry.  A folder comes before its contents.

    If `source` is a file, yield nothing.
    """
    waiting = [("", source)] if os.path.isdir(source) else []
    while waiting:
        prefix, folder = waiting.pop()
        for entry in sorted(os.scandir(folder), key=lambda entry: entry.name):
            if entry.name == PROJECT_COPY:
                continue
            yield prefix + entry.name, entry
            if entry.is_dir(follow_symlinks=False):
                waiting.append((f"{prefix}{entry.name}/", entry.path))


def links_outside(source: str, stop: Event) -> Iterator[str]:
    """Yield the links that point outside the folder, and so would break on another machine."""
    for path, entry in content_of(source):
        if stop.is_set():
            return
        if entry.is_symlink():
            target = os.path.join(os.path.dirname(path), os.readlink(entry.path))
            if os.path.normpath(target).partition("/")[0] in {"", ".."}:
                yield path


def in_the_way(workdir: str, name: str, source: str) -> str | None:
    """Check whether something blocks the path `workdir/name`, where the input `source` should
    appear.

    Return a description for an error message, such as "the folder project/data".  Return None if
    the path does not exist, or already resolves to `source`.
    """
    destination = os.path.normpath(os.path.join(workdir, name))
    if not os.path.lexists(destination) or os.path.realpath(destination) == os.path.realpath(
        source
    ):
        return None
    if os.path.islink(destination):
        return f"the link {destination}, which leads to {os.readlink(destination)}"
    return f"the {'folder' if os.path.isdir(destination) else 'file'} {destination}"


def link_in(workdir: str, inputs: Mapping[str, str]) -> None:
    """For each name and source path in `inputs`, make `workdir/name` a symbolic link to the source.

    Raises OSError if something else is already at that path.  It is never overwritten, because it
    could be the user's original data, reached through a linked parent folder.
    """
    folders: set[str] = set()
    for name, source in inputs.items():
        _stat_of_input(source)
        destination = os.path.join(workdir, name)
        if (folder := os.path.dirname(destination)) not in folders:
            os.makedirs(folder, exist_ok=True)
            folders.add(folder)
        try:
            os.symlink(source, destination)
        except FileExistsError:
            if taken := in_the_way(workdir, name, source):
                cause = f"the input {name} cannot replace {taken}"
                raise OSError(f"{cause}; remove that, or rename it") from None


def table_behind(path: str) -> str:
    """Return the target of `path` if it is the link to a step's `results_file`, or else ""."""
    target = os.readlink(path) if os.path.islink(path) else ""
    return target if os.path.basename(os.path.dirname(target)) == STEP_TABLES else ""


def left_out_of(group: RunNodeGroupSpec, shape: ClusterShape) -> list[str]:
    """Return the paths and patterns to exclude when the group's code folder is copied.

    Output files are excluded so that an old result is not mistaken for a new one or for a code
    edit.  Each `env_file` is excluded so that no snapshot stores its values.
    """
    if group.boot.lifecycle is None:
        return [*excluded_from_copy(group.boot), *fetched_folders(shape), *_linked_tables(shape)]
    return [
        *group.boot.lifecycle.outputs_of_all(group.matrix),
        *excluded_from_copy(group.boot),
        *_copies_in(group.shape.options.get(COPY), shape),
        *(file for other in shape.on_each_provider() for file in other.boot.env_file),
        *fetched_folders(shape),
        *_sources_of_rows(group, shape),
        *_folders_of_earlier_steps(group),
        *_linked_tables(shape),
    ]


def _linked_tables(shape: ClusterShape) -> Iterator[str]:
    """Yield the paths at which a `results_file` lies in a `workdir` while its step runs."""
    for step in shape.groups:
        if step.boot.lifecycle and (name := step.boot.lifecycle.results_file):
            workdirs = (alone.shape.options.get("workdir") for alone in step.on_each_provider())
            yield from (os.path.join(os.path.expanduser(at), name) for at in workdirs if at)


def _folders_of_earlier_steps(group: RunNodeGroupSpec) -> Iterator[str]:
    """Yield patterns for the folders in which a node finds the outputs of the steps in `after`.

    With another `outputs_to`, the copy could have another run's results there, and a command that
    reads `outputs/trial-*` would take them for those of its own run.
    """
    for step in group.after if group.shape.options.get(COPY) else ():
        yield f"outputs/{glob.escape(folder_name(step))}-[0-9]*"


def _sources_of_rows(group: RunNodeGroupSpec, shape: ClusterShape) -> Iterator[str]:
    """Yield what a job's copy leaves out because the rows of some `matrix` are made from it.

    As code of any job, one edit there would repeat that job, and all tasks that come after it.
    """
    copy = group.shape.options.get(COPY)
    for other in shape.groups if group.boot.is_job else ():
        # In a `workdir`, another step can still read these files, so there they count.
        is_left_out = copy or other.group_id == group.group_id
        if is_left_out and other.boot.lifecycle and other.boot.lifecycle.matrix_table:
            yield other.boot.lifecycle.matrix_table
        if copy and other.boot.matrix_files:
            yield from left_out_for(copy, other.boot.matrix_files)
        if copy and (files := other.boot.row_files):
            from cluster_reconciler.executors import row_files  # noqa: PLC0415

            # The files of a removed row may still be there, and have not turned into code.
            rows = *shape.rows.get(other.group_id, ()), *other.matrix
            yield from row_files.left_out_for(copy, files, rows)


def fetched_folders(shape: ClusterShape) -> tuple[str, ...]:
    """Return the folders that the shape's outputs and records are written to."""
    lifecycles = filter(None, (group.boot.lifecycle for group in shape.groups))
    folders = [lifecycle.outputs_to for lifecycle in lifecycles if lifecycle.outputs_to]
    # Our subfolders are named too, because a folder that is `copy` itself cannot be left out.
    return *folders, *(f"{folder}/{name}" for folder in folders for name in (RESULTS, LIVE))


def _copies_in(folder: str | None, shape: ClusterShape) -> Iterator[str]:
    """Yield glob patterns for the checkpoints that the shape's jobs download into `folder`."""
    for group in shape.groups:
        lifecycle = group.boot.lifecycle
        if lifecycle and lifecycle.checkpoints and lifecycle.outputs_to == folder:
            yield f"{CHECKPOINTS}/{glob.escape(folder_name(group.group_id))}-[0-9]*"
