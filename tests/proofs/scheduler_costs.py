"""What nodes cost on real Slurm and Kubernetes, beside the plain clients.  Needs root.

start     16 nodes by `up`, and 16 jobs or pods by `sbatch` or `kubectl`, in turns
listings  the listings from `up` to its end, with 2 and with 200 nodes that stay queued for 30 s
memory    of the reconciler and its clients (PSS), with 2 and with 32 running nodes
"""

import compileall
import json
import shutil
import signal
import statistics
import tempfile
import time
from pathlib import Path

from cluster_reconciler.executors.node.machine import descendants, read_proc
from tests.kits.schedulers.alice import CLUSTERS, alice_on
from tests.kits.schedulers.box import HOME
from tests.kits.schedulers.kubernetes_cluster import BIN, IMAGE
from tests.proofs.command_line import parser_of

NODES, QUEUED_S = 16, 30
FILE = "name = 'costs'\n[groups.w]\nprovider = 'cluster'\ncount = {}\ncommand = 'exec sleep 900'"
SBATCH = f"""
for n in $(seq {NODES}); do sbatch -Q -o /dev/null --wrap 'exec sleep 900'; done
until [ "$(squeue --me -ht R | wc -l)" = {NODES} ]; do sleep 0.1; done
"""
KUBECTL = (
    "kubectl apply -f pods.json && kubectl wait --for=condition=Ready --timeout=200s pod --all"
)


def running(alice, count):
    alice.write(FILE.format(count))
    alice.log.write_text("")
    up = alice.up()
    while "\nconverged: " not in alice.log.read_text():
        assert up.outer.poll() is None
        time.sleep(0.02)
    return up


def plain(alice):
    spec = {"containers": [{"name": "c", "image": IMAGE, "command": ["sleep", "900"]}]}
    pod = {"apiVersion": "v1", "kind": "Pod", "spec": {**spec, "terminationGracePeriodSeconds": 1}}
    pods = [{**pod, "metadata": {"name": f"p{number}"}} for number in range(NODES)]
    (alice.folder / "pods.json").write_text("\n".join(map(json.dumps, pods)))
    began = time.perf_counter()
    alice.run("sh", "-ec", SBATCH if alice.is_slurm else KUBECTL)
    seconds = time.perf_counter() - began
    if alice.is_slurm:
        alice.run("scancel", "--me")
    else:
        alice.cluster.clear()
    alice.cluster.until(lambda: not alice.machines())
    return seconds


def ours(alice):
    began = time.perf_counter()
    up = running(alice, NODES)
    seconds = time.perf_counter() - began
    up.interrupt()
    return seconds


def start(alice, turns):
    _, *times = [(plain(alice), ours(alice)) for _ in range(turns + 1)]
    theirs, own = map(statistics.median, zip(*times, strict=True))
    print(
        f"start: {own:.1f} s against {theirs:.1f} s; the limit is {1.5 * theirs + 2:.1f} s", end=""
    )
    print(f" (turns: {', '.join(f'{b:.1f}/{a:.1f}' for a, b in times)})")


def accept_work(alice, *, does):
    if alice.is_slurm:
        state = ["state=resume"] if does else ["state=drain", "reason=test"]
        alice.cluster.admin("scontrol", "update", "nodename=box", *state)
    else:
        alice.cluster.admin("uncordon" if does else "cordon", "box")


def listings(alice, _turns):
    program = Path(shutil.which("squeue")) if alice.is_slurm else BIN / "kubectl"
    counter, calls = alice.own_programs / program.name, alice.cluster.home / "calls"
    counter.write_text(f'#!/bin/sh\necho "$*" >>{HOME}/calls\nexec {program} "$@"\n')
    counter.chmod(0o755)
    accept_work(alice, does=False)
    for count in (2, 200):
        alice.write(FILE.format(count))
        up = alice.up()
        time.sleep(QUEUED_S)
        assert len(alice.machines()) == count, "not all are queued"
        assert up.interrupt() in {130, -signal.SIGINT} and not alice.machines()
        lines = calls.read_text().splitlines()
        found = sum(alice.is_slurm or " get " in f" {line} " for line in lines)
        print(f"listings: {found} for {count} queued nodes")
        calls.unlink()
    accept_work(alice, does=True)
    counter.unlink()


def megabytes(pid):
    [line] = (one for one in read_proc(pid, "smaps_rollup").splitlines() if one.startswith(b"Pss:"))
    return int(line.split()[1]) / 1024


def memory(alice, _turns):
    sizes = []
    for count in (2, 32):
        up = running(alice, count)
        links = [pid for pid in descendants(up.pid) if read_proc(pid, "smaps_rollup")]
        sizes.append(sum(map(megabytes, [up.pid, *links])))
        up.interrupt()
    each = (sizes[1] - sizes[0]) / 30
    print(
        f"memory: {sizes[0]:.0f} MB with 2 nodes, {sizes[1]:.0f} MB with 32: {each:.1f} MB a node"
    )


def main():
    parts = {part.__name__: part for part in (start, listings, memory)}
    parser = parser_of(".scheduler_costs", __doc__)
    parser.add_argument("kind", choices=CLUSTERS)
    parser.add_argument("--only", choices=parts)
    parser.add_argument("--turns", type=int, default=5, help="after one that warms up; default: 5")
    options = parser.parse_args()
    for part in ("actors", "decider", "executors", "messages"):
        # As an installation does.  The cluster's user cannot write the bytecode herself.
        compileall.compile_dir(Path(__file__).parents[2] / part, quiet=1)
    with tempfile.TemporaryDirectory() as folder, alice_on(options.kind, Path(folder)) as alice:
        for name in [options.only] if options.only else parts:
            parts[name](alice, options.turns)


if __name__ == "__main__":
    main()
