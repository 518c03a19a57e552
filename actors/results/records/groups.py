"""Converts between a group of jobs and its record.  This module is slow to import."""

import os
from collections.abc import Iterable, Sequence

from msgspec.structs import asdict, replace

from cluster_reconciler.actors.results.records.format import GroupRecord, ProviderRecord
from cluster_reconciler.actors.results.records.homes import relative_if_inside
from cluster_reconciler.executors.made_from import Sources, sources_of, without_input_and_env_paths
from cluster_reconciler.messages import ClusterShape, Lifecycle, LogicalNodeSpec, RunNodeGroupSpec
from cluster_reconciler.messages.former_providers import entries_by_provider
from cluster_reconciler.messages.records import command_digest


def portable_command_digest(spec: RunNodeGroupSpec | LogicalNodeSpec) -> str:
    """Return a digest of the command that stays the same when the project's folder moves."""
    return command_digest(without_input_and_env_paths(spec.boot), spec.shape.image)


def group_record(
    group: RunNodeGroupSpec, shape: ClusterShape, left_out: Sequence[str], project: str
) -> GroupRecord:
    """Convert a job group's settings to the form that is saved with its results.

    `left_out` lists the paths that are excluded when the group's code is copied.
    """
    lifecycle = group.boot.lifecycle or Lifecycle()
    sources = sources_of(group, None, left_out).relative_to(project)
    # Record only the command's arguments that are existing paths.  The others may be secrets.
    workdir = os.path.join(project, sources.workdir)
    scripts = (path for path in sources.scripts if os.path.isfile(os.path.join(workdir, path)))
    arguments = (path for path in sources.arguments if os.path.exists(os.path.join(workdir, path)))
    has_list = shape.has_had_list(group)
    so_far = entries_by_provider(group) | shape.former_entries(group.group_id) if has_list else {}
    return GroupRecord(
        name=group.group_id,
        provider=group.provider,
        providers=tuple(entry.provider for entry in group.providers),
        tasks={str(node): row for node, row in shape.tasks_of(group).items()},
        rows=tuple(shape.rows.get(group.group_id, ())),
        open_matrix=group.open_matrix,
        after=tuple(group.after),
        together=lifecycle.together,
        outputs=lifecycle.listed_outputs,
        outputs_to=relative_if_inside(lifecycle.outputs_to, project) if lifecycle.outputs else "",
        summary=lifecycle.summary,
        scalars=lifecycle.scalars,
        prune=lifecycle.prune,
        command=portable_command_digest(group),
        copy=sources.copy,
        workdir=relative_if_inside(group.shape.options.get("workdir", ""), project),
        scripts=tuple(scripts),
        arguments=tuple(arguments),
        left_out=sources.left_out,
        left_out_paths=sources.left_out_paths,
        env_file=sources.env_file,
        env_names=sources.env_names,
        inputs=sources.inputs,
        matrix_files=sources.matrix_files,
        row_files=sources.row_files,
        entries=_provider_records(group, project) if has_list else {},
        providers_so_far={name: entry.has_own_keys for name, entry in so_far.items()},
    )


def _provider_records(group: RunNodeGroupSpec, project: str) -> dict[str, ProviderRecord]:
    """Return the group's command hash and environment settings on each of its providers."""
    entries: dict[str, ProviderRecord] = {}
    for alone in group.on_each_provider():
        own = sources_of(alone, None).relative_to(project)
        entries[alone.provider] = ProviderRecord(
            portable_command_digest(alone), own.env_file, own.env_names
        )
    return entries


def recorded_providers(
    shape: ClusterShape, recorded: Iterable[GroupRecord]
) -> dict[str, dict[str, bool]]:
    """Return the providers that earlier runs recorded for each group with a provider list.

    Groups that no longer have a list are included.  `recorded` is ordered oldest first, and a
    group's last record counts.
    """
    listing = {group.group_id for group in shape.groups if group.providers}
    last = {group.name: group for group in recorded}
    return {
        name: group.providers_so_far or {group.provider: False}
        for name, group in last.items()
        if group.providers_so_far or (name in listing and group.provider)
    }


def with_former_rows(shape: ClusterShape, recorded: Iterable[GroupRecord]) -> ClusterShape:
    """Return the shape with the recorded matrix rows of each group whose rows name input files.

    A run excludes those files from its code snapshot, even after their row is removed.  A check for
    stale results must exclude the same files.
    """
    rows = {group.name: group.rows for group in recorded}
    names = [group.group_id for group in shape.groups if group.boot.row_files]
    if not names:
        return shape
    return shape.with_rows({name: rows.get(name, ()) for name in names})


def recorded_sources(group: GroupRecord, project: str) -> Sources:
    """Return the locations of a recorded group's code and data, for checking whether they have
    changed.  `project` is the project's present folder.
    """
    first = Sources(
        command=group.command or None,
        copy=group.copy,
        left_out=group.left_out,
        left_out_paths=group.left_out_paths,
        # A record without a `command` says nothing about the group's code.  Set this flag for it
        # too, so that the code counts as unknown rather than as absent.
        has_workdir=bool(group.workdir) or not group.command,
        workdir=os.path.expanduser(group.workdir),
        scripts=group.scripts,
        arguments=group.arguments,
        env_file=group.env_file,
        env_names=group.env_names,
        inputs=group.inputs,
        matrix_files=group.matrix_files,
        row_files=group.row_files,
        outputs_to=group.outputs_to,
    )
    elsewhere = {
        name: replace(first, **asdict(entry)).with_absolute_paths(project)
        for name, entry in group.entries.items()
    }
    return replace(first.with_absolute_paths(project), elsewhere=elsewhere)
