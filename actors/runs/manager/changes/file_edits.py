"""Reports edits of the shape file and the code that have not been applied yet."""

import os
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runs.control.api.reports import RunStatus
from cluster_reconciler.actors.runs.control.client.selection import hint
from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.runs.control.run_dir.projects import declared_keys
from cluster_reconciler.actors.runs.manager.changes.desired_shape import ShapeFileApplier
from cluster_reconciler.actors.runs.manager.run_identity import (
    is_unedited_file,
    normalize_for_storage,
    stored_shape_file,
)
from cluster_reconciler.actors.runs.resume.state_file import read_stored_state
from cluster_reconciler.actors.runs.shape_files.checks.uploaded_secrets import (
    find_secret_uploads,
    rented_providers,
)
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape, Loading, load
from cluster_reconciler.actors.runtime.cluster import RunningCluster
from cluster_reconciler.actors.runtime.snapshots import (
    CodeOrImageChange,
    find_edits_of_stored_run,
    with_pending_dependent_groups,
)
from cluster_reconciler.actors.system.text import short_name_list
from cluster_reconciler.decider.state import is_asked_to_restart
from cluster_reconciler.decider.versions import partly_named_services
from cluster_reconciler.executors.kinds.hazards import HazardName
from cluster_reconciler.executors.providers.common.options import SAME_FOLDER
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, ShapeError
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.spec_changes import COPY

RELOADED_MAX = 1000
"""The most nodes of a shape file that each `status` loads and checks again."""
_CHANGED = "or the files that it names have changed"
"""A `matrix` can take its rows from other files, so the shape file itself may be untouched."""


def restart_ignores_edits_warning(desired: ShapeFileApplier, folder: RunFolder) -> str:
    """If the shape file has unapplied edits, return a warning that `restart` will not pick them up.
    Otherwise return "".
    """
    if _load_if_edited(desired) is None:
        return ""
    name = os.path.basename(desired.file.file)
    how = hint(folder, "apply", anywhere=True)
    return f"{name} {_CHANGED}, and a restart does not use that change; {how} does"


def restart_keeps_code_warning(
    names: Collection[str], cluster: RunningCluster, folder: RunFolder
) -> str:
    """Return a warning if a restart of only these nodes leaves out code edits, or else ""."""
    groups = partly_named_services(names, cluster.internals.view.desired)
    try:
        edited = groups and sorted(groups & cluster.internals.edits(quick=True).keys())
    except ShapeError:
        return ""
    if not edited:
        return ""
    return (
        f"{short_name_list(edited)} keeps its applied code and image, because only some of its "
        f"nodes restart; {hint(folder, 'apply', anywhere=True)} rolls out your edits"
    )


def refuse_exposed_secrets(desired: ShapeFileApplier, *, sends_code: bool = True) -> None:
    """Raise RequestRefused if the present inputs, or the present code, would upload a secret."""
    # Search with the applied settings, since an unapplied `copy_exclude` does not count.
    applied = desired.file
    allow = declared_keys(Path(applied.file)).get("allow", ())
    if applied.file and HazardName.EXPOSED_SECRET not in allow:
        shape, rented = desired.cluster.shape, rented_providers(applied)
        groups = [group for group in shape.on_each_provider() if group.provider in rented]
        uploads = find_secret_uploads(applied.file, groups, shape, applied) if groups else ()
        hazards = tuple(upload.as_hazard() for upload in uploads if sends_code or upload.input_name)
        if faults := replace(applied, hazards=hazards).hazard_faults():
            advice = "nothing was changed; an edit of copy_exclude takes effect with `apply`"
            raise RequestRefused("\n".join([*map(str, faults), advice]))


def refuse_pointless_rerun(
    desired: ShapeFileApplier, folder: RunFolder, names: Sequence[str]
) -> None:
    """Raise RequestRefused if rerunning the failed jobs would be pointless.

    That is so if the user has disabled them all with `stop`, or has edited their settings without
    applying the edit.  `names` selects nodes or groups, and selects all if it is empty.
    """
    nodes = desired.cluster.status(details=False).nodes
    among = (n for n in nodes if not names or n.node in names or n.group in names)
    failed = [
        n for n in among if n.result == "failed" or (n.is_job and n.failover and n.failover.awaits)
    ]
    if failed and all(n.stopped for n in failed):
        stopped = short_name_list([n.node for n in failed])
        raise RequestRefused(
            f"nothing to restart, because the failed jobs are stopped: {stopped}; undo the `stop` "
            "with `start`, and then try again"
        )
    if not failed or (loading := _load_if_edited(desired)) is None:
        return
    rerun = {n.group for n in failed if not n.stopped}
    runs = with_pending_dependent_groups(rerun, desired.cluster.shape, nodes)
    changed = []
    # If the edited shape file cannot be applied (RequestRefused), allow the rerun.  Telling the
    # user to run `apply` first would not help.
    with suppress(RequestRefused):
        groups = desired.plan_file_changes(loading, keeps_scales=True).groups
        changed = [group.group_id for group in groups if group.changes and group.group_id in runs]
    if changed:
        name = os.path.basename(desired.file.file)
        raise RequestRefused(
            f"cannot restart {short_name_list(changed)}: the jobs "
            "would run with their old settings, "
            f"because the shape file {name} (or a file that it uses) has unapplied changes; run "
            f"{hint(folder, 'apply', anywhere=True)} first, or undo the changes"
        )


def with_old_code_notes(
    status: RunStatus, desired: ShapeFileApplier, folder: RunFolder, nodes: Sequence[NodeStatus]
) -> RunStatus:
    """Return `status` with a note for each group whose source code was edited but not yet rolled
    out.

    Each node that still runs the old code gets `has_old_code`.  This is set per node, because a
    node that started after the edit may already have the new code.  `nodes` are those that `status`
    was made from, with their details.
    """
    try:
        edited = desired.cluster.internals.edits(seen=nodes, quick=True)
    except ShapeError:
        # The `copy` folder is gone.  Add no note, because the status already reports that as an
        # error in the shape file.
        return status
    applied = {group for group, edit in edited.items() if _is_rolling_out(desired.cluster, edit)}
    return _with_code_edit_notes(status, edited, folder, applied)


def with_unapplied_edit_notes(status: RunStatus, folder: RunFolder) -> RunStatus:
    """Return `status` with notes about edits of the shape file and the code that were not applied
    yet.

    This reads the run's stored files, because no reconciler runs between two Slurm passes.
    """
    record, stored = folder.record(), read_stored_state(folder)
    if record is None or stored is None or (file := stored_shape_file(record)) is None:
        return status
    of_file = ShapeFileCheck(folder).unapplied_edit_messages(file) if file.file else ()
    nodes = stored.nodes_with_lives(status.at)
    snapshots = {}
    for view in status.nodes:
        name = LogicalNodeId(view.node)
        if (node := nodes.get(name)) is None or node.life is None or node.life.is_done:
            continue
        # A queued task that is due to restart will get the latest code, although its state still
        # names the snapshot of its last try.
        gets_latest = view.state == "queued" and is_asked_to_restart(node, stored.shape)
        if not gets_latest:
            snapshots[name] = node.life.code
    # A missing `copy` folder is already reported above, as an error in the shape file.
    with suppress(ShapeError):
        edited = find_edits_of_stored_run(folder.store, stored.shape, snapshots)
        status = _with_code_edit_notes(status, edited, folder)
    return replace(status, differences=status.differences + of_file)


def _with_code_edit_notes(
    status: RunStatus,
    edited: Mapping[NodeGroupId, CodeOrImageChange],
    folder: RunFolder,
    applied: Collection[NodeGroupId] = (),
) -> RunStatus:
    """Return `status` with nodes with old code marked, and with notes on the `edited` groups whose
    edit is not `applied` yet.
    """
    old = {node for edit in edited.values() for node in edit.nodes}
    apply = hint(folder, "apply", anywhere=True)
    begun = (node for node in status.nodes if node.state in {"setup", "starting", "running"})
    running = {node.node for node in begun if node.is_job}

    def advice_to_apply(edit: CodeOrImageChange) -> str:
        """Return a clause that says what `apply` would do about this edit of the code, or ""."""
        if not status.run.file:
            return ""
        if jobs := [node for node in edit.nodes if node in running]:
            return f"; without --no-restart, {apply} would restart {short_name_list(jobs)}"
        return f"; {apply} rolls that out"

    texts = dict.fromkeys(
        edit.describe(f"the files that {group} copies were edited") + advice_to_apply(edit)
        for group, edit in edited.items()
        if group not in applied
    )
    nodes = (replace(n, has_old_code=True) if n.node in old else n for n in status.nodes)
    return replace(status, nodes=tuple(nodes), differences=(*status.differences, *texts))


def old_code_warnings(desired: ShapeFileApplier, folder: RunFolder) -> list[str]:
    """Return a warning for each group that still uses old code although the user has edited it."""
    try:
        edited = desired.cluster.internals.edits(quick=True)
    except ShapeError:
        # The `copy` folder is gone, so there is nothing to compare the snapshots with.
        return []
    cluster, warnings = desired.cluster, []
    for group in (group for group in cluster.shape.groups if group.group_id in edited):
        name, edit = group.group_id, edited[group.group_id]
        if _is_rolling_out(cluster, edit):
            continue
        tasks = cluster.shape.tasks_of(group) if edit.of_files and group.boot.lifecycle else {}
        nodes = {task: cluster.internals.node(task) for task in tasks}
        queued = [task for task, node in nodes.items() if not (node and node.life)]
        text = edit.describe(f"the files that {name} copies were edited")
        text += f", but {short_name_list(edit.nodes) or name} got the old code"
        text += f", and so will the queued {short_name_list(queued)}" if queued else ""
        if desired.file.file:
            text += f"; {hint(folder, 'apply', anywhere=True)} gives them the new code"
        warnings.append(text)
    return warnings


def _is_rolling_out(cluster: RunningCluster, edit: CodeOrImageChange) -> bool:
    """Return whether the edit was applied, and the nodes with old code only wait for their turn."""
    desired, nodes = cluster.internals.view.desired, map(cluster.internals.node, edit.nodes)
    is_paced = bool(edit.nodes) and desired.paced.keys() >= {*edit.nodes}
    is_asked = all(node and is_asked_to_restart(node, desired.shape) for node in nodes)
    return is_paced and is_asked and not edit.of_snapshot


class ShapeFileCheck:
    """Compares a run's shape file on disk with the one that was applied.  It is thread-safe.

    Loading a large sweep takes seconds, so that is repeated only when its sources have changed.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._unedited: tuple[LoadedShape, tuple[str, ...], object] | None = None
        """The applied file, the paths that it was read from, and what they had when it matched."""

    def unapplied_edit_messages(self, applied: LoadedShape) -> tuple[str, ...]:
        """Return a message if the shape file on disk differs from `applied`, or has errors."""
        file = normalize_for_storage(applied)
        known, paths, sources = self._unedited or (None, (file.file,), None)
        before = _shape_file_reload_key(file, paths)
        if known is applied and before == sources:
            return ()
        loading = load(file.file, provider=file.default_provider, advises=False)
        texts = _describe_file_change(loading, file, self._folder)
        lists_files = any(group.boot.has_own_files for group in file.shape.groups)
        if not (texts or lists_files) and loading.nodes > RELOADED_MAX:
            # Loading a large shape file is slow, so cache the finding that it is unedited.  Later
            # calls skip the load until one of its source files changes.
            self._unedited = applied, (file.file, *loading.files), before
        return texts


def _shape_file_reload_key(file: LoadedShape, paths: Sequence[str]) -> object:
    """Return a value that changes when the shape file needs to be loaded again.

    The value holds the content of the files at `paths`.  It also says whether each group's `copy`
    folder, `workdir`, inputs and `env_file` exist.
    """
    contents = {}
    for path in filter(os.path.isfile, paths):
        with suppress(OSError):
            contents[path] = Path(path).read_bytes()
    named = []
    for group in file.shape.on_each_provider():
        options, inputs = group.shape.options, lifecycle_of(group).inputs
        workdir = options.get("workdir", "").removesuffix(SAME_FOLDER)
        named += [options.get(COPY, ""), workdir, *inputs.values(), *group.boot.env_file]
    return contents, [*map(os.path.exists, named)]


def describe_unapplied_edits(desired: ShapeFileApplier, check: ShapeFileCheck) -> tuple[str, ...]:
    """Describe how the shape file on disk differs from what is running."""
    file = normalize_for_storage(desired.file)
    started = desired.started
    if texts := check.unapplied_edit_messages(desired.file):
        return texts
    is_due = any(started.providers.get(name) != entry for name, entry in file.providers.items())
    if is_due or (file.swarm, file.unattended) != (started.swarm, started.unattended):
        return ("some settings take effect only when the reconciler restarts",)
    return ()


def _describe_file_change(
    loading: Loading, file: LoadedShape, folder: RunFolder
) -> tuple[str, ...]:
    """Return a message if the reloaded shape file, `loading`, is invalid or differs from `file`."""
    if (now := loading.loaded) is None:
        return ("the file is missing, or has errors",)
    if not is_unedited_file(file, now):
        return (f"it {_CHANGED}; {hint(folder, 'apply', anywhere=True)} shows the plan",)
    return ()


def _load_if_edited(desired: ShapeFileApplier) -> Loading | None:
    """Reload the run's shape file, and return it if it is valid and has unapplied edits."""
    if not desired.file.file:
        return None
    file = normalize_for_storage(desired.file)
    loading = load(file.file, provider=file.default_provider)
    return loading if loading.loaded and not is_unedited_file(file, loading.loaded) else None
