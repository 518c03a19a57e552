"""A job's machine at the fake Vast.ai is stopped before the reconciler has heard of the job's end."""

import signal

import pytest

from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import until

pytestmark = pytest.mark.server

OUTPUTS = "outputs = ['model']"


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=20, load=0.3, lag=0.2) as made:
        yield made


def start_job(project, keys):
    """Its machine.  The job exits with the code that `end_job` gives it."""
    command = "echo 1 >model; echo began; until test -s /run/code; do sleep 0.1; done"
    project.write(
        f"image = 'pytorch/pytorch'\ncommand = '{command}; exit $(cat /run/code)'\n{keys}",
        "unattended = '5m'",
    )
    project.up()
    project.until(lambda: "| began" in project.said(), "the job runs")
    project.until(lambda: "running at" in project.said(), "it counts as running")
    return project.fake.running()[0]


def end_job(rental, code):
    rental.box.run(f"echo {code} >/run/code")
    search = "find /root /var/lib /tmp -name life.json | xargs grep -l 'code.: *[0-9]'"
    until(lambda: rental.box.run(search, check=False), "its end is recorded")


def exit_code(project):
    """Of `up`, which must rent no second machine."""
    project.until(
        lambda: project.process.poll() is not None or len(project.fake.rentals) > 1, "`up` ends"
    )
    assert len(project.fake.rentals) == 1
    assert not project.fake.existing()
    return project.process.returncode


@pytest.mark.parametrize(
    "keys",
    [f"restart = 'on-failure'\n{OUTPUTS}", f"restart = 'never'\n{OUTPUTS}", "restart = 'never'"],
    ids=["retries", "no retries", "no outputs"],
)
def test_a_vast_job_that_succeeded_while_the_reconciler_was_down_is_not_rerun(project, keys):
    rental = start_job(project, keys)
    project.kill()
    end_job(rental, 0)
    project.fake.stop(rental.id)

    project.up()

    assert exit_code(project) == 0
    assert (project.folder / "outputs/worker-0/model").exists() == (OUTPUTS in keys)
    assert "reclaimed" not in project.said()


@pytest.mark.parametrize("code", [3, None], ids=["failed", "running"])
def test_an_unsuccessful_job_on_a_stopped_vast_machine_fails_and_keeps_its_outputs(project, code):
    rental = start_job(project, f"restart = 'never'\n{OUTPUTS}")
    project.kill()
    if code is not None:
        end_job(rental, code)
    project.fake.stop(rental.id)

    project.up()

    assert exit_code(project) != 0
    assert "succeeded after" not in project.said()
    assert (project.folder / "outputs/worker-0/model").exists()


def test_a_resumed_reconciler_downloads_a_finished_jobs_outputs_from_a_stopped_vast_machine(
    project,
):
    rental = start_job(project, f"restart = 'on-failure'\n{OUTPUTS}")
    project.process.send_signal(signal.SIGSTOP)
    for port in rental.ports.values():
        port.cut()
    end_job(rental, 0)
    project.fake.stop(rental.id)

    project.process.send_signal(signal.SIGCONT)

    assert exit_code(project) == 0
    assert (project.folder / "outputs/worker-0/model").exists()
