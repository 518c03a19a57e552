"""Changes that go a few at a time, restarts and stops: how a life gets them, and what must hold."""

from msgspec.structs import replace

from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.decider import BeginDelete
from cluster_reconciler.messages import OrderNodes


def with_changes(life, chance):
    """Most groups get `max_unavailable`, and orders follow half of the moves."""

    def limited(shape, key):
        groups = (
            replace(g, max_unavailable=chance.pick(f"{key}/{g.group_id}/most", (None, 1, 1, 2)))
            for g in shape.groups
        )
        return replace(shape, groups=tuple(groups))

    moves = []
    for move in life.moves:
        values, name = move.values, f"{move.name}o"
        if move.kind in ("reshape", "and back"):
            values = limited(values[0], move.name), *values[1:]
        moves.append(replace(move, values=values))
        if chance.hit(name, 500):
            verb = chance.pick(f"{name}/verb", ("restart", "restart", "stop", "start"))
            whom = chance.pick(f"{name}/whom", ("a", "a", "b", "a-0", "a-1", "b-0"))
            moves.append(replace(move, name=name, kind="order", values=(verb, whom)))
    return replace(life, shape=limited(life.shape, "shape"), moves=tuple(moves))


def start_named_nodes(world):
    """Others would wait for them for ever."""
    while named := world.wanted.named_by.keys() & world.wanted.stopped.keys():
        world.cluster.tell(OrderNodes("start", tuple(sorted(named))))
        world.settle()


class Changes:
    """Judges by the orders that were given, not by what the shape noted of them."""

    def __init__(self, world):
        self._world = world
        self._stopped = set()
        self.asked = set()
        """The attempts whose restart was asked for."""

    def handled(self, message):
        """The wanted nodes are those of the groups that nobody has stopped."""
        groups = self._world.cluster.desired.groups
        every = {f"{g.group_id}-{index}": g.group_id for g in groups for index in range(g.count)}
        self._stopped &= every.keys()
        if isinstance(message, OrderNodes):
            meant = {node for node, group in every.items() if {node, group} & {*message.names}}
            if message.verb == "stop":
                self._stopped |= meant
            elif message.verb == "start":
                self._stopped -= meant
            else:
                nodes = self._world.cluster.state.nodes
                self.asked |= {nodes[node].attempt for node in meant & nodes.keys()}
        if wrong := self._world.wanted.nodes.keys() ^ (every.keys() - self._stopped):
            raise InvariantBroken(f"stopped or started without an order: {sorted(wrong)}")

    def planned(self, plan, before):
        """No cycle takes down more running nodes than their group allows."""
        going = {action.node for action in plan.actions if isinstance(action, BeginDelete)}
        for group in self._world.cluster.desired.groups if going else ():
            wanted = {f"{group.group_id}-{index}" for index in range(group.count)} - self._stopped
            ready = {node for node in wanted & before.keys() if before[node].record.ready}
            down = wanted - (ready - going)
            if group.max_unavailable is None:
                down = {node for node in ready & going if self._is_as_wanted(node, before)}
            if ready & going and len(down) > (group.max_unavailable or 1):
                raise InvariantBroken(f"too many are down for a change: {sorted(down)}")

    def _is_as_wanted(self, node, nodes):
        same = nodes[node].record.desired == self._world.wanted.nodes[node]
        return same and not self._world.addresses.outdated(nodes[node], nodes)
