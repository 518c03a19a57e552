"""A `transformers.Trainer` loses its machine three times, and still ends with the same weights.

    python -m tests.proofs.trainer --python PYTHON [--ranks 2] [--steps 240]

PYTHON has torch, transformers and accelerate.  The program is the recipe for Trainer, with a pause
after each step.  It runs twice on SSH hosts.
In the second run a machine is wiped three times, each time after a new copy of the checkpoints.
With one retry, the job succeeds only if these losses use up no try.
"""

import hashlib
import os
import re
import shutil
import signal
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from cluster_reconciler import connect
from cluster_reconciler.executors.node.machine import read_proc
from tests.kits.ssh.hosts import IP, Lab
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import project_in
from tests.proofs.recipes import BATCHES, copy_recipe, edit

LOSSES = 3
SLOWLY = """
import time, transformers

class Slowly(transformers.TrainerCallback):
    def on_step_end(self, *_, **__):
        time.sleep(0.4)

torch.set_num_threads(1)
trainer.add_callback(Slowly())
"""


def start(project, options):
    copy_recipe("trainer", project.folder)
    edit(project.folder / "train.py", "trainer.train(", f"{SLOWLY}trainer.train(")
    shape = project.folder / "cluster.toml"
    edit(shape, "count = 2", f"count = {options.ranks}")
    edit(shape, "torchrun", f"{options.python} -m torch.distributed.run")
    edit(shape, "--epochs 1", f"--epochs {options.steps * options.ranks // BATCHES}")
    project.write(
        f"name = '{project.folder.name}'\n{shape.read_text()}retries = 1\ncheckpoint_every = '5s'"
    )
    project.up()


def copy_of_rank_0(project):
    return connect(project.folder.name).status().nodes[0].checkpoint


def folder_of(project, rank):
    """The working folder of its training.  None: that does not run."""
    mark = f"CLUSTER_RECONCILER_INDEX={rank}".encode()
    for pid in project.processes():
        if mark in read_proc(pid, "environ").split(b"\0") and b"train.py" in read_proc(
            pid, "cmdline"
        ):
            with suppress(OSError):
                return Path(os.readlink(f"/proc/{pid}/cwd"))
    return None


def lose_machine(project, rank):
    """After the next copy its host loses power, and comes back without the node's folder."""
    project.until(lambda: folder_of(project, rank), "the training runs")
    before = copy_of_rank_0(project)
    project.until(lambda: copy_of_rank_0(project) not in {None, before}, "a new copy is home")
    folder = folder_of(project, rank)
    [host] = (host for host in project.hosts if folder.is_relative_to(host.home))
    host.power_off()
    shutil.rmtree((folder.parent / ".node").resolve())
    shutil.rmtree(folder.parent)
    host.power_on()
    print(f"wiped the machine of rank {rank}", flush=True)


def compare(folder, lab, options):
    weights, left = {}, []
    for name, losses in ("undisturbed", 0), ("disturbed", LOSSES):
        with project_in(folder / name, lab) as project:
            start(project, options)
            for loss in range(losses):
                lose_machine(project, loss % options.ranks)
            project.finish()
            model = project.folder / "outputs/rank-0/model/model.safetensors"
            weights[name] = hashlib.sha256(model.read_bytes()).hexdigest()[:16]
            said = project.log.read_text()
            left += project.left()
        print(f"{name:12}", weights[name], flush=True)
    pattern = r"begins from ckpt/checkpoint-(\d+)"
    steps = sorted({*map(int, re.findall(pattern, said))})
    is_same = len({*weights.values()}) == 1
    print(f"resumed after steps {steps}")
    print(f"{'the same' if is_same else 'DIFFERENT'} weights; left behind: {left or 'nothing'}")
    return is_same and len(steps) == LOSSES and not left


def main():
    parser = parser_of(".trainer", __doc__)
    parser.add_argument("--python", required=True, type=os.path.abspath)
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--steps", type=int, default=240)
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as name, Lab(f"{name}/lab") as lab:
        os.environ["XDG_STATE_HOME"] = f"{name}/state"
        for _ in range(options.ranks):
            lab.isolated_host() if os.getuid() == 0 and IP else lab.host()
        return int(not compare(Path(name), lab, options))


if __name__ == "__main__":
    sys.exit(main())
