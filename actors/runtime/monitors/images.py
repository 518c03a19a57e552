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
from typing import NamedTuple

import msgspec
from msgspec import Struct

from cluster_reconciler.actors.reports.status import NodeStatus
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.images import IMAGE, Image, ImageId
from cluster_reconciler.executors.log import logger
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.executors.providers.digest import digest_of
from cluster_reconciler.messages import ClusterShape, LogicalNodeId, NodeGroupId, RunNodeGroupSpec
from cluster_reconciler.messages.spec_changes import command_of


class GroupAt(NamedTuple):
    """A group on one of its providers.  Each has a pin, since their images may differ."""

    group: NodeGroupId
    provider: str

    @property
    def key(self) -> str:
        """Return the pin's key if the job lists providers.  Otherwise that is the group's name."""
        return f"{self.group} on {self.provider}"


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
    rebuilt.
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
        for name, provider in self._providers.items():
            provider.pin_images_in(_PinsAt(self, name))

    def covers(self, node: LogicalNodeId, provider: str) -> bool:
        """Return whether the node uses its group's image there, and has not kept an earlier one."""
        shape = self._shape()
        own = shape.pinned_groups().get(node)
        images = {g.group_id: shape.group_on(g, provider).shape.image for g in shape.groups}
        return own is None or own.on(provider).shape.image == images[own.group_id]

    def choose(
        self, group: GroupAt, latest: ImageId, is_there: Callable[[ImageId], bool]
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
        logger.warning(
            "{}: the image that it began with was removed; it gets the latest", group.group
        )
        self._pin(group, latest)
        return latest

    def adopt(self, group: GroupAt, used: ImageId) -> None:
        """Pin the group to the container image `used`, because one of its existing containers runs
        that image.

        Do nothing if the group is already pinned to an image.
        """
        with self._lock:
            if self._key_of(group) not in self._pins:
                self._pin(group, used)

    def latest(self, groups: Collection[str] | None = None) -> dict[GroupAt, Image]:
        """Return the newest build of each group's container image, where that is known."""
        images = {}
        for group in self._shape().on_each_provider():
            if not group.is_used or (groups is not None and group.group_id not in groups):
                continue
            provider = self._providers.get(group.provider)
            image = provider.image_of(group) if provider else None
            if image:
                images[GroupAt(group.group_id, group.provider)] = image
        return images

    def rebuilt(
        self, latest: dict[GroupAt, Image], nodes: Iterable[NodeStatus]
    ) -> dict[GroupAt, Rebuilt]:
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

    def _pinned(self, at: GroupAt) -> ImageId | None:
        # Either key counts, so that a pin outlasts an edit between one provider and a list.
        pins = filter(None, map(self._pins.get, (at.key, at.group)))
        return next((pin.image for pin in pins if pin.command == self._command_of(at)), None)

    def _spec_of(self, at: GroupAt) -> RunNodeGroupSpec | None:
        return next((spec for spec in self._shape().groups if spec.group_id == at.group), None)

    def _key_of(self, at: GroupAt) -> str:
        spec = self._spec_of(at)
        has_list = spec is not None and bool(spec.providers)
        return at.key if has_list or at.key in self._pins else at.group

    def _command_of(self, at: GroupAt) -> str:
        """Return a hash of the command that the group runs.

        Return "" if the group does not exist, or is a simple service with no `boot.lifecycle`
        settings.
        """
        spec = self._spec_of(at)
        if spec is None or spec.boot.lifecycle is None:
            return ""
        return digest_of(command_of(spec.on(at.provider)))

    def _pin(self, at: GroupAt, image: ImageId) -> None:
        with self._lock:
            key = self._key_of(at)
            pin = _Pin(image, self._command_of(at))
            if not pin.command or self._pins.get(key) == pin:
                return
            self._pins[key] = pin
            if self._file is not None:
                _write_pins(self._file, self._pins, at.group)


class _PinsAt(Struct, frozen=True):
    """Implements `ImagePins` for one provider."""

    images: Images
    provider: str

    def covers(self, node: LogicalNodeId) -> bool:
        return self.images.covers(node, self.provider)

    def choose(
        self, group: NodeGroupId, latest: ImageId, is_there: Callable[[ImageId], bool]
    ) -> ImageId:
        return self.images.choose(GroupAt(group, self.provider), latest, is_there)

    def adopt(self, group: NodeGroupId, used: ImageId) -> None:
        self.images.adopt(GroupAt(group, self.provider), used)


def pins_file(store: Path) -> Path:
    """Return the file with the image of each group of the run that has this state file."""
    return Path(f"{store}.code", "images.json")


def move_pin(store: Path, at: GroupAt, image: ImageId) -> None:
    """Give a group's next containers another image, before a reconciler takes over its run."""
    pins = _read_pins(pins_file(store))
    key = at.key if at.key in pins else at.group
    if key in pins:
        pins[key] = _Pin(image, pins[key].command)
        _write_pins(pins_file(store), pins, at.group)


def _read_pins(file: Path) -> dict[str, _Pin]:
    with suppress(OSError, msgspec.DecodeError):  # Then `adopt` finds them again.
        return msgspec.json.decode(file.read_bytes(), type=dict[str, _Pin])
    return {}


def _write_pins(file: Path, pins: dict[str, _Pin], changed: NodeGroupId) -> None:
    try:
        file.parent.mkdir(0o700, exist_ok=True)
        new = file.with_suffix(".new")
        new.write_bytes(msgspec.json.encode(pins))
        new.replace(file)
    except OSError as error:
        logger.warning("{}; after a takeover {} may get another image", error, changed)


def _rebuilt(
    latest: Mapping[GroupAt, Image],
    pinned: Mapping[GroupAt, ImageId | None],
    nodes: Iterable[NodeStatus],
) -> dict[GroupAt, Rebuilt]:
    by_group = {group: Rebuilt(image, []) for group, image in latest.items()}
    for node in nodes:
        at = GroupAt(node.group, node.provider)
        if node.desired and (entry := by_group.get(at)):
            # A job that has failed has no container any more.
            had = pinned[at] if node.result == "failed" else None
            if node.details.get(IMAGE, had) not in {None, entry.image.id}:
                entry.nodes.append(node.node)
    return {
        g: entry
        for g, entry in by_group.items()
        if entry.nodes or pinned[g] not in {None, entry.image.id}
    }
