"""No machine is destroyed while its node is wanted, unchanged and alive."""

from cluster_reconciler.actors.driver.guard import InvariantBroken
from cluster_reconciler.decider import BeginDelete, Dispatch
from cluster_reconciler.messages import DestroyLease


class Healthy:
    """Knows which machines these are. A node is alive when it was ready, and neither itself nor the
    swarm nor a direct look at its machine has said that it ended. A listing does not count."""

    def __init__(self, world):
        self._world = world
        self._ready, self._dismissed = set(), set()
        """Attempts that were ready once, and those that are deleted for the shape or an address."""

    def took_in(self, node_id):
        """The driver has taken in something about this node."""
        node = self._world.cluster.state.nodes.get(node_id)
        if node is not None and node.record.ready:
            self._ready.add(self._world.identity(node_id))

    def planned(self, plan, before):
        """A cycle has planned this for the nodes `before`. Raises InvariantBroken."""
        world = self._world
        for action in plan.actions:
            if isinstance(action, BeginDelete):
                node = before[action.node]
                changed = world.wanted.nodes.get(action.node) != node.record.desired
                asked = node.attempt in world.changes.asked
                if changed or asked or world.addresses.outdated(node, before):
                    self._dismissed.add(world.identity(action.node, node.attempt))
            elif isinstance(action, Dispatch):
                command = action.effect.command
                if isinstance(command, DestroyLease):
                    self._may_go(world.machine(command.handle.lease_id))

    def _may_go(self, machine):
        if machine in self._ready - self._dismissed - self._world.told_lost:
            raise InvariantBroken(f"the healthy machine of {machine} is destroyed")
