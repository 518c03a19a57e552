"""A job on a machine of either fake cloud, run through the command line."""

import os
import signal
from contextlib import suppress

import pytest

from cluster_reconciler.actors.runs.control.run_dir.folder import RunFolder
from cluster_reconciler.executors.node.keeper.life import LIFE_FILE
from tests.kits.clouds.cloud_clock import PRICE, CloudClock
from tests.kits.clouds.ec2_kit import project_at_ec2
from tests.kits.clouds.held_fetch import allow_held_fetches
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import NEVER_S, until

STOP_S = 120
HOUR = 3600
SPOT = "spot = true\n"
JOB = (
    "command = '''trap 'echo saved >>model; exit 1' TERM; echo ran >>model; echo began\n"
    "until test -s /run/code; do sleep 0.1; done; echo ended; exit $(cat /run/code)'''\n"
    f"stop_time = {STOP_S}\n"
)
OUTPUTS = "outputs = ['model']\n"


class Vast:
    def __init__(self, project):
        self.project, self.fake = project, project.fake
        self._settings = ""

    def configure(self, line):
        self._settings += f"\n{line}"

    def write(self, top, keys):
        self.project.write(f"image = 'pytorch/pytorch'\n{keys}", top, self._settings)

    def machines(self):
        return [*self.fake.rentals.values()]

    def left(self):
        return self.fake.existing()

    def stops(self):
        return [at for at, status in self.machines()[0].history if status == "exited"]

    def is_stopped(self):
        return self.machines()[0].status == "exited"

    def cost(self):
        return self.fake.cost()

    def hide_machines(self, hides):
        self.fake.outage = "empty" if hides else None

    def destroy_machine(self):
        self.fake._destroy(self.machines()[0].id, key=self.machines()[0].key)

    def set_price(self, per_hour):
        for offer in self.fake.offers:
            offer["dph_base"] = per_hour


class Ec2:
    def __init__(self, project):
        self.project, self.fake = project, project.cloud

    def configure(self, line):
        self.project.settings += f"\n{line}"

    def write(self, top, keys):
        self.project.write(f"name = 'train'\n{top}\n[groups.worker]\n{keys}")

    def machines(self):
        return [*self.fake.instances.values()]

    def left(self):
        return self.fake.billing()

    def stops(self):
        return [at for at, _ in self.machines()[0].stops]

    def is_stopped(self):
        return self.machines()[0].state == "stopped"

    def cost(self):
        return self.fake.bill()

    def hide_machines(self, hides):
        self.fake.lag = NEVER_S if hides else 0

    def set_price(self, per_hour):
        self.fake.prices["m5.large"] = per_hour


@pytest.fixture
def cloud(request, tmp_path):
    if request.param == "ec2":
        with project_at_ec2(tmp_path) as project:
            project.cloud.rack.pauses_uptime = True
            allow_held_fetches(project.cloud.rack)
            yield Ec2(project)
            end_reconciler(project)
    else:
        with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
            project.fake.rack.pauses_uptime = True
            allow_held_fetches(project.fake.rack)
            yield Vast(project)
            end_reconciler(project)


@pytest.fixture
def clock(cloud, tmp_path, monkeypatch):
    """The clock of the reconciler, the machines and the ledger.  A cent lasts for `CENT_S`."""
    clock = CloudClock(tmp_path / "clock", cloud.fake, monkeypatch)
    monkeypatch.setitem(getattr(cloud.project, "env", os.environ), "PYTHONPATH", str(clock.folder))
    cloud.set_price(PRICE)
    return clock


def end_reconciler(project):
    """Kill a background reconciler, which would outlive a failed test."""
    for path in project.folder.parent.glob("state/cluster-reconciler/runs/*"):
        if pid := RunFolder(path).pid():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def has_job_ended(box):
    return box.run(f"""grep -rhs '"cause"' --include {LIFE_FILE} ~ /home""", check=False)


def await_job_end(box):
    until(lambda: has_job_ended(box), "the keeper records the job's end")


def model(cloud):
    return (cloud.project.folder / "outputs/worker-0/model").read_text().split()
