"""Chooses the output folders that move to `earlier/` although no new result replaces them.

A later step that merges all output folders would otherwise include these old results.
`actors/runtime/provenance.py` reads the folders and their labels, and moves them.
"""

from collections.abc import Iterable, Iterator

from msgspec import Struct

from cluster_reconciler.decider.state import ManagedNode, life_of, lifecycle_of
from cluster_reconciler.messages import ClusterShape, Fetched, RunNodeGroupSpec
from cluster_reconciler.messages.lifecycle import output_folder_name
from cluster_reconciler.messages.spec_changes import COPY


class RunLabel(Struct, frozen=True, gc=False):
    """The id, name and shape file by which an output folder's label identifies a run."""

    run_id: int
    name: str
    file: str

    def is_same_run(self, own: RunLabel, *, is_file_gone: bool) -> bool:
        """Return whether the label is of the run `own`.  Folders of other runs never move."""
        # If the label's shape file is gone, assume that the project was moved or renamed.
        is_same_file = self.file == own.file or is_file_gone
        return is_same_file and (self.run_id == own.run_id or self.name == own.name)


def groups_to_tidy(
    shape: ClusterShape, *, is_afresh: bool
) -> Iterator[tuple[RunNodeGroupSpec, str]]:
    """Yield each group whose leftover folders move, with its `outputs_to`.

    Unless all jobs begin afresh, only the groups that come before a step in a `workdir` are
    affected, since such a step sees every folder.  The folders of an open matrix always stay,
    because it may get their jobs later.
    """
    names = shape.group_ids() if is_afresh else _groups_before_workdir_steps(shape)
    for group in shape.job_groups():
        home = group.boot.lifecycle and group.boot.lifecycle.outputs_to
        if home and group.group_id in names and not group.open_matrix:
            yield group, home


def _groups_before_workdir_steps(shape: ClusterShape) -> set[str]:
    """Return the groups that a step in a `workdir` comes after, directly or through others."""
    groups, found = shape.on_each_provider(), set[str]()
    added = {name for g in groups if g.shape.options.get("workdir") for name in g.after}
    while added:
        found |= added
        added = {name for g in groups if g.group_id in added for name in g.after} - found
    return found


def folders_without_job(
    shape: ClusterShape, group: RunNodeGroupSpec, names: Iterable[str]
) -> list[str]:
    """Return the folder `names` that are like those of the group's jobs, but belong to none."""
    wanted = {*map(output_folder_name, shape.tasks_of(group))}
    prefix = output_folder_name(group.group_id)
    return [name for name in names if name not in wanted and name.rpartition("-")[0] == prefix]


def source_paths(shape: ClusterShape) -> Iterator[str]:
    """Yield each group's `copy`, `workdir` and `inputs`, which must stay where they are."""
    for group in shape.on_each_provider():
        yield from filter(None, map(group.shape.options.get, (COPY, "workdir")))
        yield from filter(
            None, group.boot.lifecycle.inputs.values() if group.boot.lifecycle else ()
        )


def may_move(folder: str, labelled_node: str, sources: Iterable[str]) -> bool:
    """Return whether a leftover folder may move.  `folder` and `sources` are resolved paths.

    It stays if it holds a source, or if it is the user's copy, whose label names another job.
    """
    is_source = any(f"{path}/".startswith(f"{folder}/") for path in sources)
    return not is_source and output_folder_name(labelled_node) == folder.rpartition("/")[2]


def outdates_previous_result(node: ManagedNode, empty: Fetched) -> bool:
    """Return whether a job whose fetch brought no file has succeeded, so its old folder moves.

    The folder stays if the job has continued from it, or if `require_outputs` is false.
    """
    life, job = life_of(node), lifecycle_of(node)
    if not life.has_succeeded or life.resumes or job.require_outputs is False:
        return False
    return job.together or not life.lacking_outputs(job, empty)
