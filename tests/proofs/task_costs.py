"""Counts what one trivial local task costs, and compares its CPU time in two sizes of a sweep.

    python -m tests.proofs.task_costs [counts] [growth] [--release PYTHON]

counts  The system calls, the syncs and the reconciler's Python calls.  Each is the difference
        between sweeps of two sizes, so the start and the end of the run drop out.  Needs `strace`.
growth  The reconciler's CPU time for a task, from its first task to its end, in a small and in a
        large sweep.

The tasks are those of `local_costs`.  `--release` is the Python of another installation, which is
measured in the same run.  All files go below TMPDIR, which must be on a disk.

The system calls leave out `futex`.  Nearly all of those hand over Python's global lock, and
tracing them multiplies their number.  The context switches of an untraced run stand in for them.
The syncs come from a run that traces nothing else, because a slower run shares them differently.
"""

import ctypes
import os
import re
import resource
import shutil
import signal
import sys
import tempfile
import time
from argparse import Namespace
from collections import Counter
from pathlib import Path

from tests.proofs import local_costs
from tests.proofs.command_line import parser_of

PARTS = "counts", "growth"
AIMS = {"system calls": 300, "syncs": 4, "Python calls": 4500, "large : small": 1.1}
SYNCS = "fsync,fdatasync,syncfs,sync,sync_file_range"
WAITS = {"poll", "ppoll", "select", "pselect6", "epoll_wait", "epoll_pwait"}
SPAWNS = "clone,clone3,fork,vfork,execve"
COUNTED = """
import atexit, itertools, os, runpy, sys, threading
calls = itertools.count()
def count(frame, event, argument):
    next(calls)
def tell():
    with open({!r}, "w") as file:
        file.write(str(next(calls)))
atexit.register(tell)
os._exit = lambda code, leave=os._exit: (tell(), leave(code))
threading.settrace(count)
sys.settrace(count)
runpy.run_module("cluster_reconciler", run_name="__main__")
"""
"""Counts each entry into a Python function or generator, in all threads, and no C function."""
CALL = re.compile(r"^(\w+)\(", re.MULTILINE)
THREAD = re.compile(r"^clone3?\(.*CLONE_THREAD.* = (\d+)$", re.MULTILINE)
SHELL = re.compile(r'^execve\("[^"]*sh", .*echo \$CLUSTER_RECONCILER.* = 0$', re.MULTILINE)


def up(python):
    return python, *local_costs.UP[1:]


def sweep(words, size):
    local_costs.our_tasks(Namespace(tasks=size), words)


def traced(words, size, calls):
    """Return how often the reconciler, the keepers and the shells make each of these calls."""
    with tempfile.TemporaryDirectory(prefix="task-costs-") as folder:
        strace = "strace", "-ff", "--seccomp-bpf", "-e", f"trace={calls}", "-o", f"{folder}/of"
        sweep((*strace, "-e", "signal=none", *words), size)
        texts = {
            path.suffix[1:]: path.read_text(errors="replace") for path in Path(folder).iterdir()
        }
    own = [pid for pid, text in texts.items() if text.startswith(f'execve("{words[0]}", ')][:1]
    for thread in own:
        own += THREAD.findall(texts[thread])
    found = Counter()
    for pid, text in texts.items():
        shell = SHELL.search(text)
        cut = shell.start() if shell else len(text)
        owner = "reconciler" if pid in own else "keeper"
        found.update((owner, name) for name in CALL.findall(text[:cut]))
        found.update(("shell", name) for name in CALL.findall(text[cut:]))
    return found


def system_calls(python, size):
    found = Counter()
    for (owner, name), number in traced(up(python), size, "!futex").items():
        found["system calls"] += number
        found[f"  of the {owner}"] += number
        found["  of all, those that poll"] += number * (name in WAITS)
        found[f"    {owner}: {name}"] += number
    return found


def syncs(python, size):
    found = Counter()
    for (owner, name), number in traced(up(python), size, f"{SYNCS},{SPAWNS}").items():
        if name in SYNCS.split(","):
            found["syncs"] += number
            found[f"  by the {owner}"] += number
    return found


def python_calls(python, size):
    with tempfile.NamedTemporaryFile("r") as file:
        sweep((python, "-c", COUNTED.format(file.name), *local_costs.UP[3:]), size)
        return {"Python calls": int(file.read())}


def untraced(python, size):
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    found = local_costs.our_tasks(Namespace(tasks=size), up(python))
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return {
        "voluntary context switches": after.ru_nvcsw - before.ru_nvcsw,
        "CPU of all processes, ms": 1000 * found["tasks, CPU of all processes"],
        "  of the reconciler, ms": 1000 * found["tasks, own CPU"],
    }


def counts(python, options):
    """Return each figure for one task."""
    small, large = options.counted
    figures = {}
    for measure in (system_calls, syncs, python_calls, untraced):
        few, many = measure(python, small), measure(python, large)
        for name in sorted(many, key=lambda name: (len(name) - len(name.lstrip()), -many[name])):
            figures[name] = (many[name] - few.get(name, 0)) / (large - small)
    return figures


def cpu_for_a_task(python, size):
    """Return the reconciler's milliseconds for a task, without its start."""
    shape = local_costs.TASKS.format(count=size, parallel=local_costs.PARALLEL)
    with local_costs.started(up(python), {"cluster.toml": shape}) as (process, _, folder):
        signal.alarm(local_costs.LIMIT_S + size // 10)
        while not (folder / "witness").exists():
            assert process.poll() is None, process.stdout.read()
            time.sleep(0.005)
        at_first_task = local_costs.cpu_of(process.pid)
        said = process.stdout.read()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        used = local_costs.cpu_of(process.pid) - at_first_task
        assert process.wait() == 0, said[-2000:]
        assert len((folder / "witness").read_text().split()) == size
    return 1000 * used / size


def growth(python, options):
    """The small sweep runs before and after the large one, in case the machine's speed drifts."""
    small, large = options.sizes
    before, of_large, after = (cpu_for_a_task(python, size) for size in (small, large, small))
    of_small = (before + after) / 2
    return {
        f"reconciler's ms in a sweep of {small}": of_small,
        f"reconciler's ms in a sweep of {large}": of_large,
        "large : small": of_large / of_small,
    }


def report(ours, release, options):
    """Print the figures, and return whether ours meet their aims."""
    are_met = []
    for name, figure in ours.items():
        theirs = release.get(name, 0)
        if name.startswith("    ") and not (options.each and max(figure, theirs) >= 0.5):
            continue
        line = f"{name:40}{figure:10.2f}" + (f"{theirs:10.2f}" if release else "")
        if name in AIMS:
            are_met.append(figure <= AIMS[name])
            line += f"   aim {AIMS[name]:g}: {'met' if are_met[-1] else 'MISSED'}"
        print(line, flush=True)
    return all(are_met)


def main():
    parser = parser_of(".task_costs", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--release", type=os.path.abspath, metavar="PYTHON")
    two = {"type": int, "nargs": 2, "metavar": ("SMALL", "LARGE")}
    parser.add_argument("--counted", default=(100, 300), help="the sizes for `counts`", **two)
    parser.add_argument("--sizes", default=(1000, 20_000), help="the sizes for `growth`", **two)
    parser.add_argument("--each", action="store_true", help="list the system calls by name")
    options = parser.parse_args()
    parts = options.parts or PARTS
    if unknown := set(parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    if not all(0 < small < large for small, large in (options.counted, options.sizes)):
        parser.error("SMALL must be above 0 and below LARGE")
    if "counts" in parts and not shutil.which("strace"):
        parser.error("`strace` is not on the PATH; install it")
    ctypes.CDLL(None).prctl(local_costs.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGALRM, local_costs.give_up)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    for python in filter(None, (sys.executable, options.release)):
        sweep(up(python), 1)  # This compiles the modules.
    print(f"{'for one task':40}{'ours':>10}{'release' if options.release else '':>10}", flush=True)
    are_met = []
    for part in (counts, growth):
        if part.__name__ in parts:
            ours = part(sys.executable, options)
            release = part(options.release, options) if options.release else {}
            are_met.append(report(ours, release, options))
    return int(not all(are_met))


if __name__ == "__main__":
    sys.exit(main())
