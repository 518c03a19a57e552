"""What belongs to the program may block: the cluster goes on without it."""

import threading

import loguru

from cluster_reconciler.actors.swarm.listener import SwarmListener
from cluster_reconciler.executors.log import logger
from tests.kits.log_kit import SECONDS_MAX
from tests.kits.runtime.cluster_kit import nodes, start
from tests.kits.waiting import until


def test_a_cluster_runs_answers_and_drains_while_a_sink_blocks():
    # given a sink that has blocked with the cluster's first message
    reached, free, lines = threading.Event(), threading.Event(), []

    def sink(line):
        reached.set()
        assert free.wait(SECONDS_MAX)
        lines.append(line)

    number = loguru.logger.add(sink, level="TRACE", format="{message}")
    try:
        with start(count=2) as cluster:
            assert reached.wait(SECONDS_MAX)

            # then the cluster starts its nodes, answers, takes a new shape and drains
            assert cluster.wait_converged(timeout=SECONDS_MAX).converged
            cluster.update_desired(nodes(3, generation=2))
            assert len(cluster.wait_converged(timeout=SECONDS_MAX).nodes) == 3
        assert not lines

        # and the sink gets all of it when it goes on
        free.set()
        assert logger.complete(SECONDS_MAX)
        assert lines[-1] == "0 nodes are running (generation 3)\n"
    finally:
        free.set()
        logger.complete(SECONDS_MAX)
        loguru.logger.remove(number)


def test_a_cluster_goes_on_while_the_programs_swarm_blocks():
    # given a swarm that blocks when an attempt is over
    reached, free, retired = threading.Event(), threading.Event(), []

    class Swarm(SwarmListener):
        def retire(self, identity):
            reached.set()
            assert free.wait(SECONDS_MAX)
            super().retire(identity)
            retired.append(identity.node)

    with start(count=3, swarm=Swarm()) as cluster:
        cluster.wait_converged(timeout=SECONDS_MAX)

        # when nodes are stopped
        for generation, count in ((2, 2), (3, 1)):
            cluster.update_desired(nodes(count, generation))
            assert cluster.wait_converged(timeout=SECONDS_MAX).generation == generation
        assert reached.wait(SECONDS_MAX)
        assert not retired

        # then the swarm hears of each when it goes on
        free.set()
        until(lambda: retired == ["g-2", "g-1"], "both nodes are retired")
