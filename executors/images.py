"""Optional methods of a container provider, with which a rebuilt image counts as changed code."""

from collections.abc import Callable
from typing import NewType, Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import NodeGroupId, RunNodeGroupSpec

ImageId = NewType("ImageId", str)
"""An id for the content of a container image, which unlike its name never changes."""
IMAGE = "image"
"""The key under which `describe_node` gives a node's `ImageId`."""


class Image(Struct, frozen=True):
    """A container image's name, with the id that the name currently refers to."""

    name: str
    id: ImageId


class ImagePins(Protocol):
    """Remembers the image with which each group with a lifecycle began.  It is thread-safe."""

    def choose(
        self, group: NodeGroupId, latest: ImageId, is_there: Callable[[ImageId], bool]
    ) -> ImageId:
        """Return the image for a new container of this group."""

    def adopt(self, group: NodeGroupId, used: ImageId) -> None:
        """Pin the image of an existing container for its group,
        unless the group has one already."""


@runtime_checkable
class RunsImages(Protocol):
    """Optional: a provider whose nodes start from images whose tags can point to new content."""

    def image_of(self, group: RunNodeGroupSpec) -> Image | None:
        """Return the group's current image, or None if unknown.  Take seconds, and pull nothing."""

    def pin_images_in(self, pins: ImagePins) -> None:
        """Receive the store of pinned images.  This is called once, before the first create."""
