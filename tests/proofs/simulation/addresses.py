"""Nodes that name other nodes: how a life gets them, and what must hold for them."""

from msgspec.structs import replace

from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.decider import Dispatch
from cluster_reconciler.messages import HostEndpoint, StartBootstrap


def with_references(life, chance):
    """Groups name the last node of earlier groups, and their own first one."""

    def named(shape):
        groups = []
        for group in shape.groups:
            name = group.group_id
            nodes = {each.group_id: each.count - 1 for each in groups if each.count} | {name: 0}
            env = {
                other.upper(): f"address:{other}-{index}"
                for other, index in nodes.items()
                if chance.hit(f"{name} names {other}", 400 if other == name else 700)
            }
            groups.append(replace(group, boot=replace(group.boot, env=env)))
        return replace(shape, groups=tuple(groups))

    moves = tuple(
        replace(move, values=(named(move.values[0]), *move.values[1:]))
        if move.kind in ("reshape", "and back")
        else move
        for move in life.moves
    )
    return replace(life, shape=named(life.shape), moves=moves)


class Addresses:
    """Judges by the world's hosts and by what providers were given, not by what the state noted."""

    def __init__(self, world):
        self._world = world
        self._started = set()

    def with_host(self, result):
        if getattr(result.outcome, "endpoint", None) is None:
            return result
        endpoint = HostEndpoint(self._world.host(result.node, result.operation.attempt))
        return replace(result, outcome=replace(result.outcome, endpoint=endpoint))

    def planned(self, plan, before):
        """No node is started before those that it names are ready."""
        for action in plan.actions:
            if isinstance(action, Dispatch) and isinstance(action.effect.command, StartBootstrap):
                node = before[action.node]
                for named in set(_named(node).values()) - {action.node}:
                    if node.attempt not in self._started and self._host(named, before) is None:
                        raise InvariantBroken(f"{action.node} is started before {named} is ready")
                self._started.add(node.attempt)

    def at_rest(self):
        """Every ready node has the present addresses, or waits for its turn to get them."""
        nodes = self._world.cluster.state.nodes
        for node_id, node in nodes.items():
            old = node.record.ready and self.outdated(node, nodes)
            waits = node.record.group_id in self._world.wanted.max_unavailable
            assert not old or (waits and not self._world.cluster.converged), (
                f"{node_id} runs with an old address of {old}"
            )

    def outdated(self, node, nodes):
        """The ready nodes of which this one's command has another address."""
        return [
            named
            for name, named in _named(node).items()
            for context in self._world.contexts[node.record.logical_node_id]
            if context.identity.attempt == node.attempt
            and self._host(named, nodes) not in (None, context.env[name])
        ]

    def _host(self, named, nodes):
        node, spec = nodes.get(named), self._world.wanted.nodes.get(named)
        stays = spec is not None and spec.group_id in self._world.wanted.max_unavailable
        ready = node is not None and node.record.ready and (stays or node.record.desired == spec)
        return self._world.host(named, node.attempt) if ready else None


def _named(node):
    env = node.record.desired.boot.env
    return {name: value.removeprefix("address:") for name, value in env.items()}
