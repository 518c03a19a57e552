"""Long checks of the kind `ec2`.

    python -m tests.proofs.ec2 training [--torch FOLDER] [--steps 600]

`training` runs examples/train twice on spot instances of the fake.  In the second run, rank 0 is
preempted with its checkpoint.  Both runs must give the same weights.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import EXAMPLE, weights_of


def train(folder, torch, steps, *, is_disturbed):
    """The example as it is, but its packages are on PYTHONPATH, so it downloads nothing."""
    with project_at_ec2(folder) as project:
        cloud = project.cloud
        cloud.lag, cloud.boot_time, cloud.console_delay = 1, 2, 1
        shutil.copy(EXAMPLE / "train.py", project.folder)
        (project.folder / "requirements.txt").touch()
        project.write(
            f"budget = {{ per_hour = 1.00, total = 5.00 }}\n{(EXAMPLE / 'cluster.toml').read_text()}"
            f"\nspot = true\nargs = ['--steps', '{steps}']\nenv.PIP_NO_INDEX = '1'\n"
            f"env.PYTHONPATH = '{torch}'"
        )
        project.up()
        if is_disturbed:
            project.until(lambda: saver(cloud), "rank 0 saves a checkpoint")
            cloud.preempt(saver(cloud).id)
        project.finish()
        return weights_of(project), project.said(), len(cloud.instances), cloud.billing()


def saver(cloud):
    time.sleep(0.2)  # Each look starts a process in each box.
    running = (one for one in cloud.billing() if one.state == "running")
    return next((one for one in running if one.box.run("find /home -name checkpoint-0.pt")), None)


def training(options):
    # A box sees this machine's files, apart from those of users and the temporary ones.
    with tempfile.TemporaryDirectory(dir="/opt") as shared, tempfile.TemporaryDirectory() as own:
        os.chmod(shared, 0o755)
        if options.torch is None:
            pip = [sys.executable, "-m", "pip", "install", "-q", "--target", shared]
            subprocess.run([*pip, "-r", EXAMPLE / "requirements.txt"], check=True)
        else:
            shutil.copytree(options.torch, shared, copy_function=link_or_copy, dirs_exist_ok=True)
        calm = train(Path(own, "calm"), shared, options.steps, is_disturbed=False)
        rough = train(Path(own, "rough"), shared, options.steps, is_disturbed=True)
    for name, (weights, _, rented, left) in ("undisturbed", calm), ("preempted", rough):
        print(f"{name:12}", *weights, f"{rented} machines rented, {len(left)} left")
    is_same = len({*calm[0], *rough[0]}) == 1
    has_resumed = "preempted" in rough[1] and re.search(r"resuming after step [1-9].*", rough[1])
    print("the same weights" if is_same else "DIFFERENT weights", has_resumed and has_resumed[0])
    return is_same and has_resumed and (calm[2:], rough[2:]) == ((3, []), (4, []))


def link_or_copy(source, target):
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def arguments():
    parser = parser_of("", __doc__)
    parser.prog = "python -m tests.proofs.ec2"
    parts = parser.add_subparsers(required=True, metavar="NAME")
    one = parts.add_parser("training", help="the PyTorch example at the fake, with a preemption")
    one.set_defaults(part=training)
    one.add_argument("--steps", type=int, default=600)
    one.add_argument(
        "--torch", type=Path, metavar="FOLDER",
        help="has the example's requirements, from `pip install --target`; default: install them",
    )  # fmt: skip
    return parser.parse_args()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    chosen = arguments()
    sys.exit(not chosen.part(chosen))
