"""Reports edits of the shape file and the code that have not been applied yet."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler.actors.control.api.reports import RunStatus
from cluster_reconciler.actors.control.client.selection import hint
from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.control.run_dir.folder import RunFolder
from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.resume.state_file import stored_in
from cluster_reconciler.actors.runtime.snapshots import Edit, stored_edits, with_later_steps
from cluster_reconciler.actors.service.changes.desired_shape import DesiredShape
from cluster_reconciler.actors.service.run_identity import is_same, settled, stored_file
from cluster_reconciler.actors.shapes.shape_file import LoadedShape, Loading, load
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider.state import is_asked_to_restart
from cluster_reconciler.executors.providers.common.options import SAME_FOLDER
from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, ShapeError
from cluster_reconciler.messages.conflicts import lifecycle_of
from cluster_reconciler.messages.spec_changes import COPY

RELOADED_MAX = 1000
"""The most nodes of a shape file that each `status` loads and checks again."""
_CHANGED = "or the files that it names have changed"
"""A `matrix` can take its rows from other files, so the shape file itself may be untouched."""


def warning_for_restart(desired: DesiredShape, folder: RunFolder) -> str:
    """If the shape file has unapplied edits, return a warning that `restart` will not pick them up.
    Otherwise return "".
    """
    if _edited(desired) is None:
        return ""
    name = os.path.basename(desired.file.file)
    how = hint(folder, "apply", anywhere=True)
    return f"{name} {_CHANGED}, and a restart does not use that change; {how} does"


def refuse_rerun_in_vain(desired: DesiredShape, folder: RunFolder, names: Sequence[str]) -> None:
    """Raise RequestRefused if rerunning the failed jobs would be pointless.

    That is so if the user has disabled them all with `stop`, or has edited their settings without
    applying the edit.  `names` selects nodes or groups, and selects all if it is empty.
    """
    nodes = desired.cluster.status(details=False).nodes
    among = (n for n in nodes if not names or n.node in names or n.group in names)
    failed = [n for n in among if n.result == "failed" or (n.failover and n.failover.awaits)]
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
            f"{name} {_CHANGED}, and {listed(changed)} would run without that change; "
            f"use {hint(folder, 'apply', anywhere=True)} first, or undo the change"
        )


def with_edited_code(
    status: RunStatus, desired: DesiredShape, folder: RunFolder, nodes: Sequence[NodeStatus]
) -> RunStatus:
    """Return `status` with a note for each group whose source code was edited but not yet rolled
    out.

    Each node that still runs the old code gets `has_old_code`.  This is set per node, because a
    node that started after the edit may already have the new code.  `nodes` are those that `status`
    was made from, with their details.
    """
    try:
        edited = desired.cluster.internals.edits(seen=nodes)
    except ShapeError:  # The folder is gone, which `differences` reports.
        return status
    return _with_code_edits(status, edited, folder)


def with_stored_edits(status: RunStatus, folder: RunFolder) -> RunStatus:
    """Add the unapplied edits to a `status` between two passes, when no reconciler can be asked."""
    record, stored = folder.record(), stored_in(folder)
    if record is None or stored is None or (file := stored_file(record)) is None:
        return status
    of_file = FileCheck(folder).differences(file) if file.file else ()
    nodes = stored.nodes_with_lives(status.at)
    snapshots = {}
    for view in status.nodes:
        name = LogicalNodeId(view.node)
        if (node := nodes.get(name)) is None or node.life is None or node.life.is_done:
            continue
        # Until its turn comes, such a task still names the code of its last try.
        gets_latest = view.state == "queued" and is_asked_to_restart(node, stored.shape)
        if not gets_latest:
            snapshots[name] = node.life.code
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


class FileCheck:
    """Compares a run's shape file on disk with the one that was applied.  It is thread-safe.

    Loading a large sweep takes seconds, so that is repeated only when its sources have changed.
    """

    def __init__(self, folder: RunFolder) -> None:
        self._folder = folder
        self._unedited: tuple[LoadedShape, tuple[str, ...], object] | None = None
        """The applied file, the paths that it was read from, and what they had when it matched."""

    def differences(self, applied: LoadedShape) -> tuple[str, ...]:
        """Say if the file was edited or has faults."""
        file = settled(applied)
        known, paths, sources = self._unedited or (None, (file.file,), None)
        before = _sources(file, paths)
        if known is applied and before == sources:
            return ()
        loading = load(file.file, provider=file.default_provider)
        texts = _differences_from(loading, file, self._folder)
        lists_files = any(group.boot.has_own_files for group in file.shape.groups)
        if not (texts or lists_files) and loading.nodes > RELOADED_MAX:
            # If there are other paths now, `before` lacks them, and the next call loads again.
            self._unedited = applied, (file.file, *loading.files), before
        return texts


def _sources(file: LoadedShape, paths: Sequence[str]) -> object:
    """Return the content of the files at `paths`, and which of the groups' own paths exist."""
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


def differences(desired: DesiredShape, check: FileCheck) -> tuple[str, ...]:
    """Describe how the shape file on disk differs from what is running."""
    file = settled(desired.file)
    started = desired.started
    if texts := check.differences(desired.file):
        return texts
    is_due = any(started.providers.get(name) != entry for name, entry in file.providers.items())
    if is_due or (file.swarm, file.unattended) != (started.swarm, started.unattended):
        return ("some settings wait for a new start of the reconciler",)
    return ()


def _differences_from(loading: Loading, file: LoadedShape, folder: RunFolder) -> tuple[str, ...]:
    if (now := loading.loaded) is None:
        return ("it is gone, or has faults",)
    if not is_same(file, now):
        return (f"it {_CHANGED}; {hint(folder, 'apply', anywhere=True)} shows the plan",)
    return ()


def _edited(desired: DesiredShape) -> Loading | None:
    if not desired.file.file:
        return None
    file = settled(desired.file)
    loading = load(file.file, provider=file.default_provider)
    return loading if loading.loaded and not is_same(file, loading.loaded) else None
