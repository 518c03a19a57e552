"""Lives of a driver as in production: only the safety tick compares its plans with the full ones.

    python -m tests.proofs.unwatched_lives     # exits with 1 when a plan differed, or one is not converged

Whatever can make a kept decision wrong happens in them.
"""

import sys

from loguru import logger

from cluster_reconciler.actors.driver.planning import SelfCheckingPlanner
from cluster_reconciler.actors.testing.world import SteppingWorld
from cluster_reconciler.decider import RetryPolicy
from cluster_reconciler.decider.state import ATTEMPT_ID_MAX
from tests.kits.decider.decider_words import group, shape
from tests.kits.driver.planning_counts import compared_by, planning_of
from tests.kits.internals import drop_wake_timer


class Unwatched(SteppingWorld):
    """A world whose driver compares plans after safety ticks alone."""

    def __init__(self, wanted, *, first_attempt=1):
        self.deaf_to = ()
        """The nodes of which the driver hears nothing."""
        retry = RetryPolicy(jitter=0.0)
        super().__init__(wanted, retry=retry, safety_tick=30.0, first_attempt=first_attempt)
        driver = self.cluster._driver
        driver._guard = None
        driver.planning = SelfCheckingPlanner(driver._report_plan_mismatch)

    def deliver(self, message):
        if message.node not in self.deaf_to:
            super().deliver(message)

    def steps(self, count):
        """A safety tick's time passes at once, as for a machine that is suspended: a wrong deadline
        would spin until the tick, which in stepped time never comes. Every second time the driver's
        own timer is lost, so that only the tick makes a cycle."""
        for number in range(count):
            if number % 2 == 0:
                drop_wake_timer(self.cluster)
            self.sleep(31)

    def want(self, *what):
        self.cluster.update_desired(wanted(*what))


def wanted(generation, count, command="", in_flight=1):
    groups = [group(count=count, command=command)]
    return shape(*groups, generation=generation, limits={"memory": in_flight})


def eventful():
    """A backoff, a place that frees, a late join, answers that never come, another limit, another
    spec, losses, a smaller shape."""
    world = Unwatched(wanted(1, 3))
    world.provider.script.create("g-0").refuse("sold out", times=2)
    world.provider.auto_join = False
    world.steps(4)
    for identity in sorted(world.live):
        world.provider.join(identity)
    world.provider.auto_join = True
    world.steps(4)
    world.want(2, 6, "", 3)
    world.deaf_to = [f"g-{number}" for number in range(6)]
    world.steps(6)
    world.deaf_to = ()
    world.steps(8)
    world.want(3, 6, "another", 3)
    world.steps(12)
    for node_id in sorted(world.ready)[:2]:
        world.lose(node_id)
    world.steps(4)
    world.want(4, 2, "another")
    world.steps(12)
    return world


def short_of_ids():
    """There are four attempts for six nodes, then only two nodes are wanted."""
    world = Unwatched(wanted(1, 6, in_flight=6), first_attempt=ATTEMPT_ID_MAX - 4)
    world.steps(4)
    world.want(2, 2)
    world.steps(4)
    return world


def giving_way():
    """A cancel that has failed waits for the place of one that hangs, and gives way meanwhile."""
    world = Unwatched(wanted(1, 2))
    world.provider.auto_join = False
    world.steps(4)
    world.provider.script.cancel("g-0").refuse("no")
    world.deaf_to = ("g-1",)
    world.want(2, 0)
    world.steps(5)
    world.deaf_to, world.provider.auto_join = (), True
    world.steps(8)
    world.want(3, 2)
    world.steps(8)
    return world


LIVES = (eventful, short_of_ids, giving_way)


def main():
    logger.disable("cluster_reconciler")
    good = True
    for life in LIVES:
        world = life()
        compared = compared_by(planning_of(world.cluster))
        print(f"{life.__name__}: {compared}")
        print("".join(e.text for e in world.cluster.events if e.text.startswith("a defect: ")))
        good = good and compared.differences == 0 and world.cluster.converged
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
