"""Notices when a node begins to wait, or waits for another cause."""

from collections.abc import Collection
from itertools import chain

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.reports.node_waits import ORDINARY_STEPS, NodeWait
from cluster_reconciler.decider.state import DESTROYED
from cluster_reconciler.decider.waits import Wait, WaitCauses, shared_causes
from cluster_reconciler.messages import LogicalNodeId, NodeAttemptId

_NO_WAIT = None, None


class WaitWatcher:
    """Reports each change of a node's wait once.  Use it only in the driver's thread.

    It examines only the nodes that the planner has examined, so its cost does not grow with the
    number of nodes that go on waiting.
    """

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._waits: dict[LogicalNodeId, tuple[NodeAttemptId | None, Wait | None]] = {}
        self._decided: Collection[LogicalNodeId] = ()
        self._shared: object = None
        """The latest `shared_causes`.  When they change, all waiting nodes are examined."""
        self._with_steps = False

    def changes(self, *, with_steps: bool) -> list[NodeWait]:
        """Return the waits that have begun, changed or ended in the latest planning cycle.

        Without `with_steps`, the `ORDINARY_STEPS` count as no wait, which saves most of the work.
        When `with_steps` is turned on, all present waits are returned again.
        """
        driver, waits = self._driver, self._waits
        planner, nodes = driver.planning, driver.state.nodes
        if planner.decided is self._decided:
            return []
        names = self._decided = planner.decided
        if with_steps and not self._with_steps:
            names = dict.fromkeys(chain(driver.desired.nodes, driver.desired.stopped, nodes, waits))
            self._waits = dict.fromkeys(waits, _NO_WAIT)
        elif waits and not driver.queued and (driver.desired.lives or driver.desired.shape.budget):
            shared = shared_causes(driver.state, driver.desired, driver.now, planner)
            if shared != self._shared:
                names, self._shared = dict.fromkeys(chain(names, waits)), shared
        self._with_steps = with_steps
        # Leave out the nodes that a queued cycle will examine again, since they are moving on.
        moving, examined = planner.undecided if driver.queued else (), []
        for name in names:
            if name in moving:
                continue
            node = nodes.get(name)
            is_plain = node is not None and (node.pending or node.record.ready)
            if with_steps or not is_plain or name in waits or name in planner.waiting:
                examined.append(name)
        return self._examine(examined) if examined else []

    def _examine(self, names: Collection[LogicalNodeId]) -> list[NodeWait]:
        """Find the present wait of each node, and return those that differ from the last."""
        driver, changes = self._driver, []
        state, now, planner = driver.state, driver.now, driver.planning
        causes = WaitCauses(state, driver.desired, now, planner, driver.host_judges)
        for name in names:
            before = self._waits.get(name, _NO_WAIT)
            wait = causes.wait_of(name, before[1])
            if wait is None or (not self._with_steps and wait.cause in ORDINARY_STEPS):
                if self._waits.pop(name, None):
                    changes.append(NodeWait(now, name, before[0], None))
                continue
            node, attempt, provider = state.nodes.get(name), None, None
            if node is not None and node.record.stage is not DESTROYED:
                attempt, provider = node.attempt, node.record.desired.provider
            if before != (attempt, wait):
                self._waits[name] = attempt, wait
                changes.append(NodeWait(now, name, attempt, *wait, provider))
        return changes
