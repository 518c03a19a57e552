"""Rewrites the paths in a run's state after the project's folder has moved."""

from msgspec.structs import replace

from cluster_reconciler.actors.store.file import Stored, StoredAttempt
from cluster_reconciler.executors.providers.common.options import SAME_FOLDER
from cluster_reconciler.messages import LogicalNodeSpec, RunNodeGroupSpec
from cluster_reconciler.messages.former_providers import Entries, FormerProviders
from cluster_reconciler.messages.group import ListedProvider
from cluster_reconciler.messages.lives import Move
from cluster_reconciler.messages.service_version import ServiceVersion
from cluster_reconciler.messages.spec_changes import COPY, with_moved_files


def with_moved_paths(stored: Stored, move: Move) -> Stored:
    """Return the run's saved state with its paths updated for a move of the project's folder.

    An existing machine keeps its mounts and its remote `workdir`.  If these have moved, its job no
    longer matches the shape file, so it restarts unless it has succeeded by now.
    """
    shift = max(stored.specs, default=0) + 1
    specs = {key: _with_local_paths_moved(spec, move) for key, spec in stored.specs.items()}

    def with_moved_attempt_paths(entry: StoredAttempt, *, has_machine: bool) -> StoredAttempt:
        """Return a saved attempt with its paths updated for the project folder's new location."""
        if (life := entry.life) is None:
            return entry
        if life.stands_for or life.may_run:
            spec = stored.spec_of(entry)
            wanted = _with_all_paths_moved(life.stands_for or spec, move)
            life = replace(
                life,
                stands_for=None if wanted == _with_local_paths_moved(spec, move) else wanted,
                move=Move((life.move or move).old, move.new),
            )
        if life.is_done or not has_machine:
            specs[entry.spec + shift] = _with_all_paths_moved(stored.specs[entry.spec], move)
            entry = replace(entry, spec=entry.spec + shift)
        life = replace(
            life,
            fetched_to=move.path(life.fetched_to),
            resumes=move.path(life.resumes),
            saved_to=move.path(life.saved_to),
            copies=tuple(replace(copy, folder=move.path(copy.folder)) for copy in life.copies),
            inputs=tuple(map(move.path, life.inputs)),
            shared=tuple(map(move.path, life.shared)),
        )
        return replace(entry, life=life, version=_with_moved_results(entry.version, move))

    attempts = tuple(with_moved_attempt_paths(entry, has_machine=True) for entry in stored.attempts)
    resting = tuple(with_moved_attempt_paths(entry, has_machine=False) for entry in stored.resting)
    groups = tuple(_with_moved_group_paths(group, move) for group in stored.shape.groups)
    pinned = tuple(
        replace(pin, group=_with_moved_group_paths(pin.group, move)) for pin in stored.shape.pinned
    )
    former = {
        name: FormerProviders(
            _with_moved_entry_paths(old.entries, move), _with_moved_entry_paths(old.beside, move)
        )
        for name, old in stored.shape.former.items()
    }
    versions = {name: _with_moved_results(v, move) for name, v in stored.shape.versions.items()}
    shape = replace(stored.shape, groups=groups, pinned=pinned, former=former, versions=versions)
    return replace(stored, shape=shape, specs=specs, attempts=attempts, resting=resting)


def _with_moved_results(version: ServiceVersion, move: Move) -> ServiceVersion:
    """Return a service's version with the folders of its steps' results at their new location."""
    if (results := version.results) is None:
        return version
    outputs = tuple(replace(output, folder=move.path(output.folder)) for output in results.outputs)
    return replace(version, results=replace(results, outputs=outputs))


def _with_moved_group_paths(group: RunNodeGroupSpec, move: Move) -> RunNodeGroupSpec:
    """Return the group with its paths updated for the project folder's new location."""
    return group.changed_on_each_provider(lambda alone: _with_all_paths_moved(alone, move))


def _with_moved_entry_paths(entries: Entries, move: Move) -> Entries:
    """Return the entries of a provider list, with their paths updated for the project's move."""
    return {name: _with_all_paths_moved(entry, move) for name, entry in entries.items()}


def _with_local_paths_moved[Spec: (LogicalNodeSpec, RunNodeGroupSpec, ListedProvider)](
    spec: Spec, move: Move
) -> Spec:
    """Return `spec` with its local paths, such as `outputs_to`, updated for the project's move.

    Mounts and a remote `workdir` stay, because they cannot change while the command runs.
    """
    if (lifecycle := spec.boot.lifecycle) is None:
        return spec
    lifecycle = replace(lifecycle, outputs_to=move.path(lifecycle.outputs_to))
    spec = replace(spec, boot=replace(spec.boot, lifecycle=lifecycle))
    if not lifecycle.is_job:
        return spec
    spec = _with_moved_option_path(
        replace(spec, boot=with_moved_files(spec.boot, move)), COPY, move
    )
    is_remote = spec.shape.options.get("workdir", "").endswith(SAME_FOLDER)
    return spec if is_remote else _with_moved_option_path(spec, "workdir", move)


def _with_all_paths_moved[Spec: (LogicalNodeSpec, RunNodeGroupSpec, ListedProvider)](
    spec: Spec, move: Move
) -> Spec:
    """Return `spec` with all paths updated for the project's move, including a job's mounts."""
    local = _with_local_paths_moved(spec, move)
    if not spec.boot.is_job:
        return local
    mounts = tuple(replace(m, host_path=move.path(m.host_path)) for m in spec.boot.mounts)
    spec = _with_moved_option_path(_with_moved_option_path(spec, COPY, move), "workdir", move)
    return replace(spec, boot=replace(local.boot, mounts=mounts))


def _with_moved_option_path[Spec: (LogicalNodeSpec, RunNodeGroupSpec, ListedProvider)](
    spec: Spec, key: str, move: Move
) -> Spec:
    """Return `spec` with the path in its provider option `key` updated for the project's move."""
    options = {k: move.path(v) if k == key else v for k, v in spec.shape.options.items()}
    return replace(spec, shape=replace(spec.shape, options=options))
