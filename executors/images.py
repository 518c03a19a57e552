"""What a provider of containers offers, so that a tag that is built anew counts as edited code."""

from collections.abc import Callable
from typing import NewType, Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import NodeGroupId, RunNodeGroupSpec

ImageId = NewType("ImageId", str)
"""Stands for the content of an image, as its name does not."""
IMAGE = "image"
"""The key under which `describe_node` gives a node's `ImageId`."""


class Image(Struct, frozen=True):
    """What a name stands for at present."""

    name: str
    id: ImageId


class ImagePins(Protocol):
    """The images with which groups with a lifecycle have begun.  For any thread."""

    def choose(
        self, group: NodeGroupId, latest: ImageId, is_there: Callable[[ImageId], bool]
    ) -> ImageId:
        """The image for a new container of this group."""

    def adopt(self, group: NodeGroupId, used: ImageId) -> None:
        """A container of this group was found.  Its image counts if the group has none yet."""


@runtime_checkable
class RunsImages(Protocol):
    """Optional: a provider whose nodes start from images with names that can move."""

    def image_of(self, group: RunNodeGroupSpec) -> Image | None:
        """None if that is not known.  Answer within a few seconds, and pull nothing."""

    def pin_images_in(self, pins: ImagePins) -> None:
        """Called once, before the first create."""
