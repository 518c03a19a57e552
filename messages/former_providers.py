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
    """The providers that a job no longer lists.  They get no new work, but theirs still counts."""

    entries: Entries
    beside: Entries
    """The listed providers' settings, to which `entries` correspond.  They show whether a caller
    has edited the group since.
    """


def entries_of(group: RunNodeGroupSpec) -> Entries:
    """Return the group's entries by provider.  A group that names one provider has one."""
    entries = group.providers or (ListedProvider(group.provider, group.shape, group.boot),)
    return {entry.provider: entry for entry in entries}


def former_after(
    old: RunNodeGroupSpec,
    new: RunNodeGroupSpec,
    known: FormerProviders | None,
    offered: FormerProviders | None,
) -> FormerProviders | None:
    """Return the former providers of a group that changes from `old` to `new`, if it has any.

    `known` are those of `old`.  `offered` came with `new`, and wins if it was made for `new`.
    """
    has_had_list = bool(old.providers or new.providers or known or offered)
    if not (has_had_list and may_list(old) and may_list(new)):
        return None
    before = entries_of(old)
    after = entries_of(new)
    staying = [name for name in before if name in after]
    were = [before[name] for name in staying or before]
    are = [after[name] for name in staying or after]
    used = known.entries | before if known else before
    entries = {name: _edited(used[name], were, are) for name in used if name not in after}
    if offered and offered.beside == after:
        entries |= offered.entries
    return FormerProviders(entries, after) if entries else None


def before_edits(provider: ProviderKind, latest: Entries, earlier: Entries) -> ListedProvider:
    """Return the settings that a job would have had on a provider that it has listed only later.

    `latest` has that provider, and at least one of `earlier`.  The difference between the two shows
    the job's own edits, which are undone.  The machine is the one that the entry asks for now.
    """
    known = [name for name in earlier if name in latest]
    return _edited(latest[provider], [latest[at] for at in known], [earlier[at] for at in known])


def may_list(group: RunNodeGroupSpec) -> bool:
    """Return whether the group's nodes are jobs whose results count one by one."""
    lifecycle = group.boot.lifecycle
    return lifecycle is not None and lifecycle.is_job and not lifecycle.together


def _edited(
    entry: ListedProvider, were: Sequence[ListedProvider], are: Sequence[ListedProvider]
) -> ListedProvider:
    """Give `entry` the edits of the job, leaving out settings that depend on a provider's kind."""
    followed: ListedProvider = _following(entry, were, are)
    options = {k: v for k, v in entry.shape.options.items() if k not in _OPTIONS_OF_ANY_KIND}
    options |= {k: v for k, v in followed.shape.options.items() if k in _OPTIONS_OF_ANY_KIND}
    image = entry.shape.image and followed.shape.image
    mounts = entry.boot.mounts and followed.boot.mounts
    shape = replace(entry.shape, image=image, options=options)
    return replace(entry, shape=shape, boot=replace(followed.boot, mounts=mounts))


def _following(own: Any, were: Sequence[Any], are: Sequence[Any]) -> Any:  # noqa: ANN401
    """Return `own` with each part changed that it shared with all others, and they still share."""
    was_shared = all(value == own for value in were)
    is_shared = all(value == are[0] for value in are)
    if was_shared and is_shared:
        return are[0]
    if isinstance(own, dict):
        keys = own | are[0]
        parts = {
            key: _following(own.get(key), [d.get(key) for d in were], [d.get(key) for d in are])
            for key in keys
        }
        return {key: value for key, value in parts.items() if value is not None}
    if all(isinstance(value, Struct) for value in (own, *were, *are)):
        fields = _following(asdict(own), [*map(asdict, were)], [*map(asdict, are)])
        return replace(own, **{name: fields.get(name) for name in own.__struct_fields__})
    return own
