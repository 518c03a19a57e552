"""Edit, `up`, edit, `up` on a machine that `idle_timeout` keeps, at the stand-in of Vast.ai."""

import json
import signal

import pytest

from tests.kits.clouds.vast_kit import project_at_vast
from tests.kits.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]
GROUP = """
image = 'pytorch/pytorch'
reuse = true
copy = '.'
setup = 'echo set up'
command = 'sh train.sh'
restart = 'never'
outputs = ['model']
"""


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
        project.write(f"{GROUP}idle_timeout = '10m'")
        yield project
        project.run("down")


def test_a_second_up_command_runs_the_edited_code_on_the_kept_machine_without_repeating_setup(
    project,
):
    script, outputs = project.folder / "train.sh", project.folder / "outputs"
    script.write_text("echo first >model; exit 3")
    code, said = project.run("up")
    assert (code, "1 machine stays for" in said) == (5, True), said

    script.write_text("echo second | tee -a model")
    code, said = project.run("up", "--logs")

    assert (code, "| second" in said, "| set up" in said) == (0, True, False), said
    assert (outputs / "worker-0/model").read_text() == "second\n"
    assert [one.read_text() for one in outputs.glob("earlier/*/model")] == ["first\n"]
    assert len(project.fake.rentals) == 1


def test_changing_the_requirements_file_reruns_the_setup_command_on_a_reused_machine(project):
    outputs = project.folder / "outputs"
    (project.folder / "train.sh").write_text("echo first >model")
    assert project.run("up")[0] == 0

    (project.folder / "requirements.txt").write_text("numpy")
    project.write(f"{GROUP.replace('sh train.sh', 'echo second >model')}idle_timeout = '1s'")
    code, said = project.run("up", "--logs", "--json")

    lines = [json.loads(line) for line in said.splitlines() if line.startswith("{")]
    assert "set up" in [line["event"]["line"] for line in lines if "event" in line], said
    assert (code, lines[-1]["results"][0]["state"]) == (0, "succeeded"), said
    assert (outputs / "worker-0/model").read_text() == "second\n"
    until(lambda: not project.fake.existing(), "the machine is given back")
    assert (project.run("wait")[0], len(project.fake.rentals)) == (0, 1)


def test_a_second_up_command_is_refused_and_does_not_restart_the_running_job(project):
    (project.folder / "train.sh").write_text("echo began | tee model; sleep 1000")
    project.up()
    project.until(lambda: "| began" in project.said(), "the job runs")

    code, said = project.run("up")
    project.process.send_signal(signal.SIGINT)

    assert (code, "is up already" in said) == (2, True), said
    assert (project.process.wait(DEADLINE_S), project.fake.existing()) == (-signal.SIGINT, [])
    assert project.said().count("| began") == 1
    assert (project.folder / "outputs/worker-0/model").exists()


def test_resuming_on_a_kept_machine_runs_the_failed_trial_but_not_the_cancelled_one(project):
    script, outputs = project.folder / "train.sh", project.folder / "outputs"
    project.write(f"{GROUP}idle_timeout = '10m'\nparallel = 1\nmatrix.x = [1000, 0]")
    script.write_text("echo first | tee model; sleep $x; exit 3")
    project.up()
    project.until(lambda: "| first" in project.said(), "the trial runs")
    assert project.run("cancel", "x=1000")[0] == 0
    assert project.process.wait(DEADLINE_S) == 5

    script.write_text("echo second >model; echo $x")
    code, said = project.run("up", "--resume")

    assert (code, len(project.fake.rentals)) == (0, 1), said
    assert [(outputs / f"worker-{n}/model").read_text() for n in (0, 1)] == ["first\n", "second\n"]


def test_a_second_up_command_with_fewer_jobs_moves_the_other_folders_away(project):
    (project.folder / "train.sh").write_text("echo weights >model")
    for count in (2, 1):
        project.write(f"{GROUP}idle_timeout = '10m'\nparallel = 1\ncount = {count}")
        assert project.run("up")[0] == 0

    assert not (project.folder / "outputs/worker-1").exists()
    assert len([*project.folder.glob("outputs/earlier/worker-1-*/model")]) == 1
    assert len(project.fake.rentals) == 1


def test_a_second_up_command_moves_the_result_of_a_job_that_now_makes_nothing(project):
    group = GROUP.partition("outputs")[0]
    for script in ("echo weights >model", "echo nothing"):
        (project.folder / "train.sh").write_text(script)
        project.write(f"{group}idle_timeout = '10m'")
        assert project.run("up")[0] == 0

    assert not (project.folder / "outputs/worker-0").exists()
    assert len([*project.folder.glob("outputs/earlier/worker-0-*/model")]) == 1
