"""Optional methods of a container provider, with which a rebuilt image counts as changed code."""

from collections.abc import Callable
from typing import NewType, Protocol, runtime_checkable

from msgspec import Struct

from cluster_reconciler.messages import LogicalNodeId, NodeGroupId, RunNodeGroupSpec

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

    def uses_group_image(self, node: LogicalNodeId) -> bool:
        """Return whether the node uses its group's current `image` setting, not an older one."""

    def choose_and_pin(
        self, group: NodeGroupId, latest: ImageId, is_there: Callable[[ImageId], bool]
    ) -> ImageId:
        """Return the id of the image from which to create the group's next container.

        That is the image remembered for the group, as long as `is_there(id)` says that it still
        exists.  Otherwise it is `latest`, the image to which the group's tag points now.
        """

    def pin_if_unpinned(self, group: NodeGroupId, used: ImageId) -> None:
        """Record that an existing container of the group uses the image `used`, so that later
        containers get it too.  Do nothing if the group's image is already recorded.
        """


@runtime_checkable
class RunsImages(Protocol):
    """An optional interface for providers that start nodes from container images.

    A tag such as `latest` can move to another image during a run.  These methods let the reconciler
    notice that, and keep a group's nodes on the same image.
    """

    def image_of(self, group: RunNodeGroupSpec) -> Image | None:
        """Return the container image that the group's `image` names now, or None if there is none.

        An implementation must not pull the image.  It should raise ProviderError if its engine does
        not answer in time, because after None an update leaves the group on its old image.
        """

    def pin_images_in(self, pins: ImagePins) -> None:
        """Give the provider the object to consult for the exact image of each new container.

        The reconciler calls this method once, before it creates any container.
        """
