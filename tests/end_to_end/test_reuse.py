"""`reuse` at the stand-in of Vast.ai, through the command line."""

import json

import pytest

from tests.kits.clouds.vast_kit import project_at_vast

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
GRID = """
image = 'pytorch/pytorch'
matrix = { lr = ['1e-3', '1e-4'], seed = [1, 2, 3] }
parallel = 2
reuse = true
copy = '.'
setup = 'mkdir env && echo $PWD >env/home && echo set up'
command = 'sh train.sh'
restart = 'on-failure'
summary = 'metrics.json'
outputs = ['seen']
"""
TRAIN = """
found=$(find . -type f | sort; cat notes env/home); echo "$found" >seen
echo "by $lr $seed" | tee -a notes >scratch; mkdir env/cache; touch env/cache/$seed
echo "{\\"score\\": $seed}" >metrics.json
"""


@pytest.fixture
def project(tmp_path):
    with project_at_vast(tmp_path, speed=20, load=0.1, lag=0.1) as project:
        (project.folder / "train.sh").write_text(TRAIN)
        (project.folder / "notes").write_text("as written\n")
        yield project


def test_six_tasks_take_turns_on_two_machines_and_none_sees_the_files_of_another(project):
    project.write(GRID, "budget = { total = 5.00 }")

    code, said = project.run("up", "--logs")

    assert code == 0, said
    assert len(project.fake.rentals) == 2 == said.count("| set up")
    assert project.fake.existing() == []
    for seen in (project.folder / f"outputs/worker-{n}/seen" for n in range(6)):
        *files, notes, _home = seen.read_text().splitlines()
        assert files == ["./cluster.toml", "./env/home", "./notes", "./train.sh"]
        assert notes == "as written"
    rows = json.loads(project.run("results", "--json")[1])
    assert rows
