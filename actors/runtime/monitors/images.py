"""Pins each group with a lifecycle to the container image that it started with, and detects tags
that now point to another image.

A group switches to the latest image at the same moments at which `snapshots.py` takes a new
snapshot of its `copy` folder.

An image's id is not part of the spec, so rebuilding the image does not change the spec's digest.
"""

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.images import IMAGE, Image, ImageId
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId
from cluster_reconciler.messages.spec_changes import command_of


class _Pin(Struct, frozen=True):
    image: ImageId
    command: str
    """The digest of the group's command at the time its container image was pinned.  The pin
    applies only while the command stays the same.
    """


class Rebuilt(Struct, frozen=True):
    """A group's rebuilt container image, and the nodes that still use an older build."""

    image: Image
    nodes: list[LogicalNodeId]


class Images:
    """Keeps each group on the container image that it started with, even if the image's tag is
    rebuilt.  Implements `ImagePins`.
    """

    def __init__(
        self, providers: Iterable[Provider], shape: Callable[[], ClusterShape], file: Path | None
    ) -> None:
        """Load the record of which container image build each group uses.

        The record is kept in `file`, so that it survives a restart of the reconciler.  If `file` is
        None, it is kept only in memory.
        """
        self._providers = by_kind(providers, lambda can: can.images)
        self._shape, self._file = shape, file
        self._lock = threading.RLock()
        self._pins = _read_pins(file) if file is not None and self._providers else {}
        for provider in self._providers.values():
            provider.pin_images_in(self)

    def covers(self, node: LogicalNodeId) -> bool:
        """Return whether the node uses its group's image, and has not kept an earlier `image`."""
        shape = self._shape()
        own = shape.pinned_groups().get(node)
        images = {group.group_id: group.shape.image for group in shape.groups}
        return own is None or own.shape.image == images[own.group_id]

    def choose(
        self, group: NodeGroupId, latest: ImageId, is_there: Callable[[ImageId], bool]
    ) -> ImageId:
        """Return the container image that the group is pinned to.

        If there is no pin, or the pinned image no longer exists, pin and return `latest`.
        """
        with self._lock:
            began = self._pinned(group)
            if began is None:
                self._pin(group, latest)
        if began is None or began == latest or is_there(began):
            return began or latest
        logger.warning("{}: the image that it began with was removed; it gets the latest", group)
        self._pin(group, latest)
        return latest

    def adopt(self, group: NodeGroupId, used: ImageId) -> None:
        """Pin the group to the container image `used`, because one of its existing containers runs
        that image.

        Do nothing if the group is already pinned to an image.
        """
        with self._lock:
            if group not in self._pins:
                self._pin(group, used)

    def latest(self, groups: Collection[str] | None = None) -> dict[NodeGroupId, Image]:
        """Return the newest build of each group's container image, where that is known."""
        images = {}
        for group in self._shape().groups:
            if not group.is_used or (groups is not None and group.group_id not in groups):
                continue
            provider = self._providers.get(group.provider)
            image = provider.image_of(group) if provider else None
            if image:
                images[group.group_id] = image
        return images

    def rebuilt(
        self, latest: dict[NodeGroupId, Image], nodes: Iterable[NodeStatus]
    ) -> dict[NodeGroupId, Rebuilt]:
        """Find the groups whose container image has been rebuilt, and their nodes that still run an
        older build.

        `latest` has each group's newest image.  `nodes` must come from `status(details=True)`,
        which says what image each node runs.
        """
        return _rebuilt(latest, {group: self._pinned(group) for group in latest}, nodes)

    @contextmanager
    def renewed(
        self, groups: Collection[str], nodes: Callable[[], Iterable[NodeStatus]]
    ) -> Iterator[tuple[LogicalNodeId, ...]]:
        """Switch `groups` to their newest container images, and undo that if the block raises.

        The `with` block receives the ids of the nodes that still run an older image.  Plain
        services, which have no `boot.lifecycle` settings such as `setup`, are skipped.
        """
        latest = {g: image for g, image in self.latest(groups).items() if self._command_of(g)}
        before = {group: self._pinned(group) or image.id for group, image in latest.items()}
        for group, image in latest.items():
            self._pin(group, image.id)
        try:
            rebuilt = _rebuilt(latest, before, nodes()) if latest else {}
            yield tuple(node for entry in rebuilt.values() for node in entry.nodes)
        except BaseException:
            for group, began in before.items():
                self._pin(group, began)
            raise

    def _pinned(self, group: NodeGroupId) -> ImageId | None:
        pin = self._pins.get(group)
        return pin.image if pin and pin.command == self._command_of(group) else None

    def _command_of(self, group: NodeGroupId) -> str:
        """Return a hash of the command that the group runs.

        Return "" if the group does not exist, or is a simple service with no `boot.lifecycle`
        settings.
        """
        for spec in self._shape().groups:
            if spec.group_id == group and spec.boot.lifecycle is not None:
                return digest_of(command_of(spec))
        return ""

    def _pin(self, group: NodeGroupId, image: ImageId) -> None:
        with self._lock:
            pin = _Pin(image, self._command_of(group))
            if not pin.command or self._pins.get(group) == pin:
                return
            self._pins[group] = pin
            if self._file is not None:
                _write_pins(self._file, self._pins, group)


def pins_file(store: Path) -> Path:
    """Return the file with the image of each group of the run that has this state file."""
    return Path(f"{store}.code", "images.json")


def move_pin(store: Path, group: NodeGroupId, image: ImageId) -> None:
    """Give a group's next containers another image, before a reconciler takes over its run."""
    pins = _read_pins(pins_file(store))
    if group in pins:
        pins[group] = _Pin(image, pins[group].command)
        _write_pins(pins_file(store), pins, group)


def _read_pins(file: Path) -> dict[NodeGroupId, _Pin]:
    with suppress(OSError, msgspec.DecodeError):  # Then `adopt` finds them again.
        return msgspec.json.decode(file.read_bytes(), type=dict[NodeGroupId, _Pin])
    return {}


def _write_pins(file: Path, pins: dict[NodeGroupId, _Pin], changed: NodeGroupId) -> None:
    try:
        file.parent.mkdir(0o700, exist_ok=True)
        new = file.with_suffix(".new")
        new.write_bytes(msgspec.json.encode(pins))
        new.replace(file)
    except OSError as error:
        logger.warning("{}; after a takeover {} may get another image", error, changed)


def _rebuilt(
    latest: Mapping[NodeGroupId, Image],
    pinned: Mapping[NodeGroupId, ImageId | None],
    nodes: Iterable[NodeStatus],
) -> dict[NodeGroupId, Rebuilt]:
    by_group = {group: Rebuilt(image, []) for group, image in latest.items()}
    for node in nodes:
        if node.desired and (entry := by_group.get(node.group)):
            # A job that has failed has no container any more.
            had = pinned[node.group] if node.result == "failed" else None
            if node.details.get(IMAGE, had) not in {None, entry.image.id}:
                entry.nodes.append(node.node)
    return {
        g: entry
        for g, entry in by_group.items()
        if entry.nodes or pinned[g] not in {None, entry.image.id}
    }
