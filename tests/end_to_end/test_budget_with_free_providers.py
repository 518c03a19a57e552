"""A sweep on local nodes and the Vast.ai stand-in outlasts its budget, through the command line."""

import json

import pytest

from tests.kits.clouds.cloud_clock import CENT_S, PATIENT, PRICE, CloudClock
from tests.kits.clouds.shutdown_timers import expire_timers
from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.variants import proofs
from tests.kits.waiting import DEADLINE_S

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]

SHAPE = """
name = 'train'
budget = {{ total = 0.30, margin = {margin} }}
{retry}
[providers.process]
env = {{ PLACE = 'home', GATE = '{gate}' }}
[providers.vast]
api_key = 'env:VAST_API_KEY'
image = 'pytorch/pytorch'
env = {{ PLACE = 'rented', GATE = '/never' }}
{table}
[groups.trial]
provider = [{{ name = 'process', parallel = 1 }}, {{ name = 'vast', parallel = 1 }}]
count = 2
restart = 'on-failure'
retries = 0
outputs = ['model']
checkpoints = ['model']
# A write at the very moment of the stop could be an interrupted save, so the trap pauses first.
command = '''trap 'sleep 0.5; echo saved >>model; exit 1' TERM
echo $PLACE >>model; echo began $PLACE
until test -e $GATE; do sleep 0.1; done'''
"""
PAID_STEP = """
[groups.report]
provider = 'vast'
after = ['trial']
restart = 'never'
command = 'true'
"""


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
        try:
            yield project
        finally:
            (tmp_path / "gate").touch()


def start(project, tmp_path, monkeypatch, more="", top=""):
    """Start the sweep, and return the clock when a task runs at each provider."""
    fake = project.fake
    clock = CloudClock(tmp_path / "clock", fake, monkeypatch)
    project.env["PYTHONPATH"] = str(clock.folder)
    clock.stay_awake()
    for offer in fake.offers:
        offer["dph_base"] = PRICE
    text = SHAPE.format(
        margin=10 * CENT_S, retry=PATIENT, gate=tmp_path / "gate", table=fake.table()
    )
    (project.folder / "cluster.toml").write_text(top + text + more)
    project.start("up", "--logs", "--trace", str(tmp_path / "trace"))
    project.until(lambda: project.said().count("| began") == 2, "both tasks run")
    return clock


def spend_the_budget(project, clock):
    (rental,) = project.fake.rentals.values()
    clock.advance_with_renewals(rental.box, 20 * CENT_S)
    project.until(lambda: not project.fake.existing(), "the rental ends")


def model(project, task):
    return (project.folder / "outputs" / task / "model").read_text().split()


def test_local_nodes_finish_the_rented_task_from_its_checkpoint(project, tmp_path, monkeypatch):
    spend_the_budget(project, start(project, tmp_path, monkeypatch))

    (tmp_path / "gate").touch()

    assert project.process.wait(DEADLINE_S) == 0
    assert model(project, "trial-0") == ["home"]
    assert model(project, "trial-1") == ["rented", "saved", "home"]
    spend = json.loads(project.run("status", "--json")[1])["run"]["spend"]
    assert (spend["rentals_ended"], spend["is_spent"]) == (True, False)
    assert spend["by_provider"] == {"vast": spend["total"]}
    assert (len(project.fake.rentals), project.fake.cost() < 0.30) == (1, True)
    assert project.run("replay", str(tmp_path / "trace"))[0] == 0


@pytest.mark.proof
@pytest.mark.parametrize("interruption", ["kill", "terminate"])
def test_resuming_does_the_free_work_and_rents_only_with_a_higher_total(
    project, tmp_path, monkeypatch, interruption
):
    spend_the_budget(project, start(project, tmp_path, monkeypatch, PAID_STEP))
    getattr(project.process, interruption)()
    project.process.wait(DEADLINE_S)
    (tmp_path / "gate").touch()

    for _ in range(2):
        code, said = project.run("up", "--resume")
        assert (code, len(project.fake.rentals)) == (6, 1), said
        assert "1 job had not finished: report-0" in said

    file = project.folder / "cluster.toml"
    file.write_text(file.read_text().replace("total = 0.30", "total = 1"))
    code, said = project.run("up", "--resume")

    assert (code, len(project.fake.rentals), project.fake.existing()) == (0, 2, []), said
    assert model(project, "trial-1") == ["rented", "saved", "home"]


@pytest.mark.proof
def test_applying_a_higher_total_rents_again(project, tmp_path, monkeypatch):
    spend_the_budget(project, start(project, tmp_path, monkeypatch))
    file = project.folder / "cluster.toml"

    file.write_text(file.read_text().replace("total = 0.30", "total = 1"))
    code, said = project.run("apply", "--yes")

    assert code == 0, said
    project.until(lambda: project.said().count("| began rented") == 2, "the task goes on")
    assert (project.run("down")[0], project.fake.existing()) == (0, [])
    assert model(project, "trial-1") == ["rented", "saved", "rented", "saved"]


@pytest.mark.proof
@pytest.mark.parametrize("unattended", ["10h", "finish"])
def test_a_takeover_after_a_machines_timer_has_kept_the_total_finishes_for_free(
    project, tmp_path, monkeypatch, unattended
):
    clock = start(project, tmp_path, monkeypatch, top=f"unattended = '{unattended}'")
    (rental,) = project.fake.rentals.values()
    project.kill()
    expire_timers(
        [rental.box],
        lambda: rental.ended or rental.status == "exited",
        within=30 * CENT_S,
        clock=clock,
    )
    clock.advance(30 * CENT_S)
    (tmp_path / "gate").touch()

    code, said = project.run("up")

    assert "rents no further machine" in said
    assert (code, len(project.fake.rentals), project.fake.existing()) == (0, 1, []), said
    assert model(project, "trial-1")[-1] == "home"


@pytest.mark.parametrize("top", ["", *proofs("unattended = '10h'")])
def test_a_spent_budget_outlasts_a_kill_and_a_damaged_state_file(
    project, tmp_path, monkeypatch, top
):
    spend_the_budget(project, start(project, tmp_path, monkeypatch, PAID_STEP, top))
    project.kill()
    (store,) = tmp_path.rglob("store.json")
    store.write_text("torn")
    (tmp_path / "gate").touch()

    code, said = project.run("up", "--resume")

    assert (code, len(project.fake.rentals)) == (6, 1), said
    assert 0.2 <= json.loads(project.run("status", "--json")[1])["run"]["spend"]["total"] < 0.3
