"""Long checks of the kind `ec2`.

    python -m tests.clouds.proof_ec2 training [--torch FOLDER] [--steps 600]
    python -m tests.clouds.proof_ec2 account --region us-east-1 [--budget 0.25]

`training` runs examples/train twice on spot instances of the fake.  In the second run, rank 0 is
preempted with its checkpoint.  Both runs must give the same weights.

`account` RENTS REAL MACHINES: it checks the laws of the conformance kit with your AWS credentials.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from unittest import SkipTest

from cluster_reconciler import MachinesProvider, ProviderError
from cluster_reconciler.executors.conformance import LAWS, LawBroken, Subject, check
from cluster_reconciler.executors.providers.ec2.machines import Ec2Machines
from tests.clouds.ec2_kit import project_at_ec2, shape_of
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import EXAMPLE, weights_of

LEAST_S, ALONE_S = 60, 30 * 60
"""What EC2 bills for each start, and more than a machine lasts after this program was killed."""


def train(folder, torch, steps, *, is_disturbed):
    """The example as it is, but its `setup` finds the packages installed, and downloads nothing."""
    with project_at_ec2(folder) as project:
        cloud = project.cloud
        cloud.lag, cloud.boot_time, cloud.console_delay = 1, 2, 1
        for name in ("train.py", "requirements.txt"):
            shutil.copy(EXAMPLE / name, project.folder)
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
    has_resumed = "preempted" in rough[1] and re.search(r"resuming after step [1-9]", rough[1])
    print("the same weights" if is_same else "DIFFERENT weights", has_resumed and has_resumed[0])
    return is_same and has_resumed and (calm[2:], rough[2:]) == ((3, []), (4, []))


def link_or_copy(source, target):
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def account(options):
    rented, spent, broken = [], 0.0, []
    shape = shape_of(options.type, join_after=1)

    class Counted(Ec2Machines):
        def rent(self, order):
            price = order.offer.price
            if spent + (len(rented) + 1) * price * ALONE_S / 3600 > options.budget:
                raise ProviderError("the budget does not allow another machine")
            rented.append(price)
            return super().rent(order)

    with closing(Ec2Machines(options.region)) as machines:
        if any(offer.price is None for offer in machines.offers(shape)):
            sys.exit("the price is unknown, so the budget cannot be kept; run `doctor`")
    subject = Subject(lambda: MachinesProvider(Counted(options.region), unattended=300), shape, 300)
    for law in options.laws or LAWS:
        began = time.monotonic()
        try:
            check(law, subject)
            result = "holds"
        except SkipTest as why:
            result = f"skipped: {why}"
        except LawBroken as why:
            result = f"BROKEN: {why}"
            broken.append(law)
        spent += sum(rented) * max(LEAST_S, time.monotonic() - began) / 3600
        rented.clear()
        print(f"${spent:.4f} {law}: {result}", flush=True)
        if "the budget does not allow" in result:
            break
    print(f"{len(broken)} broken", *broken)
    return not broken


def arguments():
    parser = parser_of("", __doc__)
    parser.prog = "python -m tests.clouds.proof_ec2"
    parts = parser.add_subparsers(required=True, metavar="NAME")
    one = parts.add_parser("training", help="the PyTorch example at the fake, with a preemption")
    one.set_defaults(part=training)
    one.add_argument("--steps", type=int, default=600)
    one.add_argument(
        "--torch", type=Path, metavar="FOLDER",
        help="has the example's requirements, from `pip install --target`; default: install them",
    )  # fmt: skip
    one = parts.add_parser("account", help="the conformance kit in a real account")
    one.set_defaults(part=account)
    one.add_argument("--region", required=True)
    one.add_argument("--type", default="t3.micro")
    one.add_argument("--budget", type=float, default=0.25, help="US dollars for all laws")
    one.add_argument("laws", nargs="*", metavar="LAW", help="default: all")
    return parser.parse_args()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    chosen = arguments()
    try:
        sys.exit(not chosen.part(chosen))
    except ProviderError as error:
        sys.exit(str(error))
