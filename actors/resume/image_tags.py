"""Asks container engines which images the tags of a shape's jobs name now.  It pulls nothing."""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress

from cluster_reconciler.actors.records.software import read_software
from cluster_reconciler.actors.shapes.former_settings import specs_elsewhere
from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.executors.capabilities import Capabilities
from cluster_reconciler.executors.images import Image, RunsImages
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.messages import ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.freshness import Tag
from cluster_reconciler.messages.records import JobRecord


def present_tags(
    loaded: LoadedShape,
    engines: Mapping[ProviderKind, RunsImages],
    jobs: Iterable[JobRecord],
    homes: Sequence[str],
) -> dict[str, dict[str, Tag]]:
    """Compare the images that the jobs had with their tags.  The keys are group and provider.

    `engines` are the providers that a program has made itself.
    """
    digests: dict[tuple[str, str], set[str]] = {}
    for job in jobs:
        for made in (job.made_from_with_software, *job.made_from.checkpoint):
            digests.setdefault((job.group, made.provider), set()).add(made.software)
    tags: dict[str, dict[str, Tag]] = {}
    images: dict[tuple[str, str], Image | None] = {}
    for group in _groups_on_docker(loaded, engines):
        used = _image_ids(digests.get((group.group_id, group.provider), ()), homes)
        key = group.provider, group.shape.image
        if used and key not in images:
            engine = engines.get(group.provider)
            images[key] = engine.image_of(group) if engine else _look_up(loaded, group)
        tags.setdefault(group.group_id, {})[group.provider] = _compared(images.get(key), used)
    return tags


def _groups_on_docker(loaded: LoadedShape, engines: Container[str]) -> Iterator[RunNodeGroupSpec]:
    elsewhere = specs_elsewhere(loaded, loaded.shape)
    for group in loaded.shape.groups:
        for spec in (*elsewhere.get(group.group_id, {}).values(), *group.on_each_provider()):
            entry = loaded.providers.get(spec.provider)
            if spec.provider in engines or (entry and entry.kind == "docker"):
                yield spec


def _image_ids(digests: Iterable[str], homes: Sequence[str]) -> dict[str, str]:
    lists = {digest: read_software(homes, digest) for digest in digests}
    return {digest: found.image_id for digest, found in lists.items() if found and found.image_id}


def _look_up(loaded: LoadedShape, group: RunNodeGroupSpec) -> Image | None:
    with suppress(ProviderError), closing(loaded.make_provider(group.provider)) as provider:
        if images := Capabilities.of(provider).images:
            return images.image_of(group)
    return None


def _compared(image: Image | None, used: Mapping[str, str]) -> Tag:
    if image is None:
        return Tag()
    short_id = f"sha256:{image.id}"
    is_current = {digest: had.startswith(short_id) for digest, had in used.items()}
    return Tag(image.name, is_current, image.id)
