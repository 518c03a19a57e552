"""The events, warnings and waits of a gang that lacks machines."""

from datetime import datetime, timedelta

from cluster_reconciler.actors.reports.event_kinds import EventKind, News
from cluster_reconciler.actors.reports.waits import ShownWait
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.decider.lives.gathering import (
    ends_at,
    has_given_up,
    limit_of,
)
from cluster_reconciler.decider.notices import GatheringChanged
from cluster_reconciler.decider.state import Gathering
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.messages import LogicalNodeId, RunNodeGroupSpec, WaitKind


def gang_news(change: GatheringChanged, now: datetime) -> News | None:
    """Return the event about a gang that is short of machines, or None if the change is no news.

    For example, the gang may release the machines that it has, ask for them again, or give up.
    """
    old = change.old
    new = change.new
    gang = f"the gang {change.group.group_id}"
    if has_given_up(new):
        if has_given_up(old):
            return None
        return News(EventKind.WARNING, _why_not_whole(new, change.group))
    if new.rounds > old.rounds:
        return News(EventKind.WARNING, _why_released(change))
    if arrived := new.released - old.released:
        why = "the machines that it has just given back are for others first"
        return News(EventKind.PROGRESS, f"{gang} passes on those of {_names(arrived)} too: {why}")
    if old.released and not new.released:
        text = f"{gang} asks again for machines for {_names(old.released)}"
        return News(EventKind.PROGRESS, text)
    if new.is_overlong and not old.is_overlong and (end := ends_at(new, change.group)):
        return _will_release(change, end - now)
    return None


def _why_released(change: GatheringChanged) -> str:
    group = change.group
    pause = change.new.pause
    again = f"in {_about(pause)}" if pause else "when another member has a machine"
    return (
        f"the gang {group.group_id} has lacked machines for {_names(change.lacking)} "
        f"for {format_duration(limit_of(group))} (gather_timeout), so it gives back those of "
        f"{_names(change.new.released)}, and asks for them again {again}; {_way_out(group)}"
    )


def _will_release(change: GatheringChanged, left: timedelta) -> News:
    text = (
        f"the gang {change.group.group_id} lacks machines for {_names(change.lacking)}, and gives "
        f"back those of {_names(change.holding)} in {_about(left)} (gather_timeout)"
    )
    if not change.has_files:
        return News(EventKind.PROGRESS, text)
    lifecycle = change.group.boot.lifecycle
    if lifecycle and lifecycle.outputs:
        lost = "besides `outputs`, only 2 GB of the files there move to the next machines"
    else:
        lost = "it has no `outputs`, so the files there are lost then"
    return News(EventKind.WARNING, f"{text}; {lost}; raise gather_timeout if you need them all")


def gang_warnings(state: ClusterState, desired: ExpandedShape) -> tuple[str, ...]:
    """Return a warning for each gang that has given up its machines because it could not get enough
    of them.

    A gang is a group whose nodes must all start together.
    """
    failing = (
        (name, gathering) for name, gathering in state.gatherings.items() if gathering.rounds
    )
    return tuple(
        _why_not_whole(gathering, desired.lives[name])
        for name, gathering in sorted(failing)
        if name in desired.lives
    )


def _why_not_whole(gathering: Gathering, group: RunNodeGroupSpec) -> str:
    name, times = group.group_id, "once" if gathering.rounds == 1 else f"{gathering.rounds} times"
    text = f"the gang {name} could not get all its machines, and gave the others back ({times})"
    if has_given_up(gathering):
        text += f"; it rents no more until `restart {name}` or a change of the group"
    return f"{text}; {_way_out(group)}"


def _way_out(group: RunNodeGroupSpec) -> str:
    return (
        f"lower count if {group.count} machines at once are more than the provider or your limit "
        "allows, or raise gather_timeout if they only come slowly"
    )


def wait_of_released(gathering: Gathering, group: RunNodeGroupSpec, lacking: str) -> ShownWait:
    """Return what a node is waiting for after its gang has made it give up its machine.

    A gang is a group whose nodes must start together.  If some of them get no machine, the others
    release theirs.  `lacking` has the names of those that got none, and `gathering` is the gang's
    retry state.
    """
    if has_given_up(gathering):
        return ShownWait(
            f"`restart {group.group_id}`: its gang has rented machines in vain too often"
        )
    if gathering.pause is None:
        text = f"its gang: {lacking} must get a machine before it rents one again"
        return ShownWait(text, None, WaitKind.GANG)
    until = ends_at(gathering, group)
    return ShownWait("its gang's next try to get all its machines", until, WaitKind.GANG)


def _names(nodes: frozenset[LogicalNodeId]) -> str:
    return listed(sorted(nodes, key=lambda node: (len(node), node)))


def _about(time: timedelta) -> str:
    return format_duration(timedelta(seconds=max(1, round(time.total_seconds()))))
