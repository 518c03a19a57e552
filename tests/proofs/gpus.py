"""Two runs compete for four GPUs while nodes, keepers and reconcilers are killed.  Needs root.

python -m tests.proofs.gpus [--kills N] [--seed N] [KIND[+KIND]...]

The GPUs are those of a stand-in for nvidia-smi.  The nodes themselves report a device that is given
twice; see `NODE` in tests/kits/gpus/kit.py.
"""

import os
import random
import signal
import tempfile
from collections import Counter
from contextlib import suppress
from pathlib import Path

from cluster_reconciler.executors.node.machine import read_proc
from tests.kits.gpus.kit import Bench, parent_of
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

PAIRS = "process", "ssh", "docker", "remote", "process+ssh", "ssh+docker", "docker+process"
FAULTS = "command", "keeper", "reconciler", "reconciler and nodes", "scale"
UNATTENDED = "--unattended", "5m"


def kill(pid):
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def compete(bench, kinds, faults, chance):
    """Six nodes want a device each.  One run restarts commands in place, the other replaces nodes.
    After each fault all four devices must be at work again."""
    groups = "restart_on = 'same-machine'", "restart_on = 'new-machine'"
    runs = [
        bench.run(name, kind, f"count = 3\ngpu = 'A100'\n{group}")
        for name, kind, group in zip("ab", kinds, groups, strict=True)
    ]

    def settle():
        def is_settled():
            for run in runs:
                assert run.process.poll() is None, run.log.read_text()
            assert not bench.given_twice(), bench.given_twice()
            states = [node["state"] for run in runs for node in run.nodes()]
            return states.count("running") == len(bench.commands()) == 4

        until(is_settled)

    for run in runs:
        run.up(*UNATTENDED)
    settle()
    for fault in faults:
        run = chance.choice(runs)
        pids = bench.commands(run.name)
        if fault in {"command", "keeper"}:
            pid = chance.choice(pids)
            has_keeper = b"\0keeper" in read_proc(parent_of(pid), "cmdline")
            kill(parent_of(pid) if fault == "keeper" and has_keeper else pid)
            until(lambda pid=pid: pid not in bench.commands())
        elif fault == "scale":  # Its devices change hands.
            for count in (1, 3):
                bench.cli("scale", run.name, f"w={count}", "--no-wait")
        else:
            run.kill()
            for pid in pids if fault == "reconciler and nodes" else ():
                kill(pid)
            run.up(*UNATTENDED)
        settle()
        if fault == "reconciler":
            now = bench.commands(run.name)
            assert sorted(now) == sorted(pids), f"{pids} became {now}\n{run.log.read_text()}"
    for run in runs:
        run.down()
    assert not bench.given_twice()
    assert not bench.commands()


if __name__ == "__main__":
    parser = parser_of(".gpus", __doc__)
    parser.add_argument("pairs", nargs="*", default=PAIRS)
    parser.add_argument("--kills", type=int, default=25, help="faults for each pair of kinds")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    options = parser.parse_args()
    print(f"seed {options.seed}")
    for pair in options.pairs:
        chance = random.Random(options.seed)
        faults = [FAULTS[number % len(FAULTS)] for number in range(options.kills)]
        chance.shuffle(faults)
        with tempfile.TemporaryDirectory() as folder, Bench(Path(folder)) as bench:
            compete(bench, (pair.split("+") * 2)[:2], faults, chance)
            users = Counter((node, *devices) for node, devices in bench.starts())
            print(
                f"{pair}: {len(faults)} faults, {users.total()} starts, "
                f"{len(users)} pairs of node and device, no device given twice",
                flush=True,
            )
