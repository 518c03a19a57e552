"""One training sweep on local nodes, an SSH host, Slurm and the stand-in for Vast.ai at once.

    python -m tests.proofs.provider_list_sweep [--picture docs/images/dashboard-providers.png]

The reconciler is killed while all four work, a rented machine is outbid, and the budget runs out.
Every trial must end once, with the numbers and the weights of an undisturbed run.  The stand-in's
ledger must stay within the total, and no machine may be left.  It needs root and five minutes.
"""

import json
import os
import re
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from cluster_reconciler import connect, list_runs
from cluster_reconciler.executors.node.machine import read_proc
from tests.kits.cli.process_kit import Command
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.schedulers.slurm_cluster import Slurm
from tests.kits.ssh.hosts import Lab
from tests.kits.web.page_kit import chromium, expect, tab
from tests.proofs.command_line import parser_of
from tests.proofs.vast import node_of

PROVIDERS = {"process", "lab", "slurm", "spot"}
TRIALS = 24
TOTAL = 0.45
PRICE_FACTOR = 30
"""With it, the total pays for two machines for less than three minutes."""
PATIENCE = 600

TRAIN = '''"""Fits a network with one hidden layer to a sine wave, and saves after each epoch."""
import json, math, os, random, sys, time, uuid

lr, seed, pause = float(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
chance = random.Random(seed)
done, units = 0, [[chance.gauss(0, 1), chance.gauss(0, 1), chance.gauss(0, 0.3)] for _ in range(8)]
if os.path.exists("model.json"):
    with open("model.json") as file:
        done, units = json.load(file)
    print("continues after epoch", done, flush=True)

def error(x):
    return math.fsum(v * math.tanh(w * x + b) for w, b, v in units) - math.sin(x)

def loss():
    return math.fsum(error(n / 10) ** 2 for n in range(-30, 31)) / 61

for epoch in range(done + 1, 6):
    chance = random.Random(100 * seed + epoch)
    for _ in range(600):
        x = chance.uniform(-3, 3)
        change = lr * error(x)
        for unit in units:
            w, b, v = unit
            hidden = math.tanh(w * x + b)
            back = change * v * (1 - hidden**2)
            unit[:] = w - back * x, b - back, v - change * hidden
    with open("new.json", "w") as file:
        json.dump([epoch, units], file)
    os.replace("new.json", "model.json")
    print(f"epoch {epoch}: loss {loss():.5f}", flush=True)
    time.sleep(pause)
with open("metrics.json", "w") as file:
    json.dump({"loss": loss()}, file)
print("ends as", uuid.uuid4().hex)
'''
GROUP = """
[groups.trial]
matrix = {{ lr = [0.1, 0.03, 0.01, 0.003], seed = [1, 2, 3, 4, 5, 6] }}
copy = "code"
command = "python3 train.py $lr $seed {pause}"
restart = "on-failure"
checkpoints = ["model.json"]
checkpoint_every = "5s"
summary = "metrics.json"
"""
LISTED = """name = "sweep"
unattended = "10m"
budget = {{ total = {total}, margin = "25s" }}
{group}
provider = [
  {{ name = "process", parallel = 1 }},
  "lab",
  {{ name = "slurm", parallel = 2 }},
  {{ name = "spot", wait = "10s", parallel = 2 }},
]

[providers.lab]
kind = "ssh"
hosts = ["h0"]
slots = 1
ssh_config = "{ssh_config}"

[providers.slurm]

[providers.spot]
kind = "vast"
api_key = "env:VAST_API_KEY"
image = "pytorch/pytorch"
gpu = "RTX 4090:1"
spot = true
{vast}"""


def output_of(project, *words):
    code, said = project.run(*words, seconds=PATIENCE)
    assert code == 0, said
    return said


def results_of(project, run):
    """Return the rows of `results`, and each trial's loss and weights."""
    lines = output_of(project, "results", "--json", "--run", run).splitlines()
    [table] = (json.loads(line) for line in lines if line.startswith("{"))
    outputs = project.folder / "outputs"
    return table["rows"], {
        row["node"]: (row["loss"], (outputs / row["node"] / "model.json").read_text())
        for row in table["rows"]
    }


def undisturbed(project):
    shape = f"name = 'calm'\n{GROUP.format(pause=0)}parallel = 2"
    (project.folder / "calm.toml").write_text(shape)
    output_of(project, "up", "calm.toml")
    _, numbers = results_of(project, "calm")
    (project.folder / "outputs").rename(project.folder / "calm")
    return numbers


def start(project):
    project.start("up", "--logs", "--yes")
    project.until(
        lambda: (project.process.pid, "running") in {(run.pid, run.state) for run in list_runs()},
        "it has the run",
        takes_s=PATIENCE,
    )


def status_when(project, holds, what):
    """Return the first status for which the condition holds."""
    deadline = time.monotonic() + PATIENCE
    while not holds(status := connect("sweep").status()):
        assert project.process.poll() is None, f"`up` ended before: {what}"
        assert time.monotonic() < deadline, f"it never happened: {what}"
        time.sleep(0.5)
    return status


def all_work(status):
    return {node.provider for node in status.nodes if node.state == "running"} == PROVIDERS


def saved_rentals(status):
    """Return the trials on rented machines that have a checkpoint at home, and far to go."""
    running = (n for n in status.nodes if n.provider == "spot" and n.state == "running")
    saved = {n.node: Path(n.checkpoint, "model.json") for n in running if n.checkpoint}
    return [node for node, model in saved.items() if json.loads(model.read_text())[0] <= 3]


def disturb(project, picture):
    """Run the sweep to its end, and return the trial that has lost its machine."""
    start(project)
    status_when(project, all_work, "all four providers work")
    project.kill()
    print("killed the reconciler while all four providers worked", flush=True)
    start(project)
    if picture:
        take_picture(project, picture)

    lost = saved_rentals(status_when(project, saved_rentals, "a rented trial has saved"))[0]
    [rental] = (one for one in project.fake.running() if node_of(one) == lost)
    project.fake.outbid(rental.id)
    print(f"outbid the machine of {lost}", flush=True)

    status = status_when(project, lambda seen: seen.run.spend.rentals_ended, "the budget is spent")
    print(f"the budget ended the rentals with {TRIALS - status.run.succeeded} trials left:")
    print(output_of(project, "status").split("\n\n")[2], flush=True)
    assert project.process.wait(PATIENCE) == 0, "`up` has failed"
    return lost


def take_picture(project, picture):
    def is_under_way(status):
        done = {node.provider for node in status.nodes if node.state == "succeeded"}
        return all_work(status) and done == PROVIDERS

    dashboard = Command(project.folder.parent, "dashboard", "--run", "sweep")
    try:
        dashboard.wait_for("#token=", "Ctrl-C")
        with chromium() as browser, tab(browser, viewport={"width": 1280, "height": 920}) as page:
            status_when(project, is_under_way, "each provider has finished a trial")
            page.goto(dashboard.out.strip())
            expect(page.get_by_label("Providers of trial")).to_be_visible()
            expect(page.get_by_text("epoch").first).to_be_visible()
            page.screenshot(path=picture)
    finally:
        dashboard.process.terminate()
        dashboard.process.wait()


def left_behind(project, host, slurm):
    mark = f"XDG_STATE_HOME={project.env['XDG_STATE_HOME']}".encode()
    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    own = (pid for pid in pids if mark in read_proc(pid, "environ").split(b"\0"))
    local = [pid for pid in own if b"train.py" in read_proc(pid, "cmdline")]
    rented = [rental.id for rental in project.fake.existing()]
    return [*(run.name for run in list_runs()), *local, *host.places(), *slurm.jobs(), *rented]


def findings(project, expected, lost, left):
    """Return whether each claim holds, by the text that reports it."""
    rows, numbers = results_of(project, "sweep")
    where = Counter(row["provider"] for row in rows if row["state"] == "succeeded")
    log = output_of(project, "logs", "--run", "sweep")
    ends = Counter(node for node, _ in set(re.findall(r"(trial-\d+).*ends as (\w+)", log)))
    once = sum(count == 1 for count in ends.values())
    continued = sorted(set(re.findall(r"(trial-\d+).*continues after", log)))
    same = sum(numbers[node] == expected[node] for node in expected)
    spend = connect("sweep").status().run.spend
    billed = project.fake.cost()
    money = f"billed ${billed:.3f}, estimated ${spend.by_provider['spot']:.3f}, of ${TOTAL:.2f}"
    return {
        f"succeeded: {dict(where)}": where.keys() == PROVIDERS and where.total() == TRIALS,
        f"{once} of {TRIALS} trials ended once": once == TRIALS,
        f"{same} of {TRIALS} have the undisturbed loss and weights": same == TRIALS,
        f"continued from a checkpoint: {', '.join(continued)}": lost in continued,
        f"{len(project.fake.rentals)} rentals: {money}": max(billed, spend.total) <= TOTAL,
        f"left behind: {left or 'nothing'}": not left,
    }


def prove(folder, picture):
    with ExitStack() as stack:
        slurm = stack.enter_context(Slurm(folder / "slurm"))
        lab = stack.enter_context(Lab(folder / "lab"))
        host = lab.host()
        project = stack.enter_context(project_at_vast(folder, speed=10, load=1, lag=0.5))
        project.env |= slurm.environment
        os.environ["XDG_STATE_HOME"] = project.env["XDG_STATE_HOME"]
        stack.callback(project.run, "down", seconds=PATIENCE)
        for offer in project.fake.offers:
            offer.update({name: PRICE_FACTOR * offer[name] for name in ("min_bid", "dph_base")})
        (project.folder / "code").mkdir()
        (project.folder / "code/train.py").write_text(TRAIN)
        expected = undisturbed(project)

        group = GROUP.format(pause=7)
        vast = project.fake.table()
        shape = LISTED.format(total=TOTAL, group=group, ssh_config=lab.config, vast=vast)
        (project.folder / "cluster.toml").write_text(shape)
        lost = disturb(project, picture)
        return findings(project, expected, lost, left_behind(project, host, slurm))


def main():
    parser = parser_of(".provider_list_sweep", __doc__)
    parser.add_argument("--picture", type=Path, help="where to save a picture of the dashboard")
    picture = parser.parse_args().picture
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory() as folder:
        found = prove(Path(folder), picture)
    for text, holds in found.items():
        print(text if holds else f"WRONG: {text}")
    return int(not all(found.values()))


if __name__ == "__main__":
    sys.exit(main())
