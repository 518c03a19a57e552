"""Takes from a shape file the settings that its jobs have on providers that they no longer list."""

from collections.abc import Mapping

from msgspec.structs import replace

from cluster_reconciler.actors.runs.shape_files.shape_file import LoadedShape
from cluster_reconciler.messages import ClusterShape, ProviderKind, RunNodeGroupSpec
from cluster_reconciler.messages.former_providers import (
    FormerProviders,
    entries_by_provider,
    has_independent_tasks,
)


def replacement_shape(earlier: ClusterShape, file: LoadedShape) -> ClusterShape:
    """Return the file's shape as the successor of `earlier`, remembering any removed providers."""
    return with_former_providers(replace(file, shape=file.shape.with_former_of(earlier)), {})


def with_former_providers(
    file: LoadedShape, used: Mapping[str, Mapping[str, bool]]
) -> ClusterShape:
    """Return the file's shape, with the settings of providers that its jobs used in the past.

    `used` names further past providers, as `{group: {provider: has_own_keys}}`.  If such a provider
    is no longer defined in the file, it gets the settings of the group's first provider, so that
    edits to the job apply to it too.
    """
    shape = file.shape
    former = {}
    for group in filter(has_independent_tasks, shape.groups):
        name = group.group_id
        listed = entries_by_provider(group)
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


def specs_on_unlisted_providers(
    file: LoadedShape, shape: ClusterShape
) -> dict[str, dict[str, RunNodeGroupSpec]]:
    """Return the spec that each group would have on providers that it does not use now.

    The result is `{group: {provider: spec}}`.  It serves to check whether results that were
    produced on those providers are stale.
    """
    specs = dict(file.elsewhere)
    for group in filter(shape.has_had_list, shape.groups):
        tables = file.unlisted.get(group.group_id, {})
        on_tables = replace(group, providers=tuple(tables.values()))
        former = shape.former_entries(group.group_id)
        untold = {name for name, entry in former.items() if entry.has_own_keys}
        specs[group.group_id] = {name: on_tables.on(name) for name in tables if name not in untold}
    return specs
