"""What jobs cost a Slurm cluster of three hosts.  Needs root and SLURM_ROOT.

release  from the end of a command that has started by itself until Slurm has its allocation back
calls    of Slurm's clients for each trivial task, under a limit of 20 submitted jobs
"""

import json
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.kits.schedulers.alice import alice_on
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.slurm_cluster import CLIENTS
from tests.proofs.command_line import parser_of

GROUP = "name = 'costs'\n{top}\n[groups.t]\nprovider = 'cluster'\nrestart = 'never'\n{keys}"
FINISH = "unattended = 'finish'"
LIMIT = 20


def release(alice, _tasks):
    keys = "count = 5\nsbatch = '--hold'\ncommand = 'sleep 2; date +%s.%N >~/ended'"
    alice.write(GROUP.format(top=FINISH, keys=keys))
    up, seconds = alice.up(), []
    alice.cluster.until(lambda: sum(node["starts_alone"] for node in alice.nodes()) == 5)
    up.kill()
    for job in alice.machines():
        alice.cluster.admin("scontrol", "release", job)
        alice.cluster.until(lambda job=job: job not in alice.machines())
        seconds.append(time.time() - float((alice.cluster.home / "ended").read_text()))
    alice("wait")
    print(f"release: median {statistics.median(seconds):.1f} s, at most {max(seconds):.1f} s")


def calls(alice, tasks):
    log = alice.cluster.home / "calls"
    for name in CLIENTS:
        real = alice.run("sh", "-c", f"command -v {name}").strip()
        counter = alice.own_programs / name
        counter.write_text(f'#!/bin/sh\necho {name} >>{HOME}/calls\nexec {real} "$@"\n')
        counter.chmod(0o755)
    alice.cluster.limit(f"MaxSubmitJobsPerUser={LIMIT}")
    ways = {
        "finish": (FINISH, ""),
        "default": ("", ""),
        "reuse": ("", f"reuse = true\nparallel = {LIMIT}"),
    }
    for way, (top, keys) in ways.items():
        alice.write(GROUP.format(top=top, keys=f"count = {tasks}\ncommand = 'true'\n{keys}"))
        log.write_text("")
        log.chmod(0o666)
        began = time.monotonic()
        assert alice.up().outer.wait() == 0
        took, counts = time.monotonic() - began, Counter(log.read_text().split())
        each = counts.total() / tasks
        print(f"calls, {way}: {each:.2f} a task, in {took:.0f} s: {json.dumps(counts)}", flush=True)
        assert not alice.left()


def main():
    parts = {part.__name__: part for part in (release, calls)}
    parser = parser_of(".slurm_jobs", __doc__)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--tasks", type=int, default=500, help="default: 500")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as folder,
        alice_on("slurm", Path(folder), hosts=3, accounting=True) as alice,
    ):
        for name in [options.only] if options.only else parts:
            parts[name](alice, options.tasks)


if __name__ == "__main__":
    main()
