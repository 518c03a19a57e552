"""Keeps the settings that a job has on the providers that have left its list.

Work is judged by the settings of the provider that does it.  So those settings must outlast the
provider's entry, and must follow later edits of the job, such as a new command.

A shape file tells them exactly for as long as it has the provider's table.  Otherwise they are
inferred: a setting that was alike on all providers, and changes alike on all, is the job's own.
"""

from collections.abc import Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster_reconciler.messages.group import ListedProvider, RunNodeGroupSpec
from cluster_reconciler.messages.ids import ProviderKind

Entries = dict[ProviderKind, ListedProvider]
_OPTIONS_OF_ANY_KIND = ("copy", "workdir")


class FormerProviders(Struct, frozen=True, gc=False):
    """The providers that were removed from a job's list.  They get no new tasks, but the tasks that
    ran or still run there remain valid.

    Later edits of the job are also applied to its settings for these providers.  The usual
    comparison of specs can then decide whether to keep those tasks' results and running commands.
    """

    entries: Entries
    beside: Entries
    """The listed providers' settings, to which `entries` correspond.  They show whether a caller
    has edited the group since.
    """


def entries_by_provider(group: RunNodeGroupSpec) -> Entries:
    """Return the group's settings for each of its providers, by provider name.

    This also works for a group with a single provider instead of a list.
    """
    entries = group.providers or (ListedProvider(group.provider, group.shape, group.boot),)
    return {entry.provider: entry for entry in entries}


def updated_former_providers(
    old: RunNodeGroupSpec,
    new: RunNodeGroupSpec,
    known: FormerProviders | None,
    offered: FormerProviders | None,
) -> FormerProviders | None:
    """Return the providers that edits have removed from a job's list, with their settings, after
    the job changes from `old` to `new`.  Return None if there are none.

    `known` are the providers that had been removed before.  `offered` came with `new`, and wins if
    it was made for `new`.
    """
    has_had_list = bool(old.providers or new.providers or known or offered)
    if not (has_had_list and has_independent_tasks(old) and has_independent_tasks(new)):
        return None
    before = entries_by_provider(old)
    after = entries_by_provider(new)
    staying = [name for name in before if name in after]
    were = [before[name] for name in staying or before]
    are = [after[name] for name in staying or after]
    used = known.entries | before if known else before
    entries = {name: _apply_job_edits(used[name], were, are) for name in used if name not in after}
    if offered and offered.beside == after:
        entries |= offered.entries
    return FormerProviders(entries, after) if entries else None


def infer_earlier_settings(
    provider: ProviderKind, latest: Entries, earlier: Entries
) -> ListedProvider:
    """Work out an earlier version of a job's settings for `provider`, which was added to the job's
    list only later.

    `earlier` and `latest` hold the old and new settings by provider, and must share a provider.
    The edits between them are undone in the settings of `provider`.  Its machine settings stay as
    they are now.
    """
    known = [name for name in earlier if name in latest]
    return _apply_job_edits(
        latest[provider], [latest[at] for at in known], [earlier[at] for at in known]
    )


def has_independent_tasks(group: RunNodeGroupSpec) -> bool:
    """Return whether the group is a job whose tasks succeed or fail separately, unlike a gang."""
    lifecycle = group.boot.lifecycle
    return lifecycle is not None and lifecycle.is_job and not lifecycle.together


def _apply_job_edits(
    entry: ListedProvider, were: Sequence[ListedProvider], are: Sequence[ListedProvider]
) -> ListedProvider:
    """Apply to one provider's settings, `entry`, the edits that changed the job's other providers
    from `were` to `are`.  Settings that depend on the provider's kind are not changed.
    """
    followed: ListedProvider = _apply_shared_changes(entry, were, are)
    options = {k: v for k, v in entry.shape.options.items() if k not in _OPTIONS_OF_ANY_KIND}
    options |= {k: v for k, v in followed.shape.options.items() if k in _OPTIONS_OF_ANY_KIND}
    image = entry.shape.image and followed.shape.image
    mounts = entry.boot.mounts and followed.boot.mounts
    shape = replace(entry.shape, image=image, options=options)
    return replace(entry, shape=shape, boot=replace(followed.boot, mounts=mounts))


def _apply_shared_changes(own: Any, were: Sequence[Any], are: Sequence[Any]) -> Any:  # noqa: ANN401
    """Apply to one provider's settings, `own`, the edits that were made on all other providers.

    `were` and `are` hold the other providers' settings before and after the edit.  A value changes
    only if all of them had the same value as `own`, and now agree on a new value.
    """
    was_shared = all(value == own for value in were)
    is_shared = all(value == are[0] for value in are)
    if was_shared and is_shared:
        return are[0]
    if isinstance(own, dict):
        keys = own | are[0]
        parts = {
            key: _apply_shared_changes(
                own.get(key), [d.get(key) for d in were], [d.get(key) for d in are]
            )
            for key in keys
        }
        return {key: value for key, value in parts.items() if value is not None}
    if all(isinstance(value, Struct) for value in (own, *were, *are)):
        fields = _apply_shared_changes(asdict(own), [*map(asdict, were)], [*map(asdict, are)])
        return replace(own, **{name: fields.get(name) for name in own.__struct_fields__})
    return own
