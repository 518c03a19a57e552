"""Asks container engines which images the tags of a shape's jobs name now.  It pulls nothing."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress

from cluster_reconciler.actors.results.records.software import read_package_versions
from cluster_reconciler.actors.runs.shape_files.former_settings import specs_on_unlisted_providers
from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.images import Image, RunsImages
from cluster_reconciler.executors.kinds import kind_of
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.freshness import ImageTag
from cluster_reconciler.messages.records import JobRecord


def compare_image_tags(
    loaded: LoadedShape,
    engines: Mapping[ProviderKind, RunsImages],
    jobs: Iterable[JobRecord],
    homes: Sequence[str],
) -> dict[str, dict[str, ImageTag]]:
    """Check whether each container image tag still points to the image that the `jobs` ran with.

    The result is keyed by group and then by provider.  `engines` are the providers that an
    embedding program has created itself.
    """
    digests: dict[tuple[str, str], set[str]] = {}
    for job in jobs:
        for made in (job.made_from_with_software, *job.made_from.checkpoint):
            digests.setdefault((job.group, made.provider), set()).add(made.software)
    tags: dict[str, dict[str, ImageTag]] = {}
    images: dict[tuple[str, str], Image | None] = {}
    for group in _groups_on_docker(loaded, engines):
        used = _image_ids(digests.get((group.group_id, group.provider), ()), homes)
        key = group.provider, group.shape.image
        if used and key not in images:
            images[key] = _look_up_image(loaded, group, engines.get(group.provider))
        tags.setdefault(group.group_id, {})[group.provider] = _compare_with_tag(
            images.get(key), used
        )
    return tags


def _groups_on_docker(loaded: LoadedShape, engines: Container[str]) -> Iterator[RunNodeGroupSpec]:
    """Yield each group's settings on each Docker provider, or container provider in `engines`."""
    elsewhere = specs_on_unlisted_providers(loaded, loaded.shape)
    for group in loaded.shape.groups:
        for spec in (*elsewhere.get(group.group_id, {}).values(), *group.on_each_provider()):
            entry = loaded.providers.get(spec.provider)
            if spec.provider in engines or (entry and kind_of(entry.kind).has_engine):
                yield spec


def _image_ids(digests: Iterable[str], homes: Sequence[str]) -> dict[str, str]:
    """Map the hash of each recorded list of software to the id of its container image."""
    lists = {digest: read_package_versions(homes, digest) for digest in digests}
    return {digest: found.image_id for digest, found in lists.items() if found and found.image_id}


def _look_up_image(
    loaded: LoadedShape, group: RunNodeGroupSpec, engine: RunsImages | None
) -> Image | None:
    """Ask the group's provider which container image its tag points to, or return None."""
    with suppress(ProviderError):
        if engine:
            return engine.image_of(group)
        with closing(loaded.make_provider(group.provider)) as provider:
            if images := Capabilities.of(provider).images:
                return images.image_of(group)
    return None


def _compare_with_tag(image: Image | None, used: Mapping[str, str]) -> ImageTag:
    """Check which image ids in `used` are up to date.  `image` is the tag's current image."""
    if image is None:
        return ImageTag()
    short_id = f"sha256:{image.id}"
    is_current = {digest: had.startswith(short_id) for digest, had in used.items()}
    return ImageTag(image.name, is_current, image.id)
