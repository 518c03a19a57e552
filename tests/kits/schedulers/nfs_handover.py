"""Plays a login host and a compute node on the two NFS clients, and prints what each has seen.

This program runs inside the kernel of `nfs.py`.  Its arguments are the two mounts and the script
with which a job takes its stored start.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.executors.node.agent import stored_start
from cluster_reconciler.executors.node.keeper import life
from cluster_reconciler.executors.node.shared_directories import (
    SharedDirectories,
    read_outcome,
    recorded_ends,
)

LIFE = {"number": 1, "digest": "d", "may_end": True, "results": []}


def queue(login, name):
    stored_start.create_queued_directory(login, name, {})
    stored_start.store_start_request(login.folder(name), b"start")


def take(starter, folder):
    """Run the job's script, with `cat` in place of Python, and return the start that it took."""
    words = "sh", "-c", starter, "sh", folder, "sh", "-c", "cat"
    return subprocess.check_output(words, stdin=subprocess.DEVNULL, text=True, timeout=100)


def succeed(folder):
    life.begin_life(folder, LIFE)
    Path(folder, "work").mkdir(exist_ok=True)
    Path(folder, "work/model").write_text("weights")
    life.record_end(folder, life.new_end_record(1, "exit", "", 0))


def hand_over(login, node, starter):
    for name in ("status", "withdrawal", "fetch"):
        queue(login, name)
        # The login host learns that the job's files are missing.
        read_outcome(login, name, ["model"])
    for name in ("status", "withdrawal", "fetch"):
        take(starter, node.folder(name))
        succeed(node.folder(name))
    yield "ends", [*recorded_ends(login, ["status"])]
    yield "withdrawal", stored_start.withdraw(login.folder("withdrawal"), 1)
    read_outcome(login, "fetch", ["model"])
    yield "model", Path(login.working_folder("fetch"), "model").read_text()

    os.path.exists(node.folder("early"))
    queue(login, "early")
    yield "is_hidden", not os.path.exists(node.folder("early"))
    yield "taken", take(starter, node.folder("early"))


def locks(*mounts):
    first, second = (RunFolder(Path(mount, "state/runs/t")) for mount in mounts)
    yield first.acquire()
    yield second.acquire()
    first.release()
    yield second.acquire()
    yield first.acquire()


if __name__ == "__main__":
    *mounts, starter = sys.argv[1:]
    seen = dict(hand_over(*map(SharedDirectories, mounts), starter))
    print(json.dumps({**seen, "locks": [*locks(*mounts)]}))
