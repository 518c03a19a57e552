"""Counts the CPU instructions that the driver needs for a message while the mailbox log is off.

    python -m tests.proofs.message_costs [--against PYTHON]

Each workload runs on a real `Cluster` with simulated machines.  The benchmark steps the actors in
one thread with garbage collection off, so that each run handles the same messages.  It needs
Valgrind, because times vary by more than the few percent that matter here.

`--against` names the Python of an environment with another release.
"""

import ctypes
import gc
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from unittest.mock import patch

from cluster_reconciler import Cluster, ClusterShape, Group
from cluster_reconciler.actors.runtime import assembly
from cluster_reconciler.actors.system.clock import ManualClock
from cluster_reconciler.actors.system.spawning import SteppingSpawner
from cluster_reconciler.actors.system.timers import ManualTimers
from cluster_reconciler.executors import MemoryProvider
from cluster_reconciler.messages import NodeLost, NodeObserved

NODES = 200


def count_instructions(work):
    """Call `work` through ctypes, because Valgrind is told to count only inside `ffi_call`."""
    ctypes.pythonapi.PyObject_CallNoArgs(ctypes.py_object(work))


class Timers(ManualTimers):
    def close(self, _timeout=None):
        return True


class SteppedRun:
    def __init__(self, stack, **group):
        self.clock, self.messages = ManualClock(datetime.now(UTC)), 0
        self.provider = MemoryProvider(now=self.clock.now)
        for owner, name, stepped in (
            (assembly, "SystemClock", lambda: self.clock),
            (assembly, "ThreadTimers", Timers),
            (assembly, "ThreadSpawner", SteppingSpawner),
            (assembly.DriverActor, "start_contained", lambda _self: None),
        ):
            stack.enter_context(patch.object(owner, name, stepped))
        shape = ClusterShape(groups=[Group("w", command="work", provider="memory", **group)])
        self.cluster = Cluster.start(shape, providers=[self.provider], lease_check=86400)
        stack.callback(self.cluster.close, drain=False)
        self.parts = self.cluster.internals.assembly

    def handle_messages(self):
        while self.parts.actor.handle_one_message():
            self.messages += 1

    def settle(self, around=count_instructions):
        while self.parts.actor.depth:
            around(self.handle_messages)
            while self.parts._executors._spawner.pump():
                pass


def start_a_service(stack, nodes):
    run = SteppedRun(stack, count=nodes)
    run.settle()
    assert len(run.provider.world.live) == nodes
    return run


def repair_one_node_at_a_time(stack, nodes):
    run = SteppedRun(stack, count=nodes // 5)
    run.settle(around=lambda work: work())
    run.messages = 0
    for identity in sorted(run.provider.world.live, key=str):
        run.parts.actor.tell(NodeObserved(identity.node, identity.attempt, NodeLost("no power")))
        run.settle()
        run.clock.set(run.clock.now() + timedelta(seconds=5))
        run.parts._timers.fire_due()
        run.settle()
        assert run.parts.view.node(identity.node).record.ready
    return run


def run_a_sweep(stack, nodes):
    run = SteppedRun(stack, count=nodes // 2, restart="never", parallel=4)
    run.settle()
    while live := sorted(run.provider.world.live, key=str):
        assert run.provider.exit(live[0], 0)
        run.settle()
    assert len(run.parts.view.nodes()) == nodes // 2
    return run


WORKLOADS = {
    workload.__name__: workload
    for workload in (start_a_service, repair_one_node_at_a_time, run_a_sweep)
}


def run_workload(name):
    gc.disable()
    # Load the modules and fill the caches with a small run, before Valgrind begins to count.
    with ExitStack() as stack:
        WORKLOADS[name](stack, 10)
    switch = subprocess.Popen(
        ["callgrind_control", "--instr=on", str(os.getpid())], stdout=sys.stderr
    )
    # Poll without sleeping, because Valgrind takes the command only while this process computes.
    while switch.poll() is None:
        pass
    with ExitStack() as stack:
        print(WORKLOADS[name](stack, NODES).messages)


def instructions_per_message(python, name):
    with tempfile.TemporaryDirectory() as folder:
        valgrind = [
            "valgrind",
            "--tool=callgrind",
            "--instr-atstart=no",
            "--toggle-collect=ffi_call",
        ]
        done = subprocess.run(
            [*valgrind, f"--callgrind-out-file={folder}/out", python, "-P", __file__, name],
            env=os.environ | {"PYTHONHASHSEED": "0", "XDG_STATE_HOME": folder},
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stderr
    return int(re.search(r"Collected : (\d+)", done.stderr)[1]) / int(done.stdout)


def main():
    # Import this here, because the workloads also run outside the repository's environment.
    from tests.proofs.command_line import parser_of

    parser = parser_of(".message_costs", __doc__)
    parser.add_argument("--against", metavar="PYTHON")
    against = parser.parse_args().against
    for name in WORKLOADS:
        ours = instructions_per_message(sys.executable, name)
        line = f"{name.replace('_', ' ')}: {ours:.0f} instructions per message"
        if against:
            other = instructions_per_message(against, name)
            line += f", against {other:.0f}: {ours / other - 1:+.1%}"
        print(line, flush=True)


if __name__ == "__main__":
    run_workload(sys.argv[1]) if WORKLOADS.keys() & sys.argv[1:2] else main()
