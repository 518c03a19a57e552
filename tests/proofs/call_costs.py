"""Measures what the calls of `ClusterExecutor` cost, and fails if a figure misses its aim.  Run it
on a quiet machine, with the group `peers` and TMPDIR on a disk.  Install the package without `-e`,
which slows every start of Python.

    python -m tests.proofs.call_costs [trivial] [one-more] [latency] [records] [many-files] [shared]

trivial   The CPU time of all processes for a script that makes 40 trivial calls, in turns with
          submitit's local executor.  It includes the start and the end of the background run.
one-more  The cost of a call from `submit` to its result, in a run with 10 000 finished calls and
          in a run with 100.  The finished calls are copies of one real call's record and outputs.
          Calls follow each other for 30 s, so that the reconciler's periodic work counts too.
latency   The time of a trivial call from `submit` to its result, in turns with the start of a
          Python that imports cloudpickle.
records   The time of a later `submit` of a function whose module holds 50 000 records, in turns
          with `pickle.dumps` of them.  They are dicts with a list inside, or dataclass instances.
many-files  The time and memory of a call that opens 100 000 small files, in turns with the same
          call when it notes nothing.
shared    The disk space of 500 waiting calls that share an argument of 200 MB.
"""

import ctypes
import os
import pickle
import resource
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import chdir, contextmanager
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

from msgspec.structs import replace

from cluster_reconciler import ClusterExecutor
from cluster_reconciler.actors.functions.calls import CallPacker
from cluster_reconciler.actors.functions.surroundings import ScriptSurroundings
from cluster_reconciler.actors.results.records.contents import with_file_listing
from cluster_reconciler.actors.results.records.format import encode_record
from cluster_reconciler.actors.results.records.reader import read_records
from cluster_reconciler.executors import origins
from tests.proofs.command_line import parser_of
from tests.proofs.local_costs import PR_SET_CHILD_SUBREAPER, collect_all, cpu_of, give_up, started

SCRIPT = """
def square(x):
    return x * x
numbers = range({calls})
{side}
assert values == [x * x for x in numbers]
"""
OURS = """
from cluster_reconciler import ClusterExecutor
with ClusterExecutor() as pool:
    values = list(pool.map(square, numbers))
"""
SUBMITIT = """
from submitit import LocalExecutor
values = [job.result() for job in LocalExecutor("logs").map_array(square, numbers)]
"""
CPU_OF_ALL, OWN_CPU, TIME = "CPU of all processes", "CPU of the caller and the reconciler", "time"
NAME, FEW, BATCH, SETTLE_S = "call", 100, 500, 10
FILES, SHARING = 100_000, 500
RECORDS = 50_000
WITH_RECORDS = """
from dataclasses import dataclass

@dataclass
class Record:
    number: int
    name: str
    scores: list

RECORDS = [{kind}(number=n, name=str(n), scores=[n, n / 2]) for n in range({count})]

def pick(number):
    return RECORDS[number]
"""
WITH_PEAK = """
import os, sys
_, status, usage = os.wait4(os.spawnv(os.P_NOWAIT, sys.argv[1], sys.argv[1:]), 0)
print(usage.ru_maxrss)
sys.exit(status != 0)
"""
"""Prints a command's peak memory in kB.  A child of this large process would inherit its peak."""


def run_script(side, calls):
    """Return the seconds that a script takes, with all the processes that it starts."""
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    files = {"script.py": SCRIPT.format(side=side, calls=calls)}
    with started((sys.executable, "script.py"), files) as (process, began, _):
        said, _ = process.communicate()
        elapsed = time.monotonic() - began
        assert process.returncode == 0, said[-2000:]
    used = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    return {CPU_OF_ALL: used, TIME: elapsed}


def record_calls(count):
    """Leave an ended run of `count` successes in the current directory, and return their rows."""
    with ClusterExecutor(NAME) as pool:
        pool.submit(abs, -1).result()
    [start] = read_records(["outputs"]).starts
    [job], [group] = start.jobs.values(), start.record.groups
    label = origins.read(f"outputs/{job.node}")
    os.rename(f"outputs/{job.node}", "pattern")
    rows = {f"{NAME}-{n}": job.values | {"call": f"{n:020x}"} for n in range(count)}
    run = replace(start.record, groups=(replace(group, tasks=rows, rows=tuple(rows.values())),))
    lines = [replace(run, ended_at=None)]
    for index, (node, values) in enumerate(rows.items()):
        key, folder = f"{index:012x}", shutil.copytree("pattern", f"outputs/{node}")
        origins.write(folder, replace(label, ids=(key,)))
        copy = replace(job, id=key, node=node, values=values, outputs=node, fetch=key)
        lines.append(with_file_listing(copy, folder))
    Path(f"outputs/.results/{run.id}.jsonl").write_bytes(
        b"".join(map(encode_record, [*lines, run]))
    )
    return list(rows.values())


def calls_after(count, seconds):
    """Return the mean seconds of calls that follow each other, after `count` finished calls."""
    with own_project():
        rows = record_calls(count)
        with ClusterExecutor(NAME, resume=True) as pool:
            for at in range(0, count, BATCH):
                jobs = pool.run.jobs(pool.run.add_rows(NAME, rows[at : at + BATCH]))
                assert {job.result for job in jobs} == {"succeeded"}, "a record was not accepted"
            reconciler = pool.run.status(details=False).run.pid
            pool.submit(abs, -2).result()
            time.sleep(SETTLE_S)  # The reconciler may still be writing down the earlier calls.
            began, before = time.monotonic(), time.process_time() + cpu_of(reconciler)
            calls = 0
            while time.monotonic() - began < seconds:
                assert pool.submit(abs, calls).result() == calls
                calls += 1
            used = time.process_time() + cpu_of(reconciler) - before
            elapsed = time.monotonic() - began
    return {OWN_CPU: used / calls, TIME: elapsed / calls}


def compare(measure, sides, aims, turns):
    """Measure two sides in turns, print their medians, and return whether all aims are met."""
    runs = [], []
    for turn in range(turns):
        for index in (1, 0) if turn % 2 else (0, 1):
            runs[index].append(measure(sides[index]))
    are_met = []
    for figure in runs[0][0]:
        first, second = ([run[figure] for run in side] for side in runs)
        ratio = statistics.median(first) / statistics.median(second)
        line = f"  {figure:38}{cell(first):30}{cell(second):30}{ratio:.3f}"
        if figure in aims:
            are_met.append(ratio <= aims[figure])
            line += f", aim {aims[figure]}: {'met' if are_met[-1] else 'MISSED'}"
        print(line, flush=True)
    return all(are_met)


def cell(seconds):
    return f"{statistics.median(seconds):.3g} s ({min(seconds):.3g} to {max(seconds):.3g})"


def trivial(options):
    print(f"{f'{options.calls} trivial calls':40}{'ours':30}{'submitit':30}ratio", flush=True)
    for side in OURS, SUBMITIT:
        run_script(side, 1)  # This compiles the modules.
    measure = partial(run_script, calls=options.calls)
    return compare(measure, (OURS, SUBMITIT), {CPU_OF_ALL: 0.2}, options.turns)


def one_more(options):
    print(f"{'one more call':40}after {options.after:<24}after {FEW:<24}ratio", flush=True)
    measure = partial(calls_after, seconds=options.seconds)
    return compare(measure, (options.after, FEW), {OWN_CPU: 2, TIME: 2}, options.turns)


@contextmanager
def own_project():
    with tempfile.TemporaryDirectory(prefix="call-costs-") as folder, chdir(folder):
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        yield Path(folder)
        assert collect_all(60), "the run has left a process"


def timed(work):
    began = time.monotonic()
    work()
    return {TIME: time.monotonic() - began}


def latency(options):
    print(
        f"{'from submit to the result':40}{'a call':30}{'import cloudpickle':30}ratio", flush=True
    )
    with own_project(), ClusterExecutor(NAME) as pool:
        sides = (
            lambda: pool.submit(abs, -1).result(),
            partial(subprocess.run, [sys.executable, "-c", "import cloudpickle"], check=True),
        )
        sides[0]()  # The reconciler imports some modules only for its first job.
        return compare(timed, sides, {TIME: 1.6}, 20 * options.turns)


def records(options):
    are_met = []
    for title, kind in ("dicts", "dict"), ("dataclass instances", "Record"):
        print(f"{f'a module of {RECORDS} {title}':40}{'a later submit':30}{'pickle.dumps':30}ratio")
        with own_project() as project:
            Path("dataset.py").write_text(WITH_RECORDS.format(kind=kind, count=RECORDS))
            sys.path.insert(0, str(project))
            are_met.append(later_submits(import_module("dataset"), 3 * options.turns))
            sys.path.remove(str(project))
            del sys.modules["dataset"]
    return all(are_met)


def later_submits(module, turns):
    """Compare `submit` with pickling the module's records, and return whether the aim is met."""
    futures = []

    def submit():
        futures.append(pool.submit(module.pick, len(futures)))

    def measure(work):
        figures = timed(work)
        # A call that still ran would take a core from the next measurement.
        assert futures[-1].result() == module.RECORDS[len(futures) - 1]
        return figures

    with ClusterExecutor(NAME) as pool:
        measure(submit)  # Only the first one imports the module afresh.
        return compare(measure, (submit, partial(pickle.dumps, module.RECORDS)), {TIME: 3}, turns)


def many_files(options):
    print(f"{f'a call that opens {FILES} files':40}{'observed':30}{'not observed':30}ratio")

    def read_all(folder):
        for number in range(FILES):
            with open(f"{folder}/{number % 100}/{number}") as file:
                file.read()

    peaks = {}

    def run(path):
        began = time.monotonic()
        command = [sys.executable, "-c", WITH_PEAK, sys.executable, path]
        peaks[path] = int(subprocess.check_output(command, cwd="node")) / 1000
        return {TIME: time.monotonic() - began}

    with own_project() as project:
        for number in range(FILES):
            os.makedirs(f"data/{number % 100}", exist_ok=True)
            Path(f"data/{number % 100}/{number}").write_text("small")
        os.mkdir("node")
        paths = project / "observed", project / "plain"
        for path, surroundings in zip(
            paths, (ScriptSurroundings({}, is_local=True), None), strict=True
        ):
            CallPacker("", surroundings).pack(read_all, [str(project / "data")], {}).save(path)
            run(path)
        is_quick = compare(run, paths, {TIME: 1.2}, 5 * options.turns)
    return is_within("more memory", peaks[paths[0]] - peaks[paths[1]], 20) and is_quick


def shared(_options):
    print(f"{SHARING} calls that share an argument of 200 MB", flush=True)

    def work(number, data, gate):
        while not os.path.exists(gate):
            time.sleep(0.1)
        return data[number]

    data = os.urandom(200 * 10**6)
    with own_project() as project, ClusterExecutor(NAME, parallel=1) as pool:
        began = time.monotonic()
        futures = [pool.submit(work, n, data, str(project / "gate")) for n in range(SHARING)]
        print(f"  {'one submit':38}{(time.monotonic() - began) / SHARING:.3g} s")
        used = int(subprocess.check_output(["du", "-sk", "."]).split()[0]) * 1024 / 10**6
        for future in futures[:2:-1]:
            future.cancel()
        Path("gate").touch()
        assert bytes(future.result() for future in futures[:3]) == data[:3]
    return is_within("disk space", used, 500)


def is_within(figure, megabytes, aim):
    print(f"  {figure:38}{megabytes:.3g} MB, aim {aim}: {'met' if megabytes < aim else 'MISSED'}")
    return megabytes < aim


PARTS = {
    "trivial": trivial,
    "one-more": one_more,
    "latency": latency,
    "records": records,
    "many-files": many_files,
    "shared": shared,
}


def main():
    parser = parser_of(".call_costs", __doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--calls", type=int, default=40, help="for `trivial`")
    parser.add_argument("--seconds", type=float, default=30, help="for `one-more`")
    parser.add_argument("--after", type=int, default=10_000, metavar="CALLS")
    parser.add_argument("--turns", type=int, default=3, help="runs of each side")
    options = parser.parse_args()
    parts = options.parts or list(PARTS)
    if unknown := set(parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; there are {', '.join(PARTS)}")
    if min(options.calls, options.seconds, options.after, options.turns) <= 0:
        parser.error("--calls, --seconds, --after and --turns must be above 0")
    if "trivial" in parts and not find_spec("submitit"):
        parser.error("submitit is not installed; run `pip install --group peers`")
    # The CPU time of a background process counts only if this process adopts it.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGALRM, give_up)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    are_met = [PARTS[part](options) for part in parts]
    return int(not all(are_met))


if __name__ == "__main__":
    sys.exit(main())
