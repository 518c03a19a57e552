"""Reports edits of the shape file and the code that have not been applied yet."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.client.selection import hint
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.runtime.snapshots import Edit, stored_edits, with_later_steps
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.run_identity import is_same, settled, stored_file
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading, load
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.messages import NodeGroupId, ShapeError


def warning_for_restart(desired: DesiredShape, folder: RunFolder) -> str:
    """If the shape file has unapplied edits, return a warning that `restart` will not pick them up.
    Otherwise return "".
    """
    if _edited(desired) is None:
        return ""
    name = os.path.basename(desired.file.file)
    how = hint(folder, "apply", anywhere=True)
    return f"{name} was edited, and a restart does not use that edit; {how} does"


def refuse_rerun_in_vain(desired: DesiredShape, folder: RunFolder, names: Sequence[str]) -> None:
    """Raise RequestRefused if rerunning the failed jobs would be pointless.

    That is so if the user has disabled them all with `stop`, or has edited their settings without
    applying the edit.  `names` selects nodes or groups, and selects all if it is empty.
    """
    nodes = desired.cluster.status(details=False).nodes
    among = (n for n in nodes if not names or n.node in names or n.group in names)
    failed = [n for n in among if n.result == "failed"]
    if failed and all(n.stopped for n in failed):
        stopped = listed([n.node for n in failed])
        raise RequestRefused(f"the failed jobs are stopped: {stopped}; `start` them first")
    if not failed or (loading := _edited(desired)) is None:
        return
    rerun = {n.group for n in failed if not n.stopped}
    runs = with_later_steps(rerun, desired.cluster.shape, nodes)
    changed = []
    with suppress(RequestRefused):  # `apply` would refuse that file too, so it is no way out.
        groups = desired.compare(loading, keeps_scales=True).groups
        changed = [group.group_id for group in groups if group.changes and group.group_id in runs]
    if changed:
        name = os.path.basename(desired.file.file)
        raise RequestRefused(
            f"{name} was edited, and {listed(changed)} would run without that edit; "
            f"use {hint(folder, 'apply', anywhere=True)} first, or undo the edit"
        )


def with_edited_code(status: RunStatus, desired: DesiredShape, folder: RunFolder) -> RunStatus:
    """Return `status` with a note for each group whose source code was edited but not yet rolled
    out.

    Each node that still runs the old code gets `has_old_code`.  This is set per node, because a
    node that started after the edit may already have the new code.
    """
    try:
        edited = desired.cluster.internals.edits()
    except ShapeError:  # The folder is gone, which `differences` reports.
        return status
    return _with_code_edits(status, edited, folder)


def with_stored_edits(status: RunStatus, folder: RunFolder) -> RunStatus:
    """Add the unapplied edits to a `status` between two passes, when no reconciler can be asked."""
    record, stored = folder.record(), stored_in(folder)
    if record is None or stored is None or (file := stored_file(record)) is None:
        return status
    of_file = _file_differences(file, folder) if file.file else ()
    lives = {entry.node: entry.life for entry in (*stored.resting, *stored.attempts)}
    shown = {node.node for node in status.nodes}
    snapshots = {
        n: life.code for n, life in lives.items() if n in shown and life and not life.is_done
    }
    with suppress(ShapeError):  # The folder is gone, which is a fault of the file.
        edited = stored_edits(folder.store, stored.shape, snapshots)
        status = _with_code_edits(status, edited, folder)
    return replace(status, differences=status.differences + of_file)


def _with_code_edits(
    status: RunStatus, edited: Mapping[NodeGroupId, Edit], folder: RunFolder
) -> RunStatus:
    old = {node for edit in edited.values() for node in edit.nodes}
    apply = hint(folder, "apply", anywhere=True)
    begun = (node for node in status.nodes if node.state in {"setup", "starting", "running"})
    running = {node.node for node in begun if node.is_job}

    def advice(edit: Edit) -> str:
        if not status.run.file:
            return ""
        if jobs := [node for node in edit.nodes if node in running]:
            return f"; without --no-restart, {apply} would restart {listed(jobs)}"
        return f"; {apply} rolls that out"

    texts = dict.fromkeys(
        edit.words(f"the files that {group} copies were edited") + advice(edit)
        for group, edit in edited.items()
    )
    nodes = (replace(n, has_old_code=True) if n.node in old else n for n in status.nodes)
    return replace(status, nodes=tuple(nodes), differences=(*status.differences, *texts))


def old_code_warnings(desired: DesiredShape, folder: RunFolder) -> list[str]:
    """Return a warning for each group that still uses old code although the user has edited it."""
    try:
        edited = desired.cluster.internals.edits()
    except ShapeError:  # The folder is gone, so only the snapshots are left.
        return []
    cluster, warnings = desired.cluster, []
    for group in (group for group in cluster.shape.groups if group.group_id in edited):
        name, edit = group.group_id, edited[group.group_id]
        tasks = (
            cluster.shape.tasks_of(group) if edit.of_files and name in cluster.shape.code else {}
        )
        nodes = {task: cluster.internals.node(task) for task in tasks}
        queued = [task for task, node in nodes.items() if not (node and node.life)]
        text = edit.words(f"the files that {name} copies were edited")
        text += f", but {listed(edit.nodes) or name} got the old code"
        text += f", and so will the queued {listed(queued)}" if queued else ""
        if desired.file.file:
            text += f"; {hint(folder, 'apply', anywhere=True)} gives them the new code"
        warnings.append(text)
    return warnings


def differences(desired: DesiredShape, folder: RunFolder) -> tuple[str, ...]:
    """Describe how the shape file on disk differs from what is running."""
    file = settled(desired.file)
    started = desired.started
    if texts := _file_differences(file, folder):
        return texts
    is_due = any(started.providers.get(name) != entry for name, entry in file.providers.items())
    if is_due or (file.swarm, file.unattended) != (started.swarm, started.unattended):
        return ("some settings wait for a new start of the reconciler",)
    return ()


def _file_differences(file: LoadedShape, folder: RunFolder) -> tuple[str, ...]:
    if (now := load(file.file, provider=file.default_provider).loaded) is None:
        return ("it is gone, or has faults",)
    if not is_same(file, now):
        return (f"it was edited; {hint(folder, 'apply', anywhere=True)} shows the plan",)
    return ()


def _edited(desired: DesiredShape) -> Loading | None:
    if not desired.file.file:
        return None
    file = settled(desired.file)
    loading = load(file.file, provider=file.default_provider)
    return loading if loading.loaded and not is_same(file, loading.loaded) else None
