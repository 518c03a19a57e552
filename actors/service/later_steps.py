"""Refuses a group that its scheduler would never start, if that would show after the user has left.

A step with `after` asks for its machines that late.  Any other group asks at once, but the answer
is late if the scheduler's queue is seldom listed.  The provider knows which groups need the check.
"""

from collections import Counter
from collections.abc import Iterable, Sequence

from cluster_reconciler.actors.control.errors import RequestRefused
from cluster_reconciler.actors.store.file import Stored
from cluster_reconciler.executors.capabilities import by_kind
from cluster_reconciler.executors.provider import Provider
from cluster_reconciler.messages import ClusterShape, RunNodeGroupSpec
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
    before = {group.group_id: group.shape for group in running.groups}
    changed = (group for group in new.groups if group.shape != before.get(group.group_id))
    _check((group for group in changed if group.count), providers)


def _check_any_starts(first: Sequence[RunNodeGroupSpec], providers: Sequence[Provider]) -> None:
    """Refuse a start in which no first step could get a machine, as a watching reconciler would."""
    checks = by_kind(providers, lambda can: can.why_never_starts_unwatched)
    refusal = ""
    for group in first:
        why = checks[group.provider](group) if group.provider in checks else ""
        if not why:
            return
        refusal = f"group {group.group_id} would get no machine: {why}"
    if refusal:
        raise RequestRefused(refusal)


def _check(groups: Iterable[RunNodeGroupSpec], providers: Sequence[Provider]) -> None:
    checks = by_kind(providers, lambda can: can.why_never_starts)
    for group in groups:
        if group.provider in checks and (why := checks[group.provider](group)):
            raise RequestRefused(f"group {group.group_id} would get no machine: {why}")
