"""Refuses a group that its scheduler would never start, if that would show after the user has left.

A step with `after` asks for its machines that late.  Any other group asks at once, but the answer
is late if the scheduler's queue is seldom listed.  The provider knows which groups need the check.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from cluster_reconciler.actors.runs.control.errors import RequestRefused
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.executors.capabilities import capabilities_by_kind
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import ClusterShape, DesiredNodeShape, RunNodeGroupSpec
from cluster_reconciler.messages.addresses import group_of


def refuse_unstartable_run(
    shape: ClusterShape, providers: Sequence[Provider], stored: Stored | None
) -> None:
    """Raise RequestRefused if a group that has work left could never get a machine."""
    resting = stored.resting if stored else ()
    done = Counter(group_of(job.node) for job in resting if job.life and job.life.has_succeeded)
    unfinished = [group for group in shape.groups if group.count > done[group.group_id]]
    _refuse_unstartable_groups(unfinished, providers)
    _refuse_if_none_can_start([group for group in unfinished if not group.after], providers)


def refuse_unstartable_edit(
    new: ClusterShape, running: ClusterShape, providers: Sequence[Provider]
) -> None:
    """Raise RequestRefused if a new or edited group asks for a machine that it could never get."""
    before = {group.group_id: _machine_settings_of(group) for group in running.groups}
    changed = (
        group for group in new.groups if _machine_settings_of(group) != before.get(group.group_id)
    )
    _refuse_unstartable_groups((group for group in changed if group.count), providers)


def _machine_settings_of(group: RunNodeGroupSpec) -> list[DesiredNodeShape]:
    """Return the settings of the machine that the group requests from each of its providers."""
    return [alone.shape for alone in group.on_each_provider()]


def _refuse_if_none_can_start(
    first: Sequence[RunNodeGroupSpec], providers: Sequence[Provider]
) -> None:
    """Raise RequestRefused if none of the groups that start first could ever get a machine."""
    checks = capabilities_by_kind(providers, lambda can: can.why_never_starts_unwatched)
    refusal = ""
    for group in first:
        why = _why_never_starts(group, checks)
        if not why:
            return
        refusal = f"group {group.group_id} would get no machine: {why}"
    if refusal:
        raise RequestRefused(refusal)


def _why_never_starts(
    group: RunNodeGroupSpec, checks: Mapping[str, Callable[[RunNodeGroupSpec], str]]
) -> str:
    """Return why none of the group's providers would ever start it, or "" if one may."""
    if not all(name in checks for name in group.provider_names):
        return ""
    reasons = [checks[alone.provider](alone) for alone in group.on_each_provider()]
    return "\n".join(reasons) if all(reasons) else ""


def _refuse_unstartable_groups(
    groups: Iterable[RunNodeGroupSpec], providers: Sequence[Provider]
) -> None:
    """Raise RequestRefused if the providers say that one of `groups` can never get a machine."""
    checks = capabilities_by_kind(providers, lambda can: can.why_never_starts)
    for group in groups:
        if why := _why_never_starts(group, checks):
            raise RequestRefused(f"group {group.group_id} would get no machine: {why}")
