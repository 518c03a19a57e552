"""Tells the laws what the user asks for, and raises what they have found."""

from cluster_reconciler import messages as msg
from cluster_reconciler.actors.driver.guard import InvariantBroken
from tests.proofs.simulation.oracle import Oracle


class JobsOracle(Oracle):
    """With `plans_alone` the laws are still judged, and the decider's invariants are not."""

    def __init__(self, world, *, plans_alone=False):
        super().__init__(world, plans_alone=plans_alone)
        world.begin_trace()

    def check(self):
        self._raise_breach()
        if not self._plans_alone:
            self._at_rest()

    def _handled(self, message):
        world, driver = self._world, self._world.cluster._driver
        nodes = driver.state.nodes
        if isinstance(message, msg.UpdateDesired | msg.Drain):
            world.laws.wants(driver.desired.shape)
        elif isinstance(message, msg.OrderNodes):
            done = {name for name, node in nodes.items() if node.life and node.life.is_done}
            world.laws.ordered(message, done)
        elif isinstance(message, msg.RunPass) and driver.planning.latest is not None:
            world.laws.planned(driver.planning.latest)
        for node_id in driver.touched & nodes.keys():
            world.judge_stop(node_id, nodes[node_id])
        self._raise_breach()
        super()._handled(message)

    def _judge(self, message):
        """The laws for nodes without lives are left to the other scenarios."""

    def _raise_breach(self):
        if self._world.laws.broken:
            raise InvariantBroken(self._world.laws.broken[0])
