"""A `transformers.Trainer` loses its machine three times, and still ends with the same weights.

    python -m tests.proofs.trainer --python PYTHON [--ranks 2] [--steps 240]

PYTHON has torch, transformers and accelerate.  The program knows nothing of the reconciler: it
saves as Trainer does, and resumes from the last folder that it finds.  It runs twice on SSH hosts.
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
from cluster_reconciler.executors.node.machine import read
from tests.kits.ssh.hosts import IP, Lab
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import project_in

LOSSES = 3
TRAINING = """
import os, sys, time
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments
from transformers import set_seed
from transformers.trainer_utils import get_last_checkpoint

class Slowly(TrainerCallback):
    def on_step_end(self, *_, **__):
        time.sleep(0.4)

set_seed(0)
torch.set_num_threads(1)
config = GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2)
model = GPT2LMHeadModel(config)
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (512, 16))]
arguments = TrainingArguments(
    "ckpt", max_steps=int(sys.argv[1]), save_steps=20, save_total_limit=2, use_cpu=True,
    disable_tqdm=True, report_to=[], ddp_find_unused_parameters=False,
)
trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Slowly()])
os.makedirs("ckpt", exist_ok=True)
last = get_last_checkpoint("ckpt")
print(f"begins from {last} in a world of {arguments.world_size}", flush=True)
trainer.train(resume_from_checkpoint=last)
trainer.save_model("model")
"""


def start(project, options):
    (project.folder / "train.py").write_text(TRAINING)
    launcher = "-m torch.distributed.run --nproc-per-node 1 " * (options.ranks > 1)
    project.write(
        f"name = '{project.folder.name}'\n"
        f"[groups.rank]\ncount = {options.ranks}\ntogether = {str(options.ranks > 1).lower()}\n"
        f"copy = '.'\ncommand = '{options.python} {launcher}train.py {options.steps}'\n"
        "restart = 'on-failure'\nretries = 1\ncheckpoints = ['ckpt']\ncheckpoint_every = '5s'\n"
        "outputs = ['model*']"
    )
    project.up()


def copy_of_rank_0(project):
    return connect(project.folder.name).status().nodes[0].checkpoint


def folder_of(project, rank):
    """The working folder of its training.  None: that does not run."""
    mark = f"CLUSTER_RECONCILER_INDEX={rank}".encode()
    for pid in project.processes():
        if mark in read(pid, "environ").split(b"\0") and b"train.py" in read(pid, "cmdline"):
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
    pattern = rf"begins from ckpt/checkpoint-(\d+) in a world of {options.ranks}"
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
