"""Saves the `copy` folders of groups with a lifecycle, so that an edit reaches no node by chance.

A retry, a queued task and a node on a new machine all get the snapshot.  A new one is taken when
the group's command changes, and by `restart` and `update_code`.

A snapshot is no part of the spec.  Otherwise a takeover after any edit in the folder would repeat
jobs that have finished.
"""

import glob
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.actors.runtime import commits
from cluster_reconciler.actors.runtime.monitors.images import Images
from cluster_reconciler.actors.runtime.same_code import SameCode
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import ClusterState
from cluster_reconciler.executors import code, snapshot_store
from cluster_reconciler.executors.named_inputs import no_code
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.snapshot_store import TREES
from cluster_reconciler.messages import (
    ClusterShape,
    LogicalNodeId,
    NodeGroupId,
    RunNodeGroupSpec,
    ShapeError,
)
from cluster_reconciler.messages.addresses import group_of
from cluster_reconciler.messages.lifecycle import CHECKPOINTS, folder_name
from cluster_reconciler.messages.spec_changes import COPY


class Snapshots:
    """Those of one cluster.  Hold `lock` from taking a snapshot until the driver has its name."""

    def __init__(self, store: Path | None, *, is_resumed: bool = False) -> None:
        """They are kept beside the store, for the next process.  Without one they are temporary."""
        self._folder = None if store is None else f"{store}.code"
        self.are_stored = store is not None
        self.images = None if store is None else Path(f"{store}.code", "images.json")
        """The file of `Images`, which is removed with the snapshots."""
        self.lock = threading.RLock()
        record = None if store is None else Path(f"{store}.code", "same-code.json")
        self.same_code = SameCode(record, is_resumed=is_resumed)

    def completed(self, shape: ClusterShape, kept: Mapping[NodeGroupId, str]) -> ClusterShape:
        """The shape with these snapshots, and new ones for its other groups.  Raises ShapeError."""
        usable = {group: path for group, path in kept.items() if code.is_saved(path)}
        others = {group.group_id for group in shape.groups} - usable.keys()
        return replace(shape, code=usable | self.take(shape, others))

    def take(self, shape: ClusterShape, names: Collection[str]) -> dict[NodeGroupId, str]:
        """New snapshots for those of these groups that have one.  Raises ShapeError."""
        self.same_code.look(_copies(shape))
        taken = {}
        for group in shape.groups:
            if group.group_id in names and has_snapshots(group):
                try:
                    self._folder = self._folder or tempfile.mkdtemp(prefix="cluster-reconciler-")
                    folder = group.shape.options[COPY]
                    taken[group.group_id] = code.snapshot(
                        folder, self._folder, left_out_of(group, shape)
                    )
                    commits.note_commit(folder, taken[group.group_id])
                except (OSError, ProviderError) as error:
                    raise ShapeError(f"group {group.group_id!r}: {error}") from error
        return taken

    def prune(self, shape: ClusterShape, state: ClusterState) -> None:
        """Remove those that no node has or will get."""
        if self._folder is None or not os.path.isdir(self._folder):
            return
        used = {*shape.code.values(), *(n.life.code for n in state.nodes.values() if n.life)}
        with suppress(OSError), snapshot_store.writing(self._folder):
            for entry in list(os.scandir(self._folder)):
                if entry.path not in used and not entry.name.startswith(
                    ("images.", "same-code.", TREES, commits.PREFIX)
                ):
                    os.unlink(entry.path)
            snapshot_store.prune(self._folder, used)

    def remove(self) -> None:
        """Remove all."""
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)


def has_snapshots(group: RunNodeGroupSpec) -> bool:
    """Other groups with `copy` get the folder as it is at each start."""
    return group.boot.lifecycle is not None and bool(group.shape.options.get(COPY))


def with_later_steps(
    groups: Collection[str], shape: ClusterShape, nodes: Sequence[NodeStatus]
) -> set[str]:
    """These groups, and those that wait for their jobs.  A job that runs again with new code must
    not be followed by a step with the old."""
    needs = {group.group_id: {*group.after} for group in shape.groups}
    for name, references in shape.references().items():
        needs[name] |= {group_of(node) for _, node in references}
    reached = {node.group for node in nodes if node.is_job and node.group in groups}
    later: set[NodeGroupId] = set()
    while reached := {name for name in needs.keys() - later if needs[name] & reached}:
        later |= reached
    waiting = {n.group for n in nodes if n.result == "skipped" or n.phase == "queued"}
    return {*groups, *later & waiting}


def left_out_of(group: RunNodeGroupSpec, shape: ClusterShape) -> list[str]:
    """A result of an earlier run must not pass for a new one, nor count as an edit.  And
    a snapshot must not store the values of any `env_file`."""
    if group.boot.lifecycle is None:
        return no_code(group.boot)
    lifecycles = (other.boot.lifecycle for other in shape.groups)
    return [
        *group.boot.lifecycle.outputs,
        *no_code(group.boot),
        *_copies_in(group.shape.options.get(COPY), shape),
        *(file for other in shape.groups for file in other.boot.env_file),
        *(one.outputs_to for one in lifecycles if one and one.outputs_to),
    ]


def _copies_in(folder: str | None, shape: ClusterShape) -> Iterator[str]:
    """Of checkpoints, if `outputs_to` is this very folder.  The user may have others there."""
    for group in shape.groups:
        if (one := group.boot.lifecycle) and one.checkpoints and one.outputs_to == folder:
            yield f"{CHECKPOINTS}/{glob.escape(folder_name(group.group_id))}-[0-9]*"


def _copies(shape: ClusterShape) -> list[tuple[str, list[str]]]:
    folders = ((group, group.shape.options.get(COPY)) for group in shape.groups)
    return [(folder, left_out_of(group, shape)) for group, folder in folders if folder]


class Edit(Struct, frozen=True):
    """What is new in the code of a group."""

    nodes: list[LogicalNodeId]
    """Those that have other code.  Jobs that have succeeded do not count."""
    of_files: bool
    image: str = ""
    """The name of its image, if that was built anew."""
    paths: tuple[str, ...] = ()
    """The files that were edited, added or removed, as far as that is known."""

    def words(self, files: str) -> str:
        """`files` says that those of `copy` were edited."""
        image = [f"the image {self.image} was built anew"] if self.image else []
        files += f" ({listed(self.paths)})" if self.paths else ""
        return " and ".join([files, *image] if self.of_files else image)


def edits(
    shape: ClusterShape,
    state: Callable[[], ClusterState],
    nodes: Callable[[], Sequence[NodeStatus]],
    images: Images,
    same_code: SameCode,
) -> dict[NodeGroupId, Edit]:
    """The groups whose `copy` was edited, or whose image was built anew.  `nodes` need their
    details.  Raises ShapeError."""
    latest = images.latest()
    if not (latest or any(group.shape.options.get(COPY) for group in shape.groups)):
        return {}
    now, statuses = state(), nodes()
    found = _edited(shape, now, statuses, same_code)
    done = {name for name, node in now.nodes.items() if node.life and node.life.is_done}
    for group, rebuilt in images.rebuilt(
        latest, (n for n in statuses if n.node not in done)
    ).items():
        edit = found.get(group, Edit([], False))
        old = dict.fromkeys([*edit.nodes, *rebuilt.nodes])
        found[group] = replace(edit, nodes=[*old], image=rebuilt.image.name)
    return found


def _edited(
    shape: ClusterShape, state: ClusterState, nodes: Sequence[NodeStatus], same_code: SameCode
) -> dict[NodeGroupId, Edit]:
    """The groups whose `copy` was edited."""
    # Without a lifecycle, the provider may ignore the option, and then it need not be a folder.
    copied = {status.group for status in nodes if status.details.get("code")}
    same_code.look(_copies(shape))
    try:
        latest = {
            group.group_id: code.fingerprint(folder, left_out_of(group, shape))
            for group in shape.groups
            if group.count and (group.boot.lifecycle or group.group_id in copied)
            if (folder := group.shape.options.get(COPY))
        }
    except ProviderError as error:
        raise ShapeError(str(error)) from error

    def edit(group: NodeGroupId, old: str) -> Edit:
        return Edit([], True, paths=same_code.changed_between(old, latest[group]))

    folders = {group.group_id: group.shape.options.get(COPY, "") for group in shape.groups}

    @cache
    def is_old(group: NodeGroupId, has: str) -> bool:
        return group in latest and not same_code.is_same(has, latest[group], folders[group])

    found = {
        group: edit(group, code.fingerprint_in(path))
        for group, path in shape.code.items()
        if is_old(group, code.fingerprint_in(path))
    }
    for status in nodes:
        life = node.life if (node := state.nodes.get(status.node)) else None
        has = code.fingerprint_in(life.code) if life else status.details.get("code", "")
        is_done = life is not None and life.is_done
        if status.desired and has and not is_done and is_old(status.group, has):
            if status.group not in found:
                found[status.group] = edit(status.group, has)
            found[status.group].nodes.append(status.node)
    return found
