"""Puts `image`, `mounts`, `copy` and the like where providers read them: into each group's shape.

A provider's defaults go there too, so that a change of them replaces the nodes.
"""

import os

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.keys import HOME, Group, full_path
from cluster_reconciler.actors.shapes.kinds import MACHINE_KEYS, OPTIONS, ProviderEntry
from cluster_reconciler.messages import ProviderMount


def full_mount(file: str, text: str) -> str:
    """Make a source that begins with `.` or `~` absolute.  Other relative ones are volumes."""
    source, colon, rest = text.partition(":")
    if source.startswith(".") or HOME.match(source):
        source = os.path.normpath(full_path(file, source))
    return source + colon + rest


def as_text(value: str | float | tuple[str, ...]) -> str:
    """An option as `shape.options` has it.  2 and 2.0 are the same."""
    if isinstance(value, tuple):
        return " ".join(value)
    return value if isinstance(value, str) else str(value).removesuffix(".0")


def with_machine(file: str, group: Group, provider: ProviderEntry) -> Group:
    """The group with its short forms and its provider's defaults.  An empty text undoes one."""
    if provider.kind == "process":
        return group
    options = _options(provider) | group.shape.options | _options(group)
    options = {key: text for key, text in options.items() if text or key not in OPTIONS}
    if "copy" in options:
        options["copy"] = os.path.normpath(full_path(file, options["copy"]))
    image = group.image or group.shape.image or provider.image or ""
    mounts = (
        *(_mount(file, text) for text in provider.mounts or ()),
        *(replace(each, host_path=full_mount(file, each.host_path)) for each in group.boot.mounts),
        *(_mount(file, text) for text in group.mounts or ()),
    )
    last = {os.path.normpath(each.container_path): each for each in mounts}
    return replace(
        group,
        shape=replace(group.shape, image=image, options=options),
        boot=replace(group.boot, mounts=tuple(last.values())),
    )


def without_defaults(provider: ProviderEntry) -> ProviderEntry:
    """A running provider must not keep a default that an edit removes."""
    return replace(provider, **dict.fromkeys(MACHINE_KEYS))


def _options(table: Group | ProviderEntry) -> dict[str, str]:
    return {key: as_text(value) for key in OPTIONS if (value := getattr(table, key)) is not None}


def _mount(file: str, text: str) -> ProviderMount:
    source, inside, *mode = full_mount(file, text).split(":")
    return ProviderMount(source, inside, readonly=mode == ["ro"])
