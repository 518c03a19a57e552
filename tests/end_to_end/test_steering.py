"""One file's sweep is moved to each kind, watched, thinned out and extended by the command line."""

import json
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.fake_ec2 import REGION
from tests.kits.clouds.vast_kit import environment, project_at_vast
from tests.kits.exec_kit import User, provider_table
from tests.kits.schedulers.alice import alice_on
from tests.kits.variants import proofs
from tests.kits.waiting import until

pytestmark = [pytest.mark.server, pytest.mark.timeout(400)]

SWEEP = """
{table}
setup = "echo ready >prepared"
env.PLACE = "there"
[groups.t]
matrix.lr = [{rates}]
copy = "app"
command = "sh train.sh"
restart = "on-failure"
outputs = ["model"]
summary = "logs/*/m.csv"
scalars = {{ step = "step {{}}:", loss = "val loss {{}}" }}
[groups.best]
provider = "process"
after = ["t"]
command = "cat outputs/t-*/model >models"
copy = "app"
restart = "never"
outputs = ["models"]
"""
TRAIN = """
echo $lr $code $PLACE $(cat prepared) >>model
mkdir -p logs/v0; printf 'epoch,acc\\n0,0.5\\n' >logs/v0/m.csv
trap 'echo step 2: val loss 9; echo 1,0.25 >>logs/v0/m.csv; exit 0' TERM
echo step 0: val loss 2; echo step 1: val loss 4
until [ $code = new -o -e end ]; do sleep 0.3; done; sleep 1
echo step 2: val loss 3; echo 1,0.75 >>logs/v0/m.csv
"""


class Site(NamedTuple):
    run: Callable[[str], str]
    """Runs a subcommand, which must succeed, and returns its standard output."""
    folder: Path
    provider: str
    table: str
    machines: Callable[[], list] = list

    def write(self, rates, code):
        (self.folder / "app").mkdir(exist_ok=True)
        (self.folder / "app/train.sh").write_text(f"code={code}{TRAIN}")
        (self.folder / "cluster.toml").write_text(SWEEP.format(table=self.table, rates=rates))

    def results(self):
        rows = json.loads(self.run("results --json --columns loss,loss.min,acc"))["rows"]
        return [[row.get(name) for name in ("state", "loss", "loss.min", "acc")] for row in rows]


@pytest.fixture
def site(kind, tmp_path, monkeypatch):
    with ExitStack() as stack:
        if kind in {"slurm", "kubernetes"}:
            alice = stack.enter_context(alice_on(kind, tmp_path))
            alice.write("")
            table = (alice.folder / "cluster.toml").read_text()
            yield Site(alice, alice.folder, "cluster", table, alice.machines)
            return
        for name, value in environment(tmp_path).items():
            monkeypatch.setenv(name, value)
        monkeypatch.chdir(tmp_path)
        if kind == "ec2":
            project = stack.enter_context(project_at_ec2(tmp_path))
            table = f"[providers.ec2]\nregion = '{REGION}'\n{project.settings}"
            machines = project.cloud.billing
        elif kind == "vast":
            fake = stack.enter_context(project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1)).fake
            table = f"[providers.vast]\nimage = 'pytorch/pytorch'\n{fake.table()}"
            machines = fake.existing
        else:
            table, machines = provider_table(kind, tmp_path, stack) or "[providers.process]", list
        user = User(tmp_path)
        stack.callback(user, "down")
        yield Site(lambda line: user(line).out, tmp_path, kind, table, machines)


@pytest.mark.parametrize(
    "kind", ["vast", *proofs("process", "slurm", "kubernetes", "ec2", "docker", "ssh")]
)
def test_a_moved_sweep_loses_a_trial_gains_another_and_keeps_all_numbers(site):
    outputs = site.folder / "outputs"
    site.write("1e-3, 1e-6", "old")
    site.run(f"up -d --provider {site.provider}")
    until(lambda: len([*outputs.glob(".live/*/logs/v0/m.csv")]) == 2)
    until(lambda: site.results() == [["running", 4, 2, 0.5]] * 2, site.results)

    site.run("cancel lr=0.000001")
    until(lambda: len(site.machines()) <= 1, site.machines)
    site.write("1e-3, 1e-6, 3e-3", "new")
    site.run("apply --no-restart --yes")
    site.run("exec t-0 -- touch end")
    table = site.run("wait")

    assert "1 cancelled" in table and "0.75" in table
    ended = [["succeeded", 3, 2, 0.75], ["cancelled", 9, 2, 0.25], ["succeeded", 3, 2, 0.75]]
    assert site.results() == ended
    assert (outputs / "t-1/model").read_text() == "1e-6 old there ready\n"
    assert (outputs / "best-0/models").read_text() == "1e-3 old there ready\n3e-3 new there ready\n"
    until(lambda: not site.machines() and not (outputs / ".live").exists(), site.machines)

    site.run("up --resume")
    assert site.results() == ended
    assert (outputs / "t-0/model").read_text() == "1e-3 old there ready\n"
