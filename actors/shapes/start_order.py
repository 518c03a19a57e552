"""What a plan can say about nodes that wait for others.  It cannot know their addresses."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from cluster_reconciler.actors.shapes.plans import GroupPlan, NodeChange, NodePlan
from cluster_reconciler.actors.system.text import printable
from cluster_reconciler.messages import ClusterShape
from cluster_reconciler.messages.addresses import group_of


def with_named_nodes(
    groups: Sequence[GroupPlan], nodes: Sequence[NodePlan], shape: ClusterShape
) -> tuple[GroupPlan, ...]:
    """Return the groups with the nodes that they name, and those of them that may move."""
    names: dict[str, list[str]] = {
        group: sorted({node for _, node in pairs}) for group, pairs in shape.references().items()
    }
    moving = {node.node for node in nodes if node.change == "replaced"}
    named = {node for each in names.values() for node in each}
    while more := {n for n in named - moving if moving.intersection(names.get(group_of(n), ()))}:
        moving |= more
    return tuple(
        replace(
            group,
            waits_for=(its := tuple(names.get(group.group_id, ()))),
            may_restart_with=tuple(node for node in its if node in moving and group.counts.kept),
        )
        for group in groups
    )


def create_waves(groups: Sequence[GroupPlan], nodes: Sequence[NodePlan]) -> dict[str, int]:
    """Return the wave, from 0, in which each new machine is made or a command is restarted: after
    the node's old machine is gone, after the nodes that it names, and after the jobs in `after`."""
    starting = [node for node in nodes if node.change in _NEW or node.restarted]
    waves = {node.node: int(node.change == "replaced") for node in starting}
    plans = {group.group_id: group for group in groups}
    pairs = [(n, o) for n in waves for o in plans[group_of(n)].waits_for if o != n and o in waves]
    steps = [node for node in starting if plans[node.group_id].after]
    while True:
        later = {n: waves[other] + 1 for n, other in pairs if waves[n] <= waves[other]}
        last: dict[str, int] = {}
        for node in starting if steps else ():
            last[node.group_id] = max(last.get(node.group_id, 0), waves[node.node])
        for node in steps:
            wave = max(last.get(job, -1) for job in plans[node.group_id].after) + 1
            if wave > later.get(node.node, waves[node.node]):
                later[node.node] = wave
        if not later:
            return waves
        waves |= later


def address_lines(group: GroupPlan, fate: NodeChange) -> Iterator[str]:
    """Say what the named nodes and jobs mean for the group's nodes with this change."""
    if fate in _NEW and group.waits_for:
        yield printable(f"    started after {', '.join(group.waits_for)}")
    if (fate in _NEW or (fate == "kept" and group.restarted)) and group.after:
        yield printable(f"    started after the success of {', '.join(group.after)}")
    if fate == "kept" and not group.restarted and group.may_restart_with:
        names = " or ".join(group.may_restart_with)
        # With the group, because `up --watch` leaves out the line of kept nodes above it.
        yield printable(f"    group {group.group_id} restarts if {names} gets another address")


_NEW = ("added", "replaced")
