"""Records simulated lives: `python record.py FOLDER NUMBER...`.

This script runs with the recording commit on its path, so `cluster_reconciler` and `tests` both come
from there.  Each life gets a folder, with one trace for each process of the reconciler.
"""

import shutil
import sys
from pathlib import Path
from unittest.mock import patch

from loguru import logger
from msgspec.structs import replace

from cluster_reconciler.actors.driver.driver import Driver
from cluster_reconciler.actors.trace.writer import TraceWriter
from tests.proofs.simulation import running
from tests.proofs.simulation.budget import draw_rented
from tests.proofs.simulation.jobs.pools import draw_pooled
from tests.proofs.simulation.jobs.schedule import Scenario, draw_jobs
from tests.proofs.simulation.kills import with_kills
from tests.proofs.simulation.lasting.schedule import draw_reusing, draw_service
from tests.proofs.simulation.lists.schedule import draw_listed
from tests.proofs.simulation.nights.schedule import draw_night
from tests.proofs.simulation.schedule import draw

DRAWS = (
    draw_listed,
    lambda seed: with_kills(draw_jobs(seed)),
    lambda seed: with_kills(draw_rented(seed)),
    lambda seed: with_kills(draw_night(seed)),
    lambda seed: with_kills(draw_pooled(seed, draw_jobs)),
    draw,
    draw_listed,
    draw_jobs,
    lambda seed: with_kills(draw_pooled(seed, draw_rented)),
    lambda seed: with_kills(draw(seed)),
    draw_service,
    draw_reusing,
)
"""The kinds of lives, which take turns.  So the first lives are a sample of all kinds."""


class Traces:
    """Writes a trace for each process of one life."""

    def __init__(self, folder):
        self._folder = folder
        self._writers = []

    def begin(self, world, inherited=None):
        cluster = world.cluster
        driver = cluster._driver
        writer = TraceWriter(
            self._folder / f"{len(self._writers):02}.jsonl",
            shape=cluster.desired,
            policy=driver._retry,
            started_at=world.now,
            first_attempt=cluster.state.next_attempt_id,
            paid=driver.policies.budget.paid,
            host_judges=getattr(world, "host_judges", False),
            check_invariants=True,
            inherited=inherited,
        )
        self._writers.append(writer)
        cluster.record(writer)

    def close(self):
        for writer in self._writers:
            writer.close(60)


def record(number, folder):
    life = DRAWS[number % len(DRAWS)](number)
    if isinstance(life, Scenario):
        life = replace(life, traced=False)  # A cluster has one sink.
    world_type, oracle_type, show = running._parts(life)
    traces = Traces(folder)

    class TracedWorld(world_type):
        def _start_process(self, shape, first):
            super()._start_process(shape, first)
            traces.begin(self, first.inherited)

        def take_over(self, **options):
            """Trace a new process of the worlds in `lasting`, which have no `_start_process`."""
            with (
                patch.object(Driver, "inherit", autospec=True, side_effect=Driver.inherit) as spy,
                patch.object(self, "settle"),  # The trace must begin before the first message.
            ):
                super().take_over(**options)
            traces.begin(self, spy.call_args.args[1])
            self.settle()

    def traced_oracle(world, **options):
        traces.begin(world)
        return oracle_type(world, **options)

    with patch.object(running, "_parts", return_value=(TracedWorld, traced_oracle, show)):
        outcome = running.run(life, running.Mode.LIVENESS)
    traces.close()
    if outcome.failure is not None:
        sys.exit(f"life {number} fails in the recording commit itself: {outcome.failure}")


def main(top, *numbers):
    logger.disable("cluster_reconciler")
    for number in numbers:
        # An interrupted recording must not leave half a life.
        unfinished = Path(top, f"{number}.unfinished")
        shutil.rmtree(unfinished, ignore_errors=True)
        unfinished.mkdir(parents=True)
        record(int(number), unfinished)
        unfinished.rename(Path(top, number))


if __name__ == "__main__":
    main(*sys.argv[1:])
