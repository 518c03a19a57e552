"""Outputs that would be lost or overwritten, and files that the copy would lack, are hazards."""

import json
import subprocess

import pytest

from cluster_reconciler.executors.kinds.hazards import HazardName
from tests.kits.file_trees import write
from tests.kits.hazards import hazards_of


def job(name, keys, command="true"):
    return f'[groups.{name}]\ncommand = {json.dumps(command)}\nrestart = "never"\n{keys}\n'


def names_of_hazards(folder, *groups):
    write(folder, {"cluster.toml": "".join(groups)})
    return [name for name, _ in hazards_of(folder / "cluster.toml")]


def track(folder, files):
    write(folder, files)
    subprocess.run(["git", "init", "-q", folder], check=True)
    subprocess.run(["git", "-C", folder, "add", "-f", *files], check=True)


@pytest.mark.parametrize(
    ("first", "second", "is_hazard"),
    [
        ('"model.pt"', '"./model.pt"', True),
        ('"m-$x.pt"\nmatrix.x = [1, 2]', '"m-$x.pt"\nmatrix.x = [2, 3]', True),
        ('"m-$x.pt"\nmatrix.x = [1, 2]', '"m-$x.pt"\nmatrix.x = [3, 4]', False),
        ('"model.pt"', '"model.pt"\nafter = ["a"]', False),
        ('"runs"', '"runs"', False),
        ('"runs/lr-0.1"', '"runs/lr-0.1"', False),
        ('"*.pt"', '"*.pt"', False),
        ('"study.db"', '"study.db"', False),
        ('"all.csv"', '"all.csv"', False),
    ],
)
def test_two_groups_in_one_workdir_are_a_hazard_only_if_they_replace_one_file(
    tmp_path, first, second, is_hazard
):
    command = f"go {'$x' * ('$x' in first)} >>all.csv"
    groups = (
        job(name, f'workdir = "."\noutputs = {outputs}', command)
        for name, outputs in {"a": first, "b": second}.items()
    )

    assert names_of_hazards(tmp_path, *groups) == [HazardName.SHARED_RESOURCE] * is_hazard


def test_two_steps_that_follow_a_third_and_replace_its_file_are_a_hazard(tmp_path):
    keys = 'workdir = "."\noutputs = "model.pt"'
    later = (job(name, f'{keys}\nafter = ["a"]') for name in "bc")

    assert names_of_hazards(tmp_path, job("a", keys), *later) == [HazardName.SHARED_RESOURCE]


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ('outputs = "m"\noutputs_to = "s3://b/x"', [HazardName.IGNORED_SETTING]),
        ('outputs = "m"\noutputs_to = "res/v1:/x"', []),
        ('outputs = "m"\noutputs_to = "s3/b/x"', []),
        ('outputs = "m-$rate.pt"\nmatrix.lr = [1, 2]', [HazardName.WRONG_VALUE]),
        ('outputs = "m-$lr.pt"\nmatrix.lr = [1, 2]', []),
    ],
)
def test_a_url_or_an_unknown_variable_in_the_outputs_is_a_hazard(tmp_path, keys, names):
    command = "go $lr" if "matrix" in keys else "go"

    assert names_of_hazards(tmp_path, job("a", keys, command)) == names


@pytest.mark.process
@pytest.mark.parametrize(
    ("command", "is_hazard"),
    [
        ("go >>table.csv", True),
        ("go --input ./table.csv", True),
        ("go --train-data=table.csv", True),
        ("python -c \"open('table.csv', 'a')\"", True),
        ("go >table.csv && cat table.csv", False),
        ("cp old table.csv && go >>table.csv", False),
        ("go --out table.csv", False),
        ("python -c \"open('table.csv', 'w')\"", False),
        ("python plot.py table.csv", False),
        ("go --input /data/table.csv", False),
        ("go >>untracked.csv", False),
    ],
)
def test_a_tracked_output_is_a_hazard_only_if_the_command_reads_or_extends_it(
    tmp_path, command, is_hazard
):
    track(tmp_path, {"table.csv": "a"})
    write(tmp_path, {"untracked.csv": ""})

    names = names_of_hazards(tmp_path, job("a", 'copy = "."\noutputs = "*.csv"', command))

    assert names == [HazardName.MISSING_FILES] * is_hazard


@pytest.mark.process
def test_a_repository_that_git_cannot_list_is_a_hazard_only_if_ignored_files_are_left_out(tmp_path):
    track(tmp_path, {".gitignore": "log*\n__pycache__", "logging.py": ""})
    write(tmp_path, {"__pycache__/a.pyc": ""})
    assert not names_of_hazards(tmp_path, job("a", 'copy = "."'))

    write(tmp_path, {".git/index": "damaged"})

    assert names_of_hazards(tmp_path, job("a", 'copy = "."')) == [HazardName.MISSING_FILES]
    assert not names_of_hazards(tmp_path, job("a", 'copy = "."\ncopy_exclude = ["log*"]'))
