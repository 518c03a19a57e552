"""What must hold at Vast.ai, shown at the fake through `up`.  It needs root.

    python -m tests.proofs.vast rates [--nodes 20] [--load 30]
    python -m tests.proofs.vast kills [--kills 100] [--nodes 16] [--life 240] [--seed 0]
    python -m tests.proofs.vast training --torch FOLDER [--steps 1500]

`rates` rents under the true rates.  All nodes must run within 1.2 times what these and the boot allow.

`kills` kills the reconciler at random moments, while replies are lost, offers are taken and machines
are outbid.  No node may have two machines at once, none may be left, and the estimate must be within
2 % of the ledger.  Time that no reconciler has watched counts at the full price, which overstates a
rental by seconds.  So after the kills the run goes on until the mean rental has lasted `--life` s.

`training` runs examples/train on one machine, twice.  The second time it is outbid.  Both runs must
give the same weights.
"""

import argparse
import hashlib
import random
import re
import shutil
import signal
import sys
import tempfile
import time
from itertools import combinations
from pathlib import Path

from cluster_reconciler.executors.providers.vast.label import parse_label
from tests.kits.clouds.fake_vast import INTERVALS
from tests.kits.clouds.vast_kit import project_at_vast

EXAMPLE = Path(__file__).resolve().parents[2] / "examples" / "train"
MACHINE = "image = 'pytorch/pytorch'\ngpu = 'RTX 4090:1'\n"
SERVICE = f"{MACHINE}command = 'echo started; exec sleep 100000'"
PATIENCE = 600


def rates(folder, options):
    with project_at_vast(folder, load=options.load, lag=2) as project:
        fake, began = project.fake, time.monotonic()
        project.write(f"count = {options.nodes}\n{SERVICE}", "budget = { per_hour = 100 }")
        project.up()
        project.until(lambda: "converged: " in project.said(), "all run", takes_s=PATIENCE)
        took = time.monotonic() - began
        times = [rental.began - time.time() + took for rental in fake.rentals.values()]
        calls = {name: len(fake.calls(name)) for name in ("search", "create", "list", "attach")}
        code, said = project.run("down", seconds=PATIENCE)
        least = (options.nodes - 1) * INTERVALS["create"] + options.load
        print(f"{len(fake.rentals)} rented; {options.nodes} run after {took:.1f} s")
        print(f"the creates came from {times[0]:.1f} s to {times[-1]:.1f} s")
        print(f"rates and boot allow {least:.1f} s: {took / least:.2f} times that")
        print(f"requests until then: {calls}; answers with 429: {dict(fake.throttled)}")
        print(f"down: exit {code} after {time.monotonic() - began - took:.0f} s")
        print(said.splitlines()[-1])
        is_calm = fake.throttled.total() <= 3 + options.nodes / 10
        is_exact = len(fake.rentals) == options.nodes and not (fake.existing() or code)
        return is_calm and is_exact and took <= 1.2 * least


def node_of(rental):
    return parse_label(rental.label)[1]["cluster-reconciler-node"]


def rented_seconds(fake):
    return sum((one.ended or time.time()) - one.began for one in [*fake.rentals.values()])


def kills(folder, options):
    chance = random.Random(options.seed)
    with project_at_vast(folder, speed=40, load=0.5, lag=0.3) as project:
        fake = project.fake
        for offer in fake.offers:  # At such prices the estimate is printed with enough digits.
            offer.update({name: 300 * offer[name] for name in ("min_bid", "storage_cost")})
        fake.offers += [{**one, "id": one["id"] + 100 * n} for one in fake.offers for n in (1, 2)]
        fake.loses = {"create": 0.4, "destroy": 0.4, "list": 0.05, "attach": 0.4}
        top = "unattended = '10m'\nbudget = { per_hour = 10000, total = 100000 }"
        project.write(f"count = {options.nodes}\nspot = true\n{SERVICE}", top)
        for kill in range(1, options.kills + 1):
            disturb(project, chance, options.nodes)
            if kill % 10 == 0:
                print(f"kill {kill}: {len(fake.rentals)} rentals", flush=True)
        converged = project.said().count("converged: ")
        project.up()
        project.until(
            lambda: project.said().count("converged: ") > converged, "all run", takes_s=PATIENCE
        )
        surplus = len(fake.existing()) - options.nodes
        life = options.life * len(fake.rentals)
        project.until(
            lambda: rented_seconds(fake) >= life, "the mean life", takes_s=life + PATIENCE
        )
        code, said = project.run("down", seconds=PATIENCE)
        print(said.splitlines()[-1])
        estimate = float(re.findall(r"about \$([\d,.]+) of", said)[-1].replace(",", ""))
        doubles = [
            (one.id, other.id)
            for one, other in combinations(fake.rentals.values(), 2)
            if node_of(one) == node_of(other) and other.began < (one.ended or float("inf"))
        ]
        error = estimate / fake.cost() - 1
        print(
            f"{options.kills} kills, {len(fake.rentals)} rentals, lost replies: {dict(fake.lost)}"
        )
        print(f"doubles: {doubles}; surplus: {surplus}; left: {[r.id for r in fake.existing()]}")
        print(f"ledger ${fake.cost():.2f}, estimate ${estimate:.2f}: {error:+.2%}")
        each = rented_seconds(fake) / len(fake.rentals)
        print(f"that is {error * each:+.1f} s for each rental, which has lasted {each:.0f} s")
        return not (code or doubles or surplus or fake.existing()) and abs(error) <= 0.02


def disturb(project, chance, nodes):
    """One reconciler, from its start to its kill, which mostly comes soon after a request."""
    fake, requests = project.fake, len(project.fake.requests)

    def changes():
        return len(fake.calls("create")) + len(fake.calls("destroy"))

    project.up()
    project.until(lambda: len(fake.requests) > requests, "its first request")
    if len(running := fake.running()) >= nodes / 2 and chance.random() < 0.7:
        fake.outbid(chance.choice(running).id)
    fake.taken = int(chance.random() < 0.2)
    before, latest = changes(), time.monotonic() + chance.choice((0, 1, 5, 5))
    project.until(lambda: changes() > before or time.monotonic() > latest, "a change")
    time.sleep(0.002 * 500 ** chance.random())
    project.kill()


def train(folder, options, *, is_outbid):
    """The hash of the weights."""
    folder.mkdir()
    with project_at_vast(folder, speed=5, load=1, lag=0.5) as project:
        fake = project.fake
        # A box has folders of its own for /tmp and /root, and this shows what they cover.
        fake.prepare = "mount --bind / /mnt"
        fake.env = {"PYTHONPATH": f"/mnt{options.torch.resolve()}", "PIP_NO_INDEX": "1"}
        shutil.copy(EXAMPLE / "train.py", project.folder)
        (project.folder / "requirements.txt").touch()
        group = (EXAMPLE / "cluster.toml").read_text().partition("count = 3\n")[2]
        steps = f"args = ['--steps', '{options.steps}']"
        project.write(f"{MACHINE}spot = true\n{steps}\n{group}", "budget = { total = 5 }")
        project.up()
        if is_outbid:
            project.until(lambda: "step 100:" in project.said(), "it trains", takes_s=PATIENCE)
            fake.outbid(fake.running()[0].id)
        code = project.process.wait(PATIENCE)
        assert (code, len(fake.rentals), fake.existing()) == (0, 1 + is_outbid, [])
        assert ("outbid" in project.said()) == is_outbid
        model = project.folder / "outputs/worker-0/model.pt"
        return hashlib.sha256(model.read_bytes()).hexdigest()[:16]


def training(folder, options):
    calm = train(folder / "undisturbed", options, is_outbid=False)
    outbid = train(folder / "outbid", options, is_outbid=True)
    print(f"undisturbed {calm}, outbid {outbid}; no machine is left")
    return calm == outbid


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parts = parser.add_subparsers(required=True, metavar="NAME")
    for proof, defaults in (
        (rates, {"nodes": 20, "load": 30}),
        (kills, {"kills": 100, "nodes": 16, "life": 240, "seed": 0}),
        (training, {"steps": 1500}),
    ):
        part = parts.add_parser(proof.__name__)
        part.set_defaults(proof=proof)
        for name, default in defaults.items():
            part.add_argument(f"--{name}", type=int, default=default)
    part.add_argument("--torch", type=Path, required=True, help="from `pip install --target`")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        holds = options.proof(Path(folder), options)
    print("it holds" if holds else "IT DOES NOT HOLD")
    return int(not holds)


if __name__ == "__main__":
    sys.exit(main())
