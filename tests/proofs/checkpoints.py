"""Copies checkpoints from an SSH host while programs overwrite, rename, rotate and stall.

Each file of a save is filled with the number of its step.  A copy is torn if a file is short or
mixed, or if one folder has two steps.  Plain copies of the same folders show that the writers can
tear one.  All times are a tenth of the real ones, except for the writer that saves without a rest.
"""

import os
import random
import shlex
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from cluster_reconciler import ProviderError
from cluster_reconciler.executors.checkpoints import CopyOrder
from cluster_reconciler.executors.node.checkpoints import QUIET_S
from cluster_reconciler.executors.providers.remote.agent import checkpoints
from cluster_reconciler.executors.providers.ssh.provider import SshProvider
from tests.kits.ssh.hosts import Lab
from tests.kits.ssh.lives_kit import Job
from tests.kits.waiting import until
from tests.proofs.command_line import parser_of

WAYS = "overwrite", "rename", "rotate", "stall", "restless"
NAMES, PIECES, PIECE_BYTES = ("model", "optimizer", "state"), 4, 2**16
WRITER = f"""
import itertools, os, random, shutil, sys, time
way, chance = sys.argv[1], random.Random(sys.argv[2])
os.makedirs("ckpt/runs")
log = open("ckpt/runs/events.out.tfevents.1", "ab", buffering=0)
for step in itertools.count(1):
    folder = f"ckpt/checkpoint-{{step}}" if way == "rotate" else "ckpt/last"
    os.makedirs(folder, exist_ok=True)
    for name in {NAMES}:
        path = f"{{folder}}/{{name}}"
        with open(path + ".tmp" * (way == "rename"), "wb", buffering=0) as file:
            for _ in range({PIECES}):
                stalls = way == "stall" and chance.random() < 0.06
                time.sleep(1.0 if stalls else chance.uniform(0, 0.01))
                file.write(step.to_bytes(4, "big") * {PIECE_BYTES // 4})
        if way == "rename":
            os.replace(path + ".tmp", path)
        time.sleep(chance.uniform(0, 0.03))
    shutil.rmtree(f"ckpt/checkpoint-{{step - 2}}", ignore_errors=True)
    for _ in range(chance.randint(9, 14)):
        log.write(b"loss")
        time.sleep(0.06)
"""


def is_whole(copy):
    saves = [one for one in Path(copy, "ckpt").iterdir() if one.name != "runs"]
    for save in saves:
        contents = {path.name: path.read_bytes() for path in save.iterdir()}
        expected = contents.get("model", b"")[:4] * (PIECES * PIECE_BYTES // 4)
        if not expected or contents != dict.fromkeys(NAMES, expected):
            return False
    return bool(saves)


def keep_two(*kept):
    for other in {*Path(kept[-1]).parent.glob("2*")} - {*map(Path, kept)}:
        shutil.rmtree(other)


def copies_of(way, provider, folder, count, seed):
    job, counts, last = Job(provider, ("ckpt",), f"{way}-0"), Counter(), ""
    job.start(1, shlex.join([sys.executable, "-c", WRITER, way, str(seed)]))
    node, chance = provider._runner.nodes[job.identity], random.Random(seed)
    quiet = QUIET_S if way == "restless" else QUIET_S / 10
    while counts["copies"] < count:
        prune = partial(keep_two, last)
        order = CopyOrder(1, ("ckpt",), f"{folder}/{way}", last, 30, threading.Event(), prune)
        until(partial(provider.has_new_checkpoints, job.identity, order), "it saves")
        time.sleep(chance.uniform(0, 0.6))
        with suppress(OSError), tempfile.TemporaryDirectory(dir=folder) as plain:
            work = f"{provider.describe_node(job.identity)['directory']}/work"
            shutil.copytree(f"{work}/ckpt", f"{plain}/ckpt")
            counts.update({"plain": 1, "plain torn": not is_whole(plain)})
        try:
            before, last = last, checkpoints.download_checkpoints(node, order, quiet).folder
        except ProviderError:
            counts["repeated"] += 1
            assert counts["repeated"] < 10 + count, f"{way}: no copy succeeds"
            continue
        counts.update(copies=1, torn=not all(map(is_whole, filter(None, (before, last)))))
    job.stop(1)
    job.destroy()
    return counts


def prove(folder, count, seed):
    """`count` copies for each writer."""
    with Lab(Path(folder, "lab")) as lab:
        lab.host()
        settings = {"ssh_config": lab.folder / "config", "state_dir": f"{folder}/nodes"}
        with closing(SshProvider(["h0"], slots=len(WAYS), **settings)) as provider:
            work = partial(copies_of, provider=provider, folder=folder, count=count, seed=seed)
            with ThreadPoolExecutor(len(WAYS)) as pool:
                return dict(zip(WAYS, pool.map(work, WAYS), strict=True))


def main():
    parser = parser_of(".checkpoints", __doc__)
    parser.add_argument("--copies", type=int, default=300)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_STATE_HOME"] = f"{folder}/state"
        found = prove(folder, -(-options.copies // len(WAYS)), options.seed)
    found["all"] = sum(found.values(), Counter())
    for way, one in found.items():
        print(
            f"{way}: {one['torn']} of {one['copies']} copies are torn, {one['repeated']} rounds "
            f"were repeated; plain copies: {one['plain torn']} of {one['plain']}"
        )
    sys.exit(bool(found["all"]["torn"]))


if __name__ == "__main__":
    main()
