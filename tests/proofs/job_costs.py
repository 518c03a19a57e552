"""Measures what jobs cost, and fails if a figure misses its aim.  Run it on a quiet machine.

    python -m tests.proofs.job_costs [gang] [planning]

gang      From the end of the backoff until all three commands of a local gang run again.
planning  The driver's CPU time for one ended command, in a small and a large cluster.  There are
          no processes: each effect is answered at once.
"""

import os
import signal
import statistics
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path

from loguru import logger
from msgspec.structs import replace

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider, RetryPolicy
from cluster_reconciler.messages import (
    BootSpec,
    CommandEnded,
    EndCause,
    Lifecycle,
    LifeEnd,
    NodeObserved,
    SafetyTick,
)
from tests.kits.driver.loop import DriverLoop
from tests.kits.driver.replies import shape_of, simulated_success_replies
from tests.kits.stopwatch import gc_disabled
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

GANG_SECONDS_MAX, PLANNING_TIMES_MAX = 2, 2
"""The second is "flat": a large state misses the caches more often."""
BACKOFF, GANG_SIZE, PARALLEL = 1.0, 4, 8


def verdict(is_met):
    return "met" if is_met else "MISSED"


def gang(folder, options):
    """The backoff is counted from the kill, so the time to notice the failure is included."""
    starts, seconds = folder / "starts", []
    starts.touch()
    command = f"echo $RANK $(date +%s.%N) >> {starts}; read _ < {folder}/crash-$RANK; exit 1"
    for rank in range(3):
        os.mkfifo(folder / f"crash-{rank}")
    ranks = Group(
        "rank", count=3, command=command, restart="on-failure", together=True,
        retries=options.rounds,
    )  # fmt: skip
    delay = timedelta(seconds=BACKOFF)
    retry = RetryPolicy(initial_delay=delay, max_delay=delay, jitter=0.0)
    shape, store = ClusterShape(groups=[ranks]), folder / "store.json"
    with Cluster.start(shape, providers=[ProcessProvider()], retry=retry, store=store) as cluster:
        for done in range(1, options.rounds + 1):
            cluster.wait_converged(60)
            crashed = time.time()
            (folder / f"crash-{done % 3}").write_text("\n")
            until(lambda: starts.read_text().count("\n") == 3 * (done + 1), "all run again")
            last = max(float(line.split()[1]) for line in starts.read_text().splitlines())
            seconds.append(last - crashed - BACKOFF)
    is_met = max(seconds) <= GANG_SECONDS_MAX
    print(
        f"a gang of three runs again {statistics.median(seconds):.2f} s after its backoff (median "
        f"of {len(seconds)}, at most {max(seconds):.2f} s); aim {GANG_SECONDS_MAX} s: {verdict(is_met)}"
    )
    return is_met


def job_shapes(nodes):
    """By name: the shape, and the exit code of the commands that end."""
    shape = shape_of(1, in_flight=nodes)

    def of(groups, count, together=False, parallel=None):
        lifecycle = Lifecycle(restart="on-failure", together=together)
        boot = BootSpec(start_swactor_command="work", lifecycle=lifecycle)
        one = replace(shape.groups[0], count=count, boot=boot, parallel=parallel)
        return replace(shape, groups=tuple(replace(one, group_id=f"g{n}") for n in range(groups)))

    return {
        "one job group, all running": (of(1, nodes), 0),
        f"a sweep with parallel = {PARALLEL}": (of(1, nodes, parallel=PARALLEL), 0),
        f"gangs of {GANG_SIZE}": (of(nodes // GANG_SIZE, GANG_SIZE, together=True), 1),
    }


def microseconds_of_an_end(shape, code, events):
    """The medians until the first effects are dispatched, and until all that follows is done."""
    loop, firsts, wholes = DriverLoop(shape), [], []
    loop.converge_in_batches(SafetyTick())
    nodes = loop.driver.state.nodes
    with gc_disabled():
        for turn in range(events):
            group = shape.groups[turn * len(shape.groups) // events].group_id
            running = (n for n in nodes.values() if n.record.group_id == group and n.record.ready)
            node = next(running)
            end = LifeEnd(node.life.number, EndCause.EXIT, f"exited with code {code}", code)
            report = CommandEnded(node.record.bootstrap.session_id, end)
            spent = loop.time_messages(
                NodeObserved(node.record.logical_node_id, node.attempt, report)
            )
            firsts.append(spent)
            assert loop.executors.effects, "a command has ended, and nothing is done about it"
            while effects := loop.executors.pop_requested_calls():
                spent += loop.time_messages(
                    *(reply for one in effects for reply in simulated_success_replies(one))
                )
            wholes.append(spent)
    assert not loop.driver.planning.differences, "the planners differ"
    return [statistics.median(times) * 1e6 for times in (firsts, wholes)]


def planning(_folder, options):
    few, many = options.nodes
    small, large, are_met = job_shapes(few), job_shapes(many), []
    print(f"one ended command, with {few} and {many} nodes; aim {PLANNING_TIMES_MAX} times")
    for name in small:
        figures = (microseconds_of_an_end(*one[name], options.events) for one in (small, large))
        for what, a, b in zip(("planning", "with all that follows"), *figures, strict=True):
            are_met.append(b / a <= PLANNING_TIMES_MAX)
            print(
                f"  {name:28}{what:22}{a:8.0f} µs{b:10.0f} µs{b / a:8.1f} times:",
                verdict(are_met[-1]),
                flush=True,
            )
    return all(are_met)


PARTS = {"gang": gang, "planning": planning}


def main():
    parser = parser_of(".job_costs", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    sizes = {"type": int, "nargs": 2, "metavar": ("FEW", "MANY")}
    parser.add_argument("--nodes", default=(1000, 100_000), **sizes)
    parser.add_argument("--rounds", type=int, default=10, help="failures of the gang")
    parser.add_argument("--events", type=int, default=50, help="ended commands in each cluster")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    if min(options.nodes) < GANG_SIZE * options.events:
        parser.error(
            f"each event needs a gang of its own: --nodes must be {GANG_SIZE} times --events"
        )
    logger.disable("cluster_reconciler")  # The failures are intended.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as name:
        os.environ["XDG_STATE_HOME"] = f"{name}/state"
        results = [PARTS[part](Path(name), options) for part in options.parts or PARTS]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
