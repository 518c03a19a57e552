"""The training example at the stand-in of Vast.ai, on a market where much goes wrong.

    python -m tests.proofs.bad_market [--torch FOLDER]

The cheapest host is below the floors, the next cannot start a container, and the third triples its
price just before the order.  On the fourth, the price rises above the bid after a checkpoint.  The
login expires while the fifth trains, and is renewed only when the status has asked for it.  The
weights must be those of an undisturbed training, within the budget, and nothing may be left.  It
needs root.
"""

import hashlib
import json
import shutil
import sys
import tempfile
from pathlib import Path

from tests.kits.clouds.fake_vast import KEY, offer
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.process.process_kit import paths_under
from tests.proofs.command_line import parser_of
from tests.proofs.real_jobs import EXAMPLE, PATIENCE, install_torch, undisturbed_weights

STEPS, TOTAL, MAX_PRICE = 3000, 0.50, 0.40
BROKEN, OUTBIDS, GOOD = 501, 503, 504
TORCHRUN = "python -m torch.distributed.run --nproc-per-node 3 --master-addr 127.0.0.1"
GROUP = f"""image = "pytorch/pytorch"
spot = true
max_price = {MAX_PRICE}
copy = "."
command = "{TORCHRUN} train.py --steps {STEPS}"
restart = "on-failure"
checkpoints = ["checkpoint-*.pt"]
checkpoint_every = "5s"
outputs = ["model.pt"]
"""
"""A gang cannot span containers behind NAT, so one machine has all three ranks."""


def log_in(project, session):
    """As `vastai tfa login` does."""
    (folder := Path(project.env["XDG_CONFIG_HOME"], "vastai")).mkdir(parents=True, exist_ok=True)
    (folder / "vast_api_key").write_text(KEY)
    (folder / "vast_tfa_key").write_text(session)


def prepare(project, torch):
    fake = project.fake
    fake.offers[0] = offer(0, reliability=0.55, inet_down=9.0, cuda_max_good=11.4)
    fake.broken_hosts = {BROKEN: "Error response from daemon: OCI runtime create failed"}
    fake.rises, fake.sessions = [1, 3], ["the-first-session", "the-next-session"]
    fake.env = {"PYTHONPATH": torch, "GLOO_SOCKET_IFNAME": "lo"}
    log_in(project, fake.sessions[0])
    del project.env["VAST_API_KEY"]
    shutil.copy(EXAMPLE / "train.py", project.folder)
    project.write(GROUP, f"budget = {{ per_hour = {MAX_PRICE}, total = {TOTAL} }}")
    file = project.folder / "cluster.toml"
    file.write_text(file.read_text().replace("api_key = 'env:VAST_API_KEY'\n", ""))


def disturb(project):
    fake, copies = project.fake, project.folder / "outputs/checkpoints"
    project.until(
        lambda: paths_under(copies, "checkpoint-*.pt"), "a checkpoint is copied", takes_s=PATIENCE
    )
    fake.outbid(fake.running()[0].id)
    project.until(lambda: "resuming after step" in project.said(), "it resumes", takes_s=PATIENCE)
    fake.expired, refused = fake.sessions[:1], len(fake.calls("destroy"))
    project.until(
        lambda: fake.calls("destroy")[refused:], "the destroy is refused", takes_s=PATIENCE
    )
    project.until(lambda: "`vastai tfa login`" in project.run("status")[1], "it says what to do")
    print(project.run("status")[1], end="")
    assert len(fake.existing()) == 1, "the machine has gone without a login"
    log_in(project, fake.sessions[1])


def train(folder, torch):
    [expected] = undisturbed_weights(folder / "undisturbed", torch, STEPS)
    with project_at_vast(folder, speed=20, load=0.5, lag=0.2) as project:
        prepare(project, torch)
        project.up()
        disturb(project)
        code, fake = project.process.wait(PATIENCE), project.fake
        model = (project.folder / "outputs/worker-0/model.pt").read_bytes()
        is_same = hashlib.sha256(model).hexdigest().startswith(expected)
        hosts = [one.offer["machine_id"] for one in fake.rentals.values()]
        left = [one.id for one in fake.existing()] + json.loads(project.run("ps", "--json")[1])[
            "runs"
        ]
        print(
            f"exit code {code}; hosts {hosts}; {'the same' if is_same else 'DIFFERENT'} weights; "
            f"billed ${fake.cost():.4f} of ${TOTAL:.2f}; left: {left}"
        )
        is_in_order = hosts == [BROKEN, OUTBIDS, GOOD]
        return not code and is_same and is_in_order and fake.cost() <= TOTAL and not left


def main():
    parser = parser_of(".bad_market", __doc__)
    parser.add_argument("--torch", type=Path, metavar="FOLDER", help="as for real_jobs")
    options = parser.parse_args()
    # The machines have a /tmp of their own, and see this machine's /var/tmp.
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryDirectory(dir="/var/tmp") as seen:
        torch = Path(seen, "torch")
        if options.torch:
            shutil.copytree(options.torch, torch)
        else:
            install_torch(torch)
        return int(not train(Path(name), torch))


if __name__ == "__main__":
    sys.exit(main())
