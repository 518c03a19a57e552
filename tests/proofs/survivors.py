"""Ends `up` at random moments by TERM, KILL or a closed terminal, and counts what outlives it.

Its nodes fork, daemonise, clear their environment, ignore TERM, and come and go all the time. This
process adopts all orphans, so whatever still lives two seconds after `up` is its descendant.
"""

import os
import pty
import random
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from itertools import cycle, islice, product
from pathlib import Path

from cluster_reconciler.executors.node.containment import DescendantProcesses
from cluster_reconciler.executors.node.machine import descendants
from cluster_reconciler.executors.providers.process.spawning import unshare_command
from tests.proofs.command_line import parser_of

UP = (sys.executable, "-m", "cluster_reconciler", "up")
SHAPE = """
[groups.daemon]
command = "trap '' TERM HUP; (setsid env -i sleep 1000 &); exec sleep 1000"
stop_time = "300ms"
[groups.forks]
command = "trap '' TERM; while :; do (setsid sleep 1000 &); sleep 0.1; done"
ready = {{ command = "(setsid sleep 1000 &)", every = "200ms" }}
stop_time = "300ms"
[groups.brief]
count = 2
verify = ["(setsid sleep 1000 &)"]
command = "trap '' TERM; (setsid sleep 1000 &); echo up; sleep 0.5"
ready = {{ output = "up" }}
stop_time = "100ms"
[retry]
max_delay = "100ms"
initial_delay = "50ms"
[providers.process]
state_dir = "state"
containment = "{containment}"
"""
GRACE_S = 2.0


def end_up(file, way, after):
    """Returns how many processes there were below it."""
    terminal, its_side = pty.openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), its_side)
    up = subprocess.Popen(["setsid", "--ctty", *UP, file], **streams)

    def read_for(seconds):
        deadline = time.monotonic() + seconds
        while up.poll() is None and time.monotonic() < deadline:
            if select.select([terminal], [], [], 0.01)[0]:
                os.read(terminal, 65536)

    read_for(after)
    assert up.poll() is None, f"up has ended by itself, with {up.returncode}"
    running = len(descendants(up.pid))
    if way != "terminal":
        up.send_signal(signal.Signals[way])
        read_for(30)
        assert up.poll() is not None, f"up has not ended 30 s after {way}"
    os.close(terminal)
    os.close(its_side)
    up.wait(30)
    return running


def main():
    parser = parser_of(".survivors", __doc__)
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    chance, slowest = random.Random(options.seed), 0.0
    containments = ["namespace"] * bool(unshare_command()) + ["subreaper"]
    counts = {case: Counter() for case in product(containments, ("SIGTERM", "SIGKILL", "terminal"))}
    with tempfile.TemporaryDirectory() as folder:
        file, orphans = Path(folder, "cluster.toml"), DescendantProcesses(folder)
        assert orphans.adopts, "this Python cannot adopt orphans"
        for containment, way in islice(cycle(counts), options.rounds):
            file.write_text(SHAPE.format(containment=containment))
            try:
                running, ended = end_up(file, way, chance.uniform(0.2, 3.0)), time.monotonic()
                while not orphans.have_ended() and time.monotonic() < ended + GRACE_S:
                    time.sleep(0.005)
                slowest = max(slowest, time.monotonic() - ended)
                left = len(descendants(os.getpid()))
            finally:
                orphans.kill()
            counts[containment, way].update(kills=1, processes=running, survivors=left)
    for case, count in counts.items():
        print(*case, dict(count))
    print(f"the last process ended {slowest:.2f} s after up")
    total = sum(counts.values(), Counter())
    return 1 if total["survivors"] or not total["processes"] else 0


if __name__ == "__main__":
    sys.exit(main())
