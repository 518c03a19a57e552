"""Measures what real local nodes cost, in turns with supervisord, GNU parallel and Snakemake, and
fails if a figure misses its aim.  Run it on a quiet machine.

    python -m tests.proofs.local_costs [ready] [memory] [idle] [tasks] [sweep] [--release PYTHON]

ready   From the start of the command line until it has reported that all nodes run.  Both sides
        run `sleep`, keep its output in files, and count it as running after one second.
memory  The PSS of all processes of a side, with the supervisor and the commands, for each node.
idle    The CPU time of those processes while nothing happens.
tasks   From the start of the command line to its end, for trivial shell commands, eight at a time.
sweep   The same for tasks that each run a script and write a number to a file.  Our side has the
        script in `copy`, and the file as its `summary`.  For Snakemake the file is the output.

All files go below TMPDIR, which must be on a disk for the syncs to count.

`--release` is the Python of another installation.  That installation then takes the place of the
peers, and the aim of each figure is to be at most 5 % above its figure.

The manual's times are with Debian's CPython 3.11.2, and for tasks with `--turns 5`.

With --profile it runs only our side, once, and lists the functions that take the reconciler's CPU
time, with their callees and their system calls.

supervisord comes with the group `peers`, and GNU parallel with your distribution.  Install
Snakemake in an environment of its own, and put its command on the PATH.
"""

import ctypes
import os
import re
import resource
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from tests.proofs.bench.local import process_memory_bytes, process_tree
from tests.proofs.command_line import parser_of

ROWS = {
    "ready": ("{nodes} nodes ready", "s", 1.2),
    "memory": ("memory for each node (PSS)", "MB", 3),
    "idle": ("{nodes} idle nodes, share of a core", "%", 5),
    "tasks": ("{tasks} trivial tasks, 8 at a time", "s", 2),
    "sweep": ("{sweep} tasks with a summary, 8 at a time", "s", 1),
}
"""Title, unit and aim.  The aim of a time is a multiple of the peer's."""
UP = (sys.executable, "-m", "cluster_reconciler", "up", "cluster.toml")
SAMPLED = """
import faulthandler, os, runpy, signal
faulthandler.register(signal.SIGPROF, os.open({!r}, os.O_WRONLY), all_threads=False)
signal.setitimer(signal.ITIMER_PROF, 0.001, 0.001)
runpy.run_module("cluster_reconciler", run_name="__main__")
"""
"""From Linux 6.4 on, the thread that uses the CPU gets the signal.  Unlike cProfile this does not
inflate small functions, and unlike a sampler of wall time it ignores waits."""
TASKS = """name = "tasks"
[groups.task]
count = {count}
parallel = {parallel}
restart = "never"
command = "echo $CLUSTER_RECONCILER_INDEX >> $HOME/witness"
"""
TRIAL = """echo $1 >> $HOME/witness
echo "{\\"loss\\": $1}" > $2
"""
SWEEP = """name = "sweep"
[groups.trial]
matrix = {{ n = {values} }}
parallel = {parallel}
restart = "never"
copy = "code"
command = "sh trial.sh $n metrics.json"
summary = "metrics.json"
"""
SNAKEFILE = """rule all:
    input: expand("outputs/trial-{{n}}/metrics.json", n=range({count}))
rule trial:
    output: "outputs/trial-{{n}}/metrics.json"
    shell: "sh code/trial.sh {{wildcards.n}} {{output}}"
"""
SHARE_MIN = 0.015
TO_RELEASE_MAX = 1.05
SLEEP, PARALLEL = "sleep 100000", 8
WARM_UP = Namespace(parts=(), nodes=1, tasks=1, sweep=1)
SETTLE_S, LIMIT_S = 3, 600
PR_SET_CHILD_SUBREAPER = 36


def cpu_of(pid):
    """The process's own CPU clock.  /proc rounds to 10 ms, which adds up over many processes."""
    with suppress(OSError):
        return time.clock_gettime(~pid << 3 | 2)
    return 0.0


def below():
    """This process adopts orphans, so no process of a side is missed."""
    return set(process_tree([os.getpid()])) - {os.getpid()}


def collect_all(seconds):
    """False if a process still runs after that time."""
    deadline = time.monotonic() + seconds
    with suppress(ChildProcessError):
        while time.monotonic() < deadline:
            if not os.waitpid(-1, os.WNOHANG)[0]:
                time.sleep(0.01)
        return False
    return True


@contextmanager
def started(words, files):
    """Runs the command line in a new folder with these files, and ends all that it has started."""
    with tempfile.TemporaryDirectory(prefix="local-costs-") as name:
        for file, text in files.items():
            Path(name, file).parent.mkdir(exist_ok=True)
            Path(name, file).write_text(text)
        own = {"HOME": name, "XDG_STATE_HOME": name, "TMPDIR": name, "PARALLEL_SHELL": "/bin/sh"}
        signal.alarm(LIMIT_S)
        began = time.monotonic()
        process = subprocess.Popen(
            words, cwd=name, env=os.environ | own, text=True, start_new_session=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        try:
            yield process, began, Path(name)
        finally:
            signal.alarm(0)
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.communicate(timeout=120)
            if not collect_all(10):
                for pid in (left := below()):
                    with suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                collect_all(10)
                sys.exit(f"{' '.join(words)} has left {len(left)} processes, which are now killed")


def nodes(words, files, sign, times, options):
    """All nodes run when `sign` has been printed so many `times`."""
    with started(words, files) as (process, began, _):
        lines = []
        while times:
            lines.append(process.stdout.readline())
            assert lines[-1], "".join(lines[-20:])
            times -= sign in lines[-1]
        found = {"ready": time.monotonic() - began, "ready, own CPU": cpu_of(process.pid)}
        names = [Path(f"/proc/{pid}/comm").read_text() for pid in below()]
        assert names.count("sleep\n") == options.nodes, "not all commands run"
        if {"memory", "idle"} & set(options.parts):
            time.sleep(SETTLE_S)
            pids = below()
            found["memory"] = sum(map(process_memory_bytes, pids)) / options.nodes / 1e6
        if "idle" in options.parts:
            own, used, since = cpu_of(process.pid), sum(map(cpu_of, pids)), time.monotonic()
            time.sleep(options.idle)
            percent = 100 / (time.monotonic() - since)
            found["idle"] = (sum(map(cpu_of, pids)) - used) * percent
            found["idle, own CPU"] = (cpu_of(process.pid) - own) * percent
        return found


def our_nodes(options, words=UP):
    shape = f"name = 'nodes'\n[groups.node]\ncount = {options.nodes}\ncommand = '{SLEEP}'\n"
    return nodes(words, {"cluster.toml": shape}, "converged", 1, options)


def supervisord(options):
    settings = (
        f"[supervisord]\nnodaemon = true\nminfds = {5 * options.nodes + 100}\n"
        f"[program:node]\ncommand = {SLEEP}\nnumprocs = {options.nodes}\nstartsecs = 1\n"
        "process_name = node-%(process_num)d\n"
    )
    words = sys.executable, "-m", "supervisor.supervisord", "-c", "nodes.conf"
    return nodes(words, {"nodes.conf": settings}, "entered RUNNING", options.nodes, options)


def tasks(part, words, files, count):
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    with started(words, files) as (process, began, folder):
        said = process.stdout.read()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        found = {part: time.monotonic() - began, f"{part}, own CPU": cpu_of(process.pid)}
        assert process.wait() == 0, said[-2000:]
        ran = sorted(map(int, (folder / "witness").read_text().split()))
        assert ran == list(range(count)), "not every task has run exactly once"
        if part == "sweep":
            assert len(list(folder.glob("outputs/trial-*/metrics.json"))) == count
    used = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    return found | {f"{part}, CPU of all processes": used}


def our_tasks(options, words=UP):
    shape = TASKS.format(count=options.tasks, parallel=PARALLEL)
    return tasks("tasks", words, {"cluster.toml": shape}, options.tasks)


def gnu_parallel(options):
    words = "parallel", f"-j{PARALLEL}", "echo {} >> $HOME/witness", "::::", "indexes"
    indexes = "".join(f"{n}\n" for n in range(options.tasks))
    return tasks("tasks", words, {"indexes": indexes}, options.tasks)


def our_sweep(options, words=UP):
    shape = SWEEP.format(values=list(range(options.sweep)), parallel=PARALLEL)
    return tasks("sweep", words, {"cluster.toml": shape, "code/trial.sh": TRIAL}, options.sweep)


def snakemake(options):
    files = {"Snakefile": SNAKEFILE.format(count=options.sweep), "code/trial.sh": TRIAL}
    return tasks("sweep", ("snakemake", f"--cores={PARALLEL}"), files, options.sweep)


TASK_PARTS = {
    "tasks": (our_tasks, gnu_parallel, "GNU parallel", "parallel"),
    "sweep": (our_sweep, snakemake, "Snakemake", "snakemake"),
}
"""Our side, the peer's side, the peer's name and its command."""


def in_turns(sides, options):
    """For each side, the values of each figure.  After a small run that warms the caches, the sides
    take turns in going first."""
    figures = {side: defaultdict(list) for side in sides}
    for side in sides:
        side(WARM_UP)
    for turn in range(options.turns):
        for side in reversed(sides) if turn % 2 else sides:
            for name, value in side(options).items():
                figures[side][name].append(value)
    return figures.values()


def report(part, ours, theirs, peer, options):
    """Prints the part's rows, and returns whether its aim is met."""
    title, unit, aim = ROWS[part]

    def cell(values):
        return f"{statistics.median(values):6.2f} {unit:2} ({min(values):.2f} to {max(values):.2f})"

    figure, verdict = statistics.median(ours[part]), f"aim {aim:g} {unit}"
    if options.release:
        aim = TO_RELEASE_MAX
    if unit == "s" or options.release:
        figure /= statistics.median(theirs[part])
        verdict = f"{figure:.2f} times, aim {aim:g}"
    verdict += ": met" if figure <= aim else ": MISSED"
    print(f"{title.format(**vars(options)):38}{cell(ours[part]):28}{peer:13}", end="")
    print(f"{cell(theirs[part]):28}{verdict}", flush=True)
    for name in ours:
        if name.startswith(f"{part}, "):
            print(f"  {name.partition(', ')[2]:36}{cell(ours[name]):41}{cell(theirs[name])}")
    return figure <= aim


def compare(parts, our_side, their_side, peer, options):
    """Measure both sides, print the rows of these parts, and return whether all meet their aim."""
    if options.release:
        their_side, peer = partial(our_side, words=(options.release, *UP[1:])), "the release"
    ours, theirs = in_turns((our_side, their_side), options)
    are_met = [report(part, ours, theirs, peer, options) for part in parts]
    return all(are_met)


def profile(side, options):
    """That of nodes includes their stop."""
    side(WARM_UP)
    with tempfile.NamedTemporaryFile("r", errors="replace") as file:
        side(options, (sys.executable, "-c", SAMPLED.format(file.name), *UP[3:]))
        stacks = file.read().split("Stack (")[1:]
    frame = re.compile(r'/((?:actors|decider|executors|messages)/\S+)", line \S+ in (\w+)')
    counts = Counter(place for stack in stacks for place in set(frame.findall(stack)))
    for (module, function), count in counts.most_common():
        if (share := count / len(stacks)) >= SHARE_MIN:
            print(f"{share:6.1%}  {module}: {function}")


def give_up(_number, _frame):
    sys.exit(f"a side has not finished within {LIMIT_S} s")


def main():
    parser = parser_of(".local_costs", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(ROWS))
    parser.add_argument("--nodes", type=int, default=500)
    parser.add_argument("--tasks", type=int, default=1000)
    parser.add_argument("--sweep", type=int, default=300, metavar="TASKS")
    parser.add_argument("--turns", type=int, default=3, help="runs of each side")
    parser.add_argument("--idle", type=float, default=30, metavar="SECONDS")
    parser.add_argument("--release", type=os.path.abspath, metavar="PYTHON")
    parser.add_argument("--profile", action="store_true")
    options = parser.parse_args()
    options.parts = options.parts or list(ROWS)
    if unknown := set(options.parts) - set(ROWS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(ROWS)}")
    if min(options.nodes, options.tasks, options.sweep, options.turns, options.idle) <= 0:
        parser.error("--nodes, --tasks, --sweep, --turns and --idle must be above 0")
    of_nodes = [part for part in ROWS if part in options.parts and part not in TASK_PARTS]
    of_tasks = {part: sides for part, sides in TASK_PARTS.items() if part in options.parts}
    needs_peers = not (options.profile or options.release)
    if of_nodes and needs_peers and not find_spec("supervisor"):
        parser.error("supervisord is not installed; run `pip install --group peers`")
    for _, _, peer, command in of_tasks.values():
        if needs_peers and not shutil.which(command):
            parser.error(f"`{command}` is not on the PATH; install {peer}")
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGALRM, give_up)
    are_met = []
    with tempfile.TemporaryDirectory(prefix="local-costs-") as compiled:
        # An installed program is compiled already, and a working tree may not be.
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
        os.environ["PYTHONPYCACHEPREFIX"] = compiled
        if options.profile:
            profile(next((ours for ours, *_ in of_tasks.values()), our_nodes), options)
            return 0
        print(f"{f'median of {options.turns} (range)':40}{'ours':26}peer", flush=True)
        if of_nodes:
            are_met.append(compare(of_nodes, our_nodes, supervisord, "supervisord", options))
        for part, (ours, theirs, peer, _) in of_tasks.items():
            are_met.append(compare([part], ours, theirs, peer, options))
    return int(not all(are_met))


if __name__ == "__main__":
    sys.exit(main())
