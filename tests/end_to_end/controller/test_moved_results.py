"""A controller resumes from the same folders as an `up` on the user's own computer."""

import shutil

import pytest

pytestmark = pytest.mark.server

SHAPE = """
name = "train"
{controller}
[groups.job]
provider = "process"
copy = "code"
command = "echo x >> {ran}; echo done > result"
restart = "never"
outputs = ["result"]
outputs_to = "{folder}"
"""


@pytest.fixture
def up(laptop, tmp_path):
    """Runs `up --resume`, and returns how often the job has run so far, and the warnings."""
    laptop.write("code/train.py", "")

    def run(folder, controller=""):
        ran = tmp_path / "ran"
        key = controller and f'controller = "{controller}"'
        laptop.write("cluster.toml", SHAPE.format(controller=key, ran=ran, folder=folder))
        said = " ".join(laptop("up", "--resume").stderr.split())
        return len(ran.read_text().split()), said

    return run


def test_a_controller_keeps_the_results_in_outputs_when_outputs_to_is_added_in_a_clone(laptop, up):
    up("outputs")
    shutil.rmtree(laptop.state)

    runs, said = up("models", "h0")

    assert runs == 1 and said.count("the results in outputs/ are reused") == 1
    assert (laptop.project / "models/job-0/result").read_text() == "done\n"


def test_a_controller_keeps_the_results_in_a_folder_that_only_the_laptops_state_names(laptop, up):
    up("first")

    runs, said = up("second", "h0")

    assert runs == 1 and "warning" not in said
    assert (laptop.project / "second/job-0/result").read_text() == "done\n"


def test_plan_knows_that_a_controller_keeps_the_results_in_a_former_folder(laptop, up):
    up("first", "h0")
    file = laptop.project / "cluster.toml"
    file.write_text(file.read_text().replace('"first"', '"second"'))
    assert "warning" not in laptop("plan", "--resume").stderr

    runs, _ = up("second", "h0")

    assert runs == 1
    assert (laptop.project / "second/job-0/result").read_text() == "done\n"


def test_a_controller_does_not_resume_a_backup(laptop, up):
    up("outputs")
    (laptop.project / "outputs").rename(laptop.project / "backup")

    runs, said = up("outputs", "h0")

    assert runs == 2 and "not reuse the results in backup/" in said


def test_the_laptop_follows_the_move_of_a_folder_that_no_job_replaces(laptop, tmp_path):
    laptop.write("code/train.py", "")
    shape = SHAPE.format(controller='controller = "h0"', ran=tmp_path / "ran", folder="outputs")
    for count in (2, 1):
        laptop.write("cluster.toml", f"{shape}count = {count}")
        laptop("up")

    assert [path.name for path in laptop.project.glob("outputs/job-*")] == ["job-0"]
    assert len([*laptop.project.glob("outputs/earlier/job-1-*/result")]) == 1
