"""What a plan can say about nodes that name other nodes.  It cannot know their addresses."""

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
    """Return the wave, from 0, in which each new machine is made: after the node's old machine is
    gone, and after the machines of the nodes that it names."""
    waves = {n.node: int(n.change == "replaced") for n in nodes if n.change in _NEW}
    names = {group.group_id: group.waits_for for group in groups}
    pairs = [(n, o) for n in waves for o in names[group_of(n)] if o != n and o in waves]
    while later := {n: waves[other] + 1 for n, other in pairs if waves[n] <= waves[other]}:
        waves |= later
    return waves


def address_lines(group: GroupPlan, fate: NodeChange) -> Iterator[str]:
    """Say what the named nodes mean for the group's nodes with this change."""
    if fate in _NEW and group.waits_for:
        yield printable(f"    started after {', '.join(group.waits_for)}")
    if fate == "kept" and group.may_restart_with:
        names = " or ".join(group.may_restart_with)
        # With the group, because `up --watch` leaves out the line of kept nodes above it.
        yield printable(f"    group {group.group_id} restarts if {names} gets another address")


_NEW = ("added", "replaced")
