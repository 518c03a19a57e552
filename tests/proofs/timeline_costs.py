"""Measures the time and memory of `trace --timeline`, in turns with `replay` of the same trace.

python -m tests.proofs.timeline_costs [--messages N]

A test cluster records each trace.  In the first two, the nodes of a service keep being lost.  In
the third, a service keeps getting new nodes under new names, and the old ones are removed.

Each command is a process of its own.  The time is the median of three CPU times, and the memory is
the peak resident size.  A trace with a quarter of the messages shows whether the memory grows.
"""

import subprocess
import sys
import tempfile
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median

from cluster_reconciler.actors.testing.record import RecordedCluster
from cluster_reconciler.actors.testing.words import NO_JITTER, group, shape
from cluster_reconciler.messages import NodeLost, StartBootstrap, SwactorJoined
from tests.kits.driver.replies import (
    simulated_outcome,
    simulated_session_id,
)
from tests.proofs.command_line import parser_of

ROUNDS, TO_REPLAY_MAX = 3, 2
# A process inherits the peak memory of its parent, so a small one starts the command.
MEASURED = """import resource, subprocess, sys
subprocess.run([sys.executable, "-m", "cluster_reconciler", *sys.argv[1:]], check=True, capture_output=True)
used = resource.getrusage(resource.RUSAGE_CHILDREN)
print(used.ru_utime + used.ru_stime, used.ru_maxrss / 1024)"""


def answer_all(cluster, effects):
    while effects:
        effect = effects.pop()
        cluster.succeed(effect, simulated_outcome(effect))
        if isinstance(effect.command, StartBootstrap):
            joined = SwactorJoined(simulated_session_id(effect), f"swactor-{effect.node}")
            cluster.observe(effect.node, effect.operation.attempt, joined)
        effects += cluster.advance(0.01) + cluster.drive()


def lose_a_node(cluster, turn):
    name = f"g-{turn % len(cluster.expanded.nodes)}"
    cluster.observe(name, cluster.state.nodes[name].attempt, NodeLost("its power failed"))


def rename_the_group(cluster, turn):
    cluster.update_desired(shape(group(f"g{turn}", 100), generation=turn + 2))


def record(nodes, disturb, log, messages):
    cluster = RecordedCluster(shape(group(count=nodes)), retry=NO_JITTER, check_invariants=False)
    cluster.record(log)
    for turn in count():
        for _ in range(2):
            answer_all(cluster, cluster.drive() + cluster.advance(120))
        if cluster.handled >= messages:
            return cluster.handled
        disturb(cluster, turn)
    raise AssertionError


def measure(*words):
    """The command's CPU seconds, and its peak memory in MB."""
    printed = subprocess.check_output([sys.executable, "-c", MEASURED, *words])
    return tuple(map(float, printed.split()))


TRACES = {
    "2 nodes": partial(record, 2, lose_a_node),
    "100 nodes": partial(record, 100, lose_a_node),
    "100 nodes with new names": partial(record, 100, rename_the_group),
}


def main():
    parser = parser_of(".timeline_costs", __doc__)
    parser.add_argument("--messages", type=int, default=100_000)
    messages, worst = parser.parse_args().messages, 0
    for name, write in TRACES.items():
        with tempfile.TemporaryDirectory() as folder:
            log, short, drawn = (Path(folder, file) for file in ("long", "short", "timeline"))
            handled = write(log, messages)
            write(short, messages // 4)
            _, short_memory = measure("trace", short, "--timeline", drawn)
            turns = [
                (*measure("replay", log), *measure("trace", log, "--timeline", drawn))
                for _ in range(ROUNDS)
            ]
            replay, _, timeline, memory = map(median, zip(*turns, strict=True))
            worst = max(worst, timeline / replay)
            print(
                f"{name}, {handled} messages: timeline {timeline:.1f} s, replay {replay:.1f} s, "
                f"ratio {timeline / replay:.2f}; {memory:.0f} MB, and {short_memory:.0f} MB for a "
                f"quarter; the file has {drawn.stat().st_size / 1e6:.0f} MB",
                flush=True,
            )
    return 0 if worst <= TO_REPLAY_MAX else 1


if __name__ == "__main__":
    sys.exit(main())
