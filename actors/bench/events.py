"""Measure one event: a node is lost, its lease is destroyed, and the node becomes ready again.

The messages pass through the same actor and host as in production, but in one thread.  `repairs`
measures the same with threads.
"""

from msgspec import Struct

from cluster_reconciler.actors.bench.executors import TakenEffects
from cluster_reconciler.actors.bench.loop import Ready
from cluster_reconciler.actors.bench.production import RESTED, Production, pumped
from cluster_reconciler.actors.bench.replies import replies_to
from cluster_reconciler.actors.bench.stopwatch import percentile, quiet, spread, took
from cluster_reconciler.messages import DestroyLease, LogicalNodeId, SafetyTick


class EventCost(Struct, frozen=True):
    """Times in microseconds of CPU time."""

    median: float
    """Median time from reporting a loss to requesting the destroy."""
    slowest_percent: float
    """The 99th percentile of the same time."""
    repair: float
    """Median time from reporting a loss until the node is ready again, including the time to create
    the replies."""


def event_cost(ready: Ready, *, events: int) -> EventCost:
    """Lose and repair `events` nodes, one after the other, and return the times."""
    production, executors = at_rest(ready)
    dispatched, repaired = [], []
    with quiet():
        for node in spread(ready.state.nodes, events):
            first = took(lambda: lose(production, executors, node))  # noqa: B023  # called at once
            dispatched.append(first)
            repaired.append(first + took(lambda: repair(production, executors)))
    assert all(node.record.ready for node in production.driver.state.nodes.values())
    production.close()
    return EventCost(
        percentile(dispatched, 50), percentile(dispatched, 99), percentile(repaired, 50)
    )


def at_rest(ready: Ready) -> tuple[Production, TakenEffects]:
    """Return a driver for this cluster that has nothing left to do, and its executors."""
    production, executors = pumped(ready.desired.shape, ready=ready), TakenEffects()
    production.connect(executors)
    production.actor.tell(SafetyTick())
    _rest(production, executors)
    production.skip(RESTED)
    _rest(production, executors)
    return production, executors


def lose(production: Production, executors: TakenEffects, node: LogicalNodeId) -> None:
    """Report that the node is lost, and handle messages until the driver requests the destroy."""
    pump = production.actor.pump_one
    production.lose(node)
    while not executors.effects:
        went_on = pump()
        assert went_on, f"{node} is lost, and nothing is done about it"
    assert isinstance(executors.effects[0].command, DestroyLease), executors.effects


def repair(production: Production, executors: TakenEffects) -> None:
    """Answer the driver until the lost node is ready again and stable."""
    _rest(production, executors)
    production.skip(RESTED)
    _rest(production, executors)
    production.clock.skip(RESTED)


def _rest(production: Production, executors: TakenEffects) -> None:
    """Handle messages and answer effects until none are left."""
    while production.actor.pump_one() or executors.effects:
        for effect in executors.take():
            for reply in replies_to(effect):
                production.actor.tell(reply)
