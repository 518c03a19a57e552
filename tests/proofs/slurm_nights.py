"""Slurm runs the reconciler while nobody is logged in.  Needs root and SLURM_ROOT.

sweep     12 tasks of a minute, three at a time, and a last step, compared with a job array;
          then the same with poll_interval = "120s", in passes and under a reconciler that stays
one-job   the same sweep with short tasks, under MaxJobsPerUser=1
training  a training across three wall times and a preemption, compared with an undisturbed one
watched   a training that saves every 8 s, across three wall times, with `logs -f` all the time
kills     sweeps with short tasks, until the reconciler's job has been killed 20 times
sheet     a sheet of paired files with poll_interval = "120s", through a timeout of sbatch and a
          preempted pass; then `up --stale` after one added and one edited sample

Each part has its own cluster of three hosts, so the parts can run side by side.  All of the user's
processes on the login node are killed after `up -d`, and she returns when Slurm's queue is empty.
Only in `watched` does she come back at once.

The sweep and the array are timed from the first command until the queue is empty.  On a busy
machine, add `--cpu-shares 20000`, as for the manual's figures, which were taken at a load of 8.
"""

import hashlib
import random
import re
import shutil
import signal
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from cluster_reconciler.executors.providers.slurm.chain import FAILURES_FILE
from tests.kits.schedulers.alice import PROGRAM, alice_on
from tests.kits.schedulers.box import HOME, UID, USER
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

TASKS, KILLS, WALL_TIMES, STEPS = 12, 20, 3, 560
STEPS_A_SAVE = 32
RATIO_MAX, HELD_MAX_S, NIGHT_S = 1.2, 10, 900
CALLS_MAX, DELAY_MAX_S, POLL_S = 80, 5, 120
RUNS = ".local/state/*/runs/*"
WAYS_TO_KILL = {
    "scancel": "scancel $0",  # Even with --signal=KILL, this begins with SIGTERM.
    "SIGKILL": "kill -KILL $(pgrep -P $(pgrep -f 'slurmstepd: .'$0.batch))",
}
TASK = (
    "echo $SLURM_JOB_START_TIME $(date +%s.%N) >>~/delays; "
    "echo {index} >>~/began; sleep {seconds}; echo {index} >result"
)
SWEEP = """
[groups.task]
provider = "cluster"
count = 12
parallel = 3
gpu = "A100:1"
command = '{task}'
outputs = ["result"]
restart = "never"

[groups.last]
provider = "cluster"
after = ["task"]
command = 'echo last >>~/began; cat ~/project/outputs/task-*/result >result'
outputs = ["result"]
restart = "never"
"""
TRAINING = f"""
[groups.train]
provider = "cluster"
time = "1m"
gpu = "A100:1"
copy = "."
command = "python3 train.py {STEPS} 0.25 >>~/steps"
outputs = ["weights", "checkpoint"]
restart = "on-failure"
retries = 1
"""
WATCHED = TRAINING.replace(" >>", f" {STEPS_A_SAVE} | tee -a ") + 'checkpoints = ["checkpoint"]'
TRAIN = """
import os, pickle, random, sys, time
from pathlib import Path

steps_a_save = int(sys.argv[3]) if sys.argv[3:] else 1
step, weights, momentum, data = 0, [0.0] * 16, [0.0] * 16, random.Random(0)
if os.path.exists("checkpoint"):
    step, weights, momentum, data = pickle.loads(Path("checkpoint").read_bytes())
while step < int(sys.argv[1]):
    inputs = [data.gauss(0, 1) for _ in weights]
    error = sum((w - 1) * x for w, x in zip(weights, inputs)) + data.gauss(0, 1)
    momentum = [0.9 * m + error * x for m, x in zip(momentum, inputs)]
    weights = [w - 0.001 * m for w, m in zip(weights, momentum)]
    step += 1
    print(os.environ.get("SLURM_JOB_ID"), step, flush=True)
    if step % steps_a_save == 0:
        Path("new").write_bytes(pickle.dumps((step, weights, momentum, data)))
        os.replace("new", "checkpoint")
    time.sleep(float(sys.argv[2]))
Path("weights").write_text(repr(weights))
"""
SHEET = """
[groups.align]
provider = "cluster"
matrix = "samples.csv"
row_files = ["left", "right"]
command = 'echo "$sample" >>~/began; sleep 10; cat "$left" "$right" >result'
outputs = ["result"]
restart = "never"

[groups.merge]
provider = "cluster"
after = ["align"]
command = 'echo merge >>~/began; cat ~/project/outputs/align-*/result >result'
outputs = ["result"]
restart = "never"
"""
FAULTY_SBATCH = """#!/bin/sh
case "$*" in *--comment*merge-0*)
  if mkdir ~/timed-out 2>/dev/null; then
    echo 'sbatch: error: Batch job submission failed: Socket timed out on send/recv operation' >&2
    exit 1
  fi
esac
exec /usr/bin/sbatch "$@"
"""


class Job(NamedTuple):
    id: str
    name: str
    state: str
    cpu_seconds: str
    asked: str
    start: str
    end: str


def accounts(alice):
    """Return Slurm's records of all the user's jobs."""
    fields = "JobIDRaw,JobName,State,CPUTimeRAW,ReqTRES,Start,End"
    text = alice.cluster.admin("sacct", "-nPXD", f"-u{USER}", "-Snow-1days", f"-o{fields}")
    return [Job(*line.split("|")) for line in text.splitlines()]


def final_accounts(alice):
    until(lambda: all(job.end != "Unknown" for job in accounts(alice)), "the accounts are complete")
    return accounts(alice)


@contextmanager
def site(options):
    """Start a cluster, and yield its user.  After a failure, show her jobs and logs."""
    with (
        tempfile.TemporaryDirectory() as folder,
        alice_on("slurm", Path(folder), hosts=3, accounting=True) as alice,
    ):
        if options.cpu_shares:  # Inside the cluster, this path is its own cgroup.
            alice.cluster.run("tee", "/sys/fs/cgroup/cpu/cpu.shares", stdin=options.cpu_shares)
        if options.default_scheduling:
            config = alice.cluster.folder / "slurm.conf"
            config.write_text(re.sub("SchedulerParameters=.*", "", config.read_text()))
            alice.cluster.admin("scontrol", "reconfigure")
        try:
            yield alice
        except BaseException:
            print(*(" ".join(job) for job in accounts(alice)), sep="\n")
            for log in alice.cluster.home.glob(".local/state/**/*.log"):
                if log.name in {"pass.log", "reconciler.log"}:
                    print(log, log.read_text(), sep="\n")
            raise


def start_and_leave(alice, groups, keys="", line="up -d"):
    """Run `up -d`, and kill the user's processes on the login node."""
    alice.write(f'name = "night"\n{groups}', f'reconciler = "job"\n{keys}')
    alice(line)
    # The login node also sees the processes of the other hosts, which are in nested namespaces.
    here = "pgrep", "-u", UID, "--ns", 1, "--nslist", "pid"
    while pids := alice.cluster.run(*here, check=False).split():
        alice.cluster.run("kill", "-KILL", *pids, check=False)


def until_morning(alice):
    until(lambda: not alice.cluster.jobs(), alice.cluster.jobs, takes_s=NIGHT_S)


def check_nothing_is_left(alice):
    until(lambda: not alice.cluster.run("pgrep", "-u", UID, check=False), "no process is left")
    folders = alice.cluster.home.glob("**/machines/*")
    left = [*(one for one in folders if one.name != "expiring"), *alice.left()]
    assert not left, left


def sweep_groups(seconds):
    return SWEEP.format(task=TASK.format(index="$CLUSTER_RECONCILER_INDEX", seconds=seconds))


def start_sweep(alice, seconds):
    start_and_leave(alice, sweep_groups(seconds))


def check_each_began_once(alice):
    began = (alice.cluster.home / "began").read_text().split()
    assert sorted(began) == sorted([*map(str, range(TASKS)), "last"]), began


def check_sweep(alice):
    """Check the files first, because a subcommand could finish what the night has left undone."""
    check_each_began_once(alice)
    for index in range(TASKS):
        assert (alice.folder / f"outputs/task-{index}/result").read_text() == f"{index}\n"
    seen = (alice.folder / "outputs/last-0/result").read_text().split()
    assert sorted(map(int, seen)) == [*range(TASKS)], seen
    check_nothing_is_left(alice)
    states = [node["state"] for node in alice.nodes()]
    assert states == ["succeeded"] * (TASKS + 1), states


def array_seconds(alice):
    began = time.monotonic()
    task = TASK.format(index="$SLURM_ARRAY_TASK_ID", seconds=60)
    job = alice.run("sbatch", "--parsable", "--array=0-11%3", "--gres=gpu:a100:1", "--wrap", task)
    alice.run("sbatch", f"--dependency=afterok:{job.strip()}", "--wrap", "echo last >>~/began")
    until_morning(alice)
    check_each_began_once(alice)
    return time.monotonic() - began


def longest_delay(alice):
    """Return the most seconds from a job's start, which Slurm rounds down, to its command's."""
    rows = map(str.split, (alice.cluster.home / "delays").read_text().splitlines())
    return max(float(command) - int(job) for job, command in rows)


def slow_sweep(alice, *, has_passes):
    """Run the sweep with a long `poll_interval`, and return the longest delay of a command."""
    key, calls, began = f'poll_interval = "{POLL_S}s"', alice.count_calls(), time.monotonic()
    if has_passes:
        start_and_leave(alice, sweep_groups(60), key)
        until_morning(alice)
    else:
        alice.write(f'unattended = "finish"\n{sweep_groups(60)}', key)
        assert alice.up().outer.wait(NIGHT_S) == 0
    took, count, delay = time.monotonic() - began, len(calls()), longest_delay(alice)
    how = "in passes" if has_passes else "under a reconciler that stays"
    print(f"from a job's start to its command's, with {key}, {how}: at most {delay:.1f} s")
    print(f"  that sweep took {took:.0f} s and {count} calls", flush=True)
    check_sweep(alice)
    return delay


def sweep(alice, options):
    with site(options) as second, site(options) as third, ThreadPoolExecutor() as pool:
        slow = [
            pool.submit(slow_sweep, second, has_passes=True),
            pool.submit(slow_sweep, third, has_passes=False),
        ]
        sweep_and_array(alice, options)
        assert max(one.result() for one in slow) <= DELAY_MAX_S


def sweep_and_array(alice, options):
    calls = alice.count_calls()
    with site(options) as other, ThreadPoolExecutor() as pool:
        array, began = pool.submit(array_seconds, other), time.monotonic()
        start_sweep(alice, 60)
        until_morning(alice)
        ours, theirs = time.monotonic() - began, array.result()
    own = [job for job in final_accounts(alice) if ".reconciler." in job.name]
    held = sum(int(job.cpu_seconds) for job in own) / (TASKS + 1)
    asked = {job.asked for job in own}
    count = len(calls())
    print(f"calls of squeue and scontrol: {count}")
    print(f"{ours:.0f} s, and the array {theirs:.0f} s: {ours / theirs:.2f} times as long")
    print(f"the reconciler's {len(own)} jobs asked for {asked}, and held {held:.1f} s a task")
    check_sweep(alice)
    print("13 of 13, each once; nothing left", flush=True)
    assert count <= CALLS_MAX
    assert all("cpu=1" in one.split(",") and "gpu" not in one for one in asked)
    assert held < HELD_MAX_S
    assert ours / theirs <= RATIO_MAX


def one_job(alice, _options):
    alice.cluster.limit("MaxJobsPerUser=1")
    began = time.monotonic()
    start_sweep(alice, 5)
    until_morning(alice)
    took = time.monotonic() - began
    check_sweep(alice)
    print(f"13 of 13 in {took:.0f} s, each once; nothing left")


def steps_by_job(alice):
    steps = {}
    with suppress(FileNotFoundError):
        for job, step in re.findall(r"(\d+) (\d+)\n", (alice.cluster.home / "steps").read_text()):
            steps.setdefault(job, []).append(int(step))
    return steps


def start_training(alice, groups):
    """Train once without Slurm, for the undisturbed weights, and then start the run."""
    (alice.folder / "train.py").write_text(TRAIN)
    alice.cluster.run("python3", f"{HOME}/project/train.py", STEPS, 0, user=True)
    start_and_leave(alice, groups)


def check_weights(alice):
    files = alice.cluster.home / "weights", alice.folder / "outputs/train-0/weights"
    undisturbed, disturbed = (hashlib.sha256(file.read_bytes()).hexdigest()[:16] for file in files)
    print(f"weights {disturbed}, and undisturbed {undisturbed}")
    assert disturbed == undisturbed


def training(alice, _options):
    start_training(alice, TRAINING)

    def second_job():
        return [job for job, steps in steps_by_job(alice).items() if len(steps) > 20][1:]

    [job] = until(second_job, "the second job trains", takes_s=NIGHT_S)
    urgent = "--partition=urgent", "--exclusive", "--nodes=3", "--output=/dev/null"
    alice.cluster.admin("sbatch", *urgent, "--wrap", "sleep 10")
    until_morning(alice)

    ends, done = [], 0
    for job, steps in steps_by_job(alice).items():
        ends.append(alice.cluster.record(job))
        print(f"job {job}: steps {steps[0]} to {steps[-1]},", *ends[-1])
        assert steps[0] in {done, done + 1}, "only an unsaved step may be repeated"
        done = steps[-1]
    check_weights(alice)
    assert ends[1][0] == "PREEMPTED"
    [log] = alice.cluster.home.glob(".local/state/*/ended-runs/*/reconciler.log")
    wall_times = log.read_text().count("was stopped before its machine's wall time")
    assert wall_times == len(ends) - 2 >= WALL_TIMES
    check_nothing_is_left(alice)
    assert [node["state"] for node in alice.nodes()] == ["succeeded"]
    print(f"{wall_times} wall times and a preemption; nothing left")


def check_continued(alice):
    """Check that each job has lost at most the steps since one save.  Return all jobs' steps."""
    jobs, done = steps_by_job(alice), 0
    for job, steps in jobs.items():
        lost = done + 1 - steps[0]
        assert 0 <= lost <= STEPS_A_SAVE, f"job {job} began with step {steps[0]}, after {done}"
        done = steps[-1]
    return jobs


def watched(alice, _options):
    start_training(alice, WATCHED)
    with alice.log.open("a") as log:
        follower = subprocess.Popen(
            [*alice.words, PROGRAM, "logs", "-f"], stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    alice.callback(follower.kill)

    def has_ended():
        check_continued(alice)
        return follower.poll() is not None

    until(has_ended, "`logs -f` ends with the run", takes_s=NIGHT_S)
    until_morning(alice)

    jobs = check_continued(alice)
    for job, steps in jobs.items():
        print(f"job {job}: steps {steps[0]} to {steps[-1]}")
        assert f"| {job} {steps[0]}\n" in alice.log.read_text(), "`logs -f` has followed each job"
    check_weights(alice)
    assert len(jobs) - 1 >= WALL_TIMES
    check_nothing_is_left(alice)
    assert [node["state"] for node in alice.nodes()] == ["succeeded"]
    repeated = sum(map(len, jobs.values())) - STEPS
    print(f"{len(jobs) - 1} wall times, {repeated} steps repeated; nothing left")


def unfinished_passes(alice):
    """Return the ids of the passes that have begun since the last one that did all its work."""
    for file in alice.cluster.home.glob(f"{RUNS}/{FAILURES_FILE}"):
        with suppress(FileNotFoundError):
            return file.read_text().split()
    return []


def kill_passes(alice, shares):
    """Kill passes until the queue is empty, each after the next of `shares` of a pass's length.

    Every third pass in a row is spared, and gives that length.  A share is removed once Slurm
    confirms that the pass did not complete.
    """
    seen, length, tried = set(), 2.0, {}
    with ThreadPoolExecutor() as pool:
        morning = pool.submit(until_morning, alice)
        while not morning.done():
            time.sleep(0.02)
            if not (row := unfinished_passes(alice)) or (job := row[-1]) in seen:
                continue
            seen.add(job)
            if len(row) > 2 or not shares:
                began = time.monotonic()
                until(lambda job=job: job not in unfinished_passes(alice), takes_s=NIGHT_S)
                length = time.monotonic() - began
                continue
            share = shares.pop()
            time.sleep(share * length)
            how = "SIGKILL" if len(shares) % 4 else "scancel"
            alice.cluster.admin("sh", "-c", WAYS_TO_KILL[how], job, check=False)
            tried[job] = share, f"{how} for job {job} after {share * length:.1f} s"
        morning.result()
    for job, (share, what) in tried.items():
        state, _ = alice.cluster.record(job)
        print(f"{what}: {'too late' if state == 'COMPLETED' else state}", flush=True)
        if state == "COMPLETED":
            shares.append(0.9 * share)


def kills(alice, options):
    shares = [(number + 1) / KILLS for number in range(KILLS)]
    random.Random(options.seed).shuffle(shares)
    sweeps = 0
    while shares:
        sweeps += 1
        start_sweep(alice, "$((8 + CLUSTER_RECONCILER_INDEX % 3 * 5))")
        kill_passes(alice, shares)
        check_sweep(alice)
        jobs = sum(".reconciler." not in job.name for job in final_accounts(alice))
        print(f"13 of 13, each once; nothing left; {KILLS - len(shares)} kills so far", flush=True)
        print(f"{jobs} Slurm jobs for {sweeps * (TASKS + 1)} tasks", flush=True)
        (alice.cluster.home / "began").unlink()
        shutil.rmtree(alice.folder / "outputs")


def write_sheet(alice, samples):
    """Write the sheet and its files.  `samples` has each sample's two texts."""
    rows = ["sample,left,right"]
    for name, texts in samples.items():
        paths = f"{name}_1.fq", f"{name}_2.fq"
        rows.append(",".join((name, *paths)))
        for path, text in zip(paths, texts, strict=True):
            (alice.folder / path).write_text(f"{text}\n")
    (alice.folder / "samples.csv").write_text("\n".join(rows) + "\n")


def check_sheet(alice, samples, expected):
    log = alice.cluster.home / "began"
    began = sorted(log.read_text().split())
    merged = sorted((alice.folder / "outputs/merge-0/result").read_text().split())
    print("  ran:", *began, "\n  merged:", *merged, flush=True)
    assert began == expected
    assert merged == sorted(text for texts in samples.values() for text in texts)
    check_nothing_is_left(alice)
    log.unlink()


def sheet(alice, _options):
    samples = {name: (f"{name}1", f"{name}2") for name in "abcd"}
    key = f'poll_interval = "{POLL_S}s"'
    write_sheet(alice, samples)
    (alice.own_programs / "sbatch").write_text(FAULTY_SBATCH)
    (alice.own_programs / "sbatch").chmod(0o755)
    began = time.monotonic()
    start_and_leave(alice, SHEET, key)
    print(f"4 samples with {key}; the user has left", flush=True)

    until((alice.cluster.home / "timed-out").exists, "sbatch times out", takes_s=NIGHT_S)
    job = unfinished_passes(alice)[-1]
    print(f"{time.monotonic() - began:.0f} s: sbatch of the merge has timed out in pass {job}")
    urgent = "--partition=urgent", "--exclusive", "--nodes=3", "--output=/dev/null"
    alice.cluster.admin("sbatch", *urgent, "--wrap", "true")
    until_morning(alice)
    state, _ = alice.cluster.record(job)
    print(f"{time.monotonic() - began:.0f} s: the run has ended; pass {job} was {state}")
    assert state == "PREEMPTED"
    check_sheet(alice, samples, ["a", "b", "c", "d", "merge"])

    samples |= {"b": ("b1", "b2-edited"), "e": ("e1", "e2")}
    write_sheet(alice, samples)
    began = time.monotonic()
    start_and_leave(alice, SHEET, key, "up -d --stale")
    until_morning(alice)
    print(f"`up -d --stale` after editing b and adding e: {time.monotonic() - began:.0f} s")
    check_sheet(alice, samples, ["b", "e", "merge"])
    print(alice("results"))


def main():
    parts = {
        "sweep": sweep,
        "one-job": one_job,
        "training": training,
        "watched": watched,
        "kills": kills,
        "sheet": sheet,
    }
    parser = parser_of(".slurm_nights", __doc__)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--seed", type=int, default=0, help="for the order of the kills")
    parser.add_argument(
        "--default-scheduling",
        action="store_true",
        help="use Slurm's default SchedulerParameters, instead of scheduling every second",
    )
    parser.add_argument(
        "--cpu-shares", help="the clusters' weight on a busy machine; default: 1024"
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with site(options) as alice:
        parts[options.part](alice, options)


if __name__ == "__main__":
    main()
