"""Optional methods of a container provider, with which a rebuilt image counts as changed code."""

from collections.abc import Callable
from typing import NewType, Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import NodeGroupId, RunNodeGroupSpec

ImageId = NewType("ImageId", str)
"""An id for the content of a container image, which unlike its name never changes."""
IMAGE = "image"
"""The key for a node's container image id in the dict that `describe_node` returns."""


class Image(Struct, frozen=True):
    """A container image's name, with the id that the name currently refers to."""

    name: str
    id: ImageId


class ImagePins(Protocol):
    """Remembers the container image that each group started with, so that its later containers get
    the same one even if the tag has moved.  It is thread-safe.
    """

    def choose(
        self, group: NodeGroupId, latest: ImageId, is_there: Callable[[ImageId], bool]
    ) -> ImageId:
        """Return the image for a new container of this group."""

    def adopt(self, group: NodeGroupId, used: ImageId) -> None:
        """Record that an existing container of the group uses the image `used`, so that later
        containers get it too.  Do nothing if the group's image is already recorded.
        """


@runtime_checkable
class RunsImages(Protocol):
    """Optional: a provider whose nodes start from images whose tags can point to new content."""

    def image_of(self, group: RunNodeGroupSpec) -> Image | None:
        """Return the image that the group's tag refers to now, or None if that is unknown.  Return
        within a few seconds, and do not pull the image.
        """

    def pin_images_in(self, pins: ImagePins) -> None:
        """Store `pins`, which chooses the exact image for each group's new containers.  This is
        called once, before any container is created.
        """
