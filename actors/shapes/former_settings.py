"""Takes from a shape file the settings that its jobs have on providers that they no longer list."""

from collections.abc import Mapping

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.shape_file import LoadedShape
from cluster_reconciler.messages import ClusterShape, ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.former_providers import FormerProviders, entries_of, may_list


def continuing(earlier: ClusterShape, file: LoadedShape) -> ClusterShape:
    """Return the file's shape with the former providers that it has if it replaces `earlier`."""
    return with_former(replace(file, shape=file.shape.with_former_of(earlier)), {})


def with_former(file: LoadedShape, used: Mapping[str, Mapping[str, bool]]) -> ClusterShape:
    """Return the file's shape, in which former providers have the settings of their tables.

    `used` has more providers that each group has had, each with its entry's `has_own_keys`.  One
    that has lost its table gets the first entry's settings, so that it follows the job's edits.
    """
    shape = file.shape
    former = {}
    for group in filter(may_list, shape.groups):
        name = group.group_id
        listed = entries_of(group)
        tables = file.unlisted.get(name, {})
        entries = {
            at: entry if entry.has_own_keys else tables.get(at, entry)
            for at, entry in shape.former_entries(name).items()
        }
        for at in map(ProviderKind, used.get(name, ())):
            if at not in listed and at not in entries:
                entry = tables.get(at, listed[group.provider])
                entries[at] = replace(entry, provider=at, has_own_keys=used[name][at])
        if entries:
            former[name] = FormerProviders(entries, listed)
    return replace(shape, former=former)


def specs_elsewhere(
    file: LoadedShape, shape: ClusterShape
) -> dict[str, dict[str, RunNodeGroupSpec]]:
    """Return the specs by which to judge results from providers that the groups of `shape` do not
    name, by group and provider.
    """
    specs = dict(file.elsewhere)
    for group in filter(shape.has_had_list, shape.groups):
        tables = file.unlisted.get(group.group_id, {})
        on_tables = replace(group, providers=tuple(tables.values()))
        former = shape.former_entries(group.group_id)
        untold = {name for name, entry in former.items() if entry.has_own_keys}
        specs[group.group_id] = {name: on_tables.on(name) for name in tables if name not in untold}
    return specs
