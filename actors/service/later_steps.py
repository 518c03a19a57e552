"""Refuses a group that its scheduler would never start, if that would show after the user has left.

A step with `after` asks for its machines that late.  Any other group asks at once, but the answer
is late if the scheduler's queue is seldom listed.  The provider knows which groups need the check.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import ClusterShape, DesiredNodeShape, RunNodeGroupSpec
from cluster_reconciler.messages.addresses import group_of


def check_start(shape: ClusterShape, providers: Sequence[Provider], stored: Stored | None) -> None:
    """Raise RequestRefused if a group that has work left could never get a machine."""
    resting = stored.resting if stored else ()
    done = Counter(group_of(job.node) for job in resting if job.life and job.life.has_succeeded)
    unfinished = [group for group in shape.groups if group.count > done[group.group_id]]
    _check(unfinished, providers)
    _check_any_starts([group for group in unfinished if not group.after], providers)


def check_change(new: ClusterShape, running: ClusterShape, providers: Sequence[Provider]) -> None:
    """Raise RequestRefused if a group asks anew for a machine that it could never get."""
    before = {group.group_id: _machines_of(group) for group in running.groups}
    changed = (group for group in new.groups if _machines_of(group) != before.get(group.group_id))
    _check((group for group in changed if group.count), providers)


def _machines_of(group: RunNodeGroupSpec) -> list[DesiredNodeShape]:
    return [alone.shape for alone in group.on_each_provider()]


def _check_any_starts(first: Sequence[RunNodeGroupSpec], providers: Sequence[Provider]) -> None:
    """Refuse a start in which no first step could get a machine, as a watching reconciler would."""
    checks = by_kind(providers, lambda can: can.why_never_starts_unwatched)
    refusal = ""
    for group in first:
        why = _why_never(group, checks)
        if not why:
            return
        refusal = f"group {group.group_id} would get no machine: {why}"
    if refusal:
        raise RequestRefused(refusal)


def _why_never(
    group: RunNodeGroupSpec, checks: Mapping[str, Callable[[RunNodeGroupSpec], str]]
) -> str:
    """Return why none of the group's providers would ever start it, or "" if one may."""
    if not all(name in checks for name in group.provider_names):
        return ""
    reasons = [checks[alone.provider](alone) for alone in group.on_each_provider()]
    return "\n".join(reasons) if all(reasons) else ""


def _check(groups: Iterable[RunNodeGroupSpec], providers: Sequence[Provider]) -> None:
    checks = by_kind(providers, lambda can: can.why_never_starts)
    for group in groups:
        if why := _why_never(group, checks):
            raise RequestRefused(f"group {group.group_id} would get no machine: {why}")
