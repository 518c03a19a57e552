"""Moves trees to an sshd on loopback and back, in turns with `rsync -a` over the same sshd.

large  one file of random bytes
small  many files of 1 kB of text, in folders of 100
edit   `apply` after one edited line in a `copy` with 300 MB, until the node has read that line

Each time has a login.  Ours to the host also has the copy out of the cache and the start of a
command; ours back has the sync to the disk, which rsync lacks.  Memory is the largest growth (PSS)
of this process and all its descendants, which include the host's side.

The manual's figures are with TMPDIR on a tmpfs.
"""

import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

from cluster_reconciler import SshProvider
from cluster_reconciler.executors.node.machine import descendants, read_proc
from cluster_reconciler.messages import CommandEnded
from tests.kits.ssh.hosts import Lab
from tests.kits.ssh.lives_kit import Job
from tests.kits.ssh.outage_kit import write_project
from tests.kits.ssh.slow_line import SlowLine
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of


def memory():
    pids = [os.getpid(), *descendants(os.getpid())]
    found = (
        re.search(rb"^Pss: +(\d+)", read_proc(pid, "smaps_rollup"), re.MULTILINE) for pid in pids
    )
    return sum(int(one[1]) for one in found if one) / 1000


@contextmanager
def watched(provider):
    """The extra megabytes, and the longest time of a request on the host's link."""
    worst, idle, is_over = SimpleNamespace(memory=0, answer=0), memory(), threading.Event()

    def watch():
        while not is_over.wait(0.5):
            began = time.monotonic()
            provider.list_leases(1)
            worst.answer = max(worst.answer, time.monotonic() - began)
            worst.memory = max(worst.memory, memory() - idle)

    (thread := threading.Thread(target=watch)).start()
    try:
        yield worst
    finally:
        is_over.set()
        thread.join()


def timed(call, *given):
    os.sync()
    began = time.monotonic()
    call(*given)
    return time.monotonic() - began


def noise(path, megabytes):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        file.writelines(os.urandom(1_000_000) for _ in range(megabytes))


def large(folder, lab, options):
    noise(folder / "from/data/model", options.megabytes)
    both_ways(f"{options.megabytes} MB", folder, lab, options.rounds)


def small(folder, lab, options):
    for number in range(options.files):
        (above := folder / f"from/data/{number // 100}").mkdir(parents=True, exist_ok=True)
        (above / f"{number}.txt").write_text(os.urandom(500).hex())
    both_ways(f"{options.files} files", folder, lab, options.rounds)


def upload(job, source):
    heard = job.start(1, "true", resumes=str(source))
    until(lambda: any(type(one) is CommandEnded for one in heard.observed), "its end", takes_s=900)
    assert job.stop(1).is_success, heard.observed


def both_ways(title, folder, lab, rounds):
    rsync, source = ["rsync", "-a", "-e", f"ssh -F {lab.config}"], folder / "from"
    turns, watches, host = [], [], lab.hosts[0]
    for _ in range(rounds):
        with closing(SshProvider([host.name], ssh_config=lab.config)) as provider:
            job = Job(provider, ("data",))
            with watched(provider) as worst:
                there = timed(upload, job, source)
                back = timed(job.fetch, folder / "out/ours")
            job.destroy()
        until(lambda: not host.processes(), "the cache is removed", takes_s=900)
        subprocess.check_call(["diff", "-rq", source, folder / "out/ours"])
        remote = f"{host.name}:{folder}/out/there/"
        theirs = [
            timed(subprocess.check_call, [*rsync, *ends])
            for ends in ((f"{source}/", remote), (remote, folder / "out/back"))
        ]
        shutil.rmtree(folder / "out")
        turns.append(((there, theirs[0]), (back, theirs[1])))
        watches.append(worst)
    for way, pairs in zip(("to the host", "back"), zip(*turns, strict=True), strict=True):
        ours, theirs = map(statistics.median, zip(*pairs, strict=True))
        each = ", ".join(f"{a:.1f}/{b:.1f}" for a, b in pairs)
        print(f"{title} {way}: {ours:.2f} s, rsync {theirs:.2f} s: {ours / theirs:.2f} ({each})")
    print(f"  extra memory: {max(one.memory for one in watches):.0f} MB")
    print(f"  slowest answer on the link: {max(one.answer for one in watches) * 1000:.0f} ms")


def edit(folder, lab, options):
    def command(*words):
        line = [sys.executable, "-m", "cluster_reconciler", *words]
        subprocess.run(line, cwd=folder, check=True, capture_output=True)

    def apply(text):
        script.write_text(text)
        command("apply", "--yes")
        until(lambda: (host.home / "seen").read_text() == text, "it runs the edit")

    line, script = SlowLine(lab, host := lab.hosts[0]), folder / "app/train.py"
    noise(folder / "app/weights", 300)
    script.write_text("first")
    write_project(folder, lab, {"w": {"copy": "app", "command": SERVICE, "restart": "always"}})
    command("up", "-d")
    try:
        before = line.sent
        times = [timed(apply, f"edit {number}") for number in range(options.rounds)]
        sent = (line.sent - before) / options.rounds
    finally:
        command("down")
    print(f"one edited line in 300 MB: {statistics.median(times):.2f} s, {sent / 1000:.0f} kB")


SERVICE = "cp train.py ~/seen; exec sleep 1000"
PARTS = {part.__name__: part for part in (large, small, edit)}


def main():
    parser = parser_of(".transfer_speed", __doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--files", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    for name in options.only:
        with tempfile.TemporaryDirectory() as folder, Lab(Path(folder, "lab")) as lab:
            os.environ["XDG_STATE_HOME"] = f"{folder}/state"
            lab.host()
            PARTS[name](Path(folder), lab, options)


if __name__ == "__main__":
    main()
