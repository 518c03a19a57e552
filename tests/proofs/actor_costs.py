"""Times an `ask` of a `ClusterActor` in turns with the method that it calls.

    python -m tests.proofs.actor_costs

The cluster is a real `Cluster` with ten simulated machines and `membership="host"`, with and
without a state file.  Each figure is the median of 21 rounds of 100 requests.  An `ask` may cost at
most twice as much as the method.
"""

import statistics
import sys
import tempfile
import time
from itertools import cycle
from pathlib import Path

from cluster_reconciler import Cluster, ClusterActor, ClusterShape, Group
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.messages import GetStatus, OrderNodes, UpdateDesired
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

NODES, ROUNDS, REQUESTS, RATIO_MAX = 10, 21, 100, 2.0


def workers(**keys):
    group = Group("w", count=NODES, command="serve", provider="memory", **keys)
    return ClusterShape(groups=[group])


def requests_of(cluster, actor):
    """Return each request's name, with a call of its method and an `ask`."""
    # The two shapes differ in a key that restarts no node.
    shapes = cycle([workers(repair_share=0.5), workers()])
    return {
        "status": (lambda: cluster.status(details=False), lambda: actor.ask(GetStatus())),
        "report_ready": (
            lambda: cluster.report_ready("w-0", 1),
            lambda: actor.ask(OrderNodes("ready", ("w-0",), attempt=1)),
        ),
        "update_desired": (
            lambda: cluster.update_desired(next(shapes)),
            lambda: actor.ask(UpdateDesired(next(shapes))),
        ),
    }


def microseconds_per_request(request):
    began = time.perf_counter()
    for _ in range(REQUESTS):
        request()
    return (time.perf_counter() - began) / REQUESTS * 1e6


def measure(store):
    """Print the figures of one cluster, and return the highest ratio."""
    provider, ratios = MemoryProvider(), []
    cluster = Cluster.start(workers(), providers=[provider], membership="host", store=store)
    actor = ClusterActor.start(cluster)
    try:
        until(lambda: len(provider.world.live) == NODES)
        for machine in provider.world.live:
            assert cluster.report_ready(machine.node, machine.attempt)
        cluster.wait_converged(60)
        for name, pair in requests_of(cluster, actor).items():
            rounds = [[*map(microseconds_per_request, pair)] for _ in range(ROUNDS)]
            method, ask = map(statistics.median, zip(*rounds, strict=True))
            ratios.append(ask / method)
            where = "with a store" if store else "in memory"
            print(f"{name}, {where}: {method:.0f} µs, asked {ask:.0f} µs, {ask / method:.2f} times")
    finally:
        actor.stop()
    return max(ratios)


def main():
    parser_of(".actor_costs", __doc__).parse_args()
    with tempfile.TemporaryDirectory() as folder:
        highest = max(measure(None), measure(Path(folder, "store.json")))
    if highest > RATIO_MAX:
        sys.exit(f"an ask costs {highest:.2f} times as much as its method")


if __name__ == "__main__":
    main()
