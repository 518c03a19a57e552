"""The events, warnings and waits of a gang that lacks machines."""

from collections.abc import Iterator
from datetime import datetime, timedelta

from cluster_reconciler.actors.reports.event_kinds import EventKind
from cluster_reconciler.actors.reports.waits import ShownWait
from cluster_reconciler.actors.system.text import listed
from cluster_reconciler.decider import ClusterState, ExpandedShape
from cluster_reconciler.decider.lives.gathering import (
    ends_at,
    has_given_up,
    limit_of,
    members_with,
)
from cluster_reconciler.decider.lives.groups import Condition, Groups
from cluster_reconciler.decider.state import Gathering
from cluster_reconciler.executors.durations import format_duration
from cluster_reconciler.messages import LogicalNodeId, RunNodeGroupSpec, WaitKind

News = tuple[EventKind, str]


def gang_news(
    old: Gathering, new: Gathering, group: RunNodeGroupSpec, groups: Groups, now: datetime
) -> Iterator[News]:
    """Yield events about a gang (a group whose nodes must start together) that is short of
    machines.

    For example, the gang may release the machines that it has, ask for them again, or give up.
    `old` and `new` are its progress before and after the latest update.
    """
    gang, name = f"the gang {group.group_id}", group.group_id
    if has_given_up(new):
        if not has_given_up(old):
            yield EventKind.WARNING, _why_not_whole(new, group)
    elif new.rounds > old.rounds:
        again = f"in {_about(new.pause)}" if new.pause else "when another member has a machine"
        lacking = members_with(Condition.LACKS, name, groups)
        text = (
            f"{gang} has lacked machines for {_names(lacking)} "
            f"for {format_duration(limit_of(group))} (gather_timeout), so it gives back those of "
            f"{_names(new.released)}, and asks for them again {again}; {_way_out(group)}"
        )
        yield EventKind.WARNING, text
    elif arrived := new.released - old.released:
        why = "the machines that it has just given back are for others first"
        yield EventKind.PROGRESS, f"{gang} passes on those of {_names(arrived)} too: {why}"
    elif old.released and not new.released:
        yield EventKind.PROGRESS, f"{gang} asks again for machines for {_names(old.released)}"
    elif new.is_overlong and not old.is_overlong and (end := ends_at(new, group)):
        lacking = members_with(Condition.LACKS, name, groups)
        holding = members_with(Condition.HOLDS, name, groups)
        text = (
            f"{gang} lacks machines for {_names(lacking)}, and gives back those of "
            f"{_names(holding)} in {_about(end - now)} (gather_timeout)"
        )
        if groups.count(name, Condition.HAS_FILES):
            lifecycle = group.boot.lifecycle
            lost = (
                "besides `outputs`, only 2 GB of the files there move to the next machines"
                if lifecycle and lifecycle.outputs
                else "it has no `outputs`, so the files there are lost then"
            )
            yield EventKind.WARNING, f"{text}; {lost}; raise gather_timeout if you need them all"
        else:
            yield EventKind.PROGRESS, text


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
