"""Measures whether a task costs a host more CPU time after many rows of its matrix were replaced.

    python -m tests.proofs.replaced_rows [--simulated]

An embedded cluster has a store, and so records.  `update_desired` replaces the 20 rows of its matrix
by 20 new ones, and the host waits until those have finished, again and again.  Each task runs `true`
as a local node, or with `--simulated` ends at once in memory.

One host replaces 300 rows first, and another 3 000.  Then they take turns, so that other load on the
machine slows both alike.  The figure is the CPU time of all the host's threads, without its nodes'.
"""

import multiprocessing
import os
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from statistics import mean

from loguru import logger

from cluster_reconciler import Cluster, ClusterShape, Group, ProcessProvider
from cluster_reconciler.executors.providers.memory import MemoryProvider
from tests.proofs.command_line import parser_of

ROWS = 20
FEW = 300
MANY = 3_000


class InstantProvider(MemoryProvider):
    """Runs each job in memory, where it succeeds at once."""

    def start_bootstrap(self, session, context):
        super().start_bootstrap(session, context)
        self.exit(context.identity)


class Host:
    """Replaces all rows of a cluster's matrix, as often as it is asked to."""

    def __init__(self, folder, provider):
        self._kind = provider.kind
        self._replaced = 0
        store = Path(folder, "store.json")
        self.cluster = Cluster.start(self._shape(), providers=[provider], store=store)
        self.cluster.wait_finished(120)

    def _shape(self):
        rows = [{"x": str(self._replaced + number)} for number in range(ROWS)]
        job = Group("job", command="true", restart="never", provider=self._kind, matrix=rows)
        return ClusterShape(groups=[job])

    def replace(self, rows):
        """Replace so many rows, and return the CPU seconds for each."""
        began = time.process_time()
        for _ in range(rows // ROWS):
            self._replaced += ROWS
            self.cluster.update_desired(self._shape())
            self.cluster.wait_finished(120)
        return (time.process_time() - began) / rows


@cache
def _host(folder, is_simulated):
    logger.disable(
        "cluster_reconciler.actors.runs.shape_files"
    )  # Each shape would get advice on `parallel`.
    os.chdir(folder)
    os.environ["XDG_STATE_HOME"] = f"{folder}/state"
    return Host(folder, InstantProvider(history_max=100) if is_simulated else ProcessProvider())


def _replace(host, rows):
    return _host(*host).replace(rows)


def _close(host):
    _host(*host).cluster.close()


def costs(*, is_simulated, many=MANY, turns=5):
    """Return the CPU seconds for a task after few replaced rows, and after many."""
    with ExitStack() as stack:

        def host_after(rows):
            host = stack.enter_context(tempfile.TemporaryDirectory()), is_simulated
            process = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
            stack.enter_context(process)
            stack.callback(lambda: process.submit(_close, host).result())
            process.submit(_replace, host, rows).result()
            return lambda: process.submit(_replace, host, 2 * ROWS).result()

        hosts = host_after(FEW), host_after(many)
        taken = [[turn() for turn in hosts] for _ in range(turns)]
    # The mean, because the garbage collector and the store's rewrites cost only now and then.
    return [mean(of_one) for of_one in zip(*taken, strict=True)]


def main():
    parser = parser_of(".replaced_rows", __doc__)
    parser.add_argument("--simulated", action="store_true", help="start no process for a task")
    parser.add_argument("--rows", type=int, default=MANY, help=f"of the second host ({MANY})")
    asked = parser.parse_args()
    few, many = costs(is_simulated=asked.simulated, many=asked.rows)
    print(
        f"CPU for a task: {few * 1000:.2f} ms after {FEW} replaced rows, "
        f"{many * 1000:.2f} ms after {asked.rows}: {many / few:.2f} times"
    )


if __name__ == "__main__":
    main()
