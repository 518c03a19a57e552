"""The usual mistakes in a first sweep are named, and so is the cause of a failed trial."""

import pytest

from cluster_reconciler.actors.interfaces.cli.repeated_causes import RepeatedErrorTracker
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from tests.kits.control.fixtures import user

__all__ = ["user"]

ERROR = "ZeroDivisionError: division by zero"
GRID = "".join(f"matrix.{name} = {[*range(100)]}\n" for name in "abc")


def write(user, keys, command="true"):
    text = f'[groups.t]\nrestart = "never"\ncommand = "{command}"\n{keys}'
    (user.folder / "cluster.toml").write_text(text)


@pytest.mark.parametrize(
    ("command", "is_named"),
    [
        ("train --lr $LR", True),
        ("train LR=${LR}", True),
        ("train $lr $LR", False),
        ("LR=1 && train $LR", False),
    ],
)
def test_a_setting_in_the_wrong_case_is_refused(user, command, is_named):
    write(user, "matrix.lr = [1, 2]", command)

    assert ("write $lr" in user("validate --strict", 2 * is_named)) == is_named


def test_a_url_for_the_outputs_is_refused(user):
    write(user, 'outputs = ["x"]\noutputs_to = "s3://b/x"')

    assert "a local folder `s3:`" in user("validate", 2)
    assert "a local folder `s3:`" in user("run --outputs x --outputs-to s3://b touch x", 2)


@pytest.mark.process
def test_run_warns_of_commas_in_brackets_but_still_runs(user):
    said = user("run --matrix h=[6,4] --copy . --outputs x touch x")

    assert "the first is '[6'" in said


def test_a_shape_file_in_yaml_is_named_when_the_default_file_is_missing(user):
    (user.folder / "cluster.toml").rename(user.folder / "cluster.yaml")

    assert "`up cluster.yaml`" in user("up", 2)


def test_validate_counts_a_million_tasks_without_expanding_them(user):
    write(user, GRID)

    assert user.json("validate")["files"][0]["nodes"] == 1_000_000
    assert len(load("cluster.toml", samples_grids=True).loaded.shape.groups[0].matrix) < 300


@pytest.mark.parametrize(
    ("keys", "fault"),
    [
        (GRID.replace("99", "98"), "twice"),
        (GRID + "[groups.more]\ncount = 1", "found 1000001"),
        (GRID + 'workdir = "."\nsummary = "$a-$b.csv"', "one folder"),
    ],
    ids=["repeated value", "too many", "shared summary"],
)
def test_validate_finds_the_faults_of_a_grid_that_it_does_not_expand(user, keys, fault):
    write(user, keys)

    assert fault in user("validate", 2)


def test_a_repeated_cause_refers_to_its_first_line_and_another_cause_is_quoted():
    causes, failure = RepeatedErrorTracker(), f"exited with code 1: {ERROR}"
    texts = failure, f"{failure} again", f"{failure} (restart 1 in 2 s)"

    lines = [causes.abbreviate_repeat(text, f"t-{number}") for number, text in enumerate(texts)]

    assert lines == [*texts[:2], "exited with code 1: same as t-0 (restart 1 in 2 s)"]


def test_the_same_cause_on_another_host_is_not_quoted_again():
    causes, failure = RepeatedErrorTracker(), f"exited with code 1: {ERROR}"
    causes.abbreviate_repeat(f"{failure} (on gpu1)", "t-0")

    line = causes.abbreviate_repeat(f"{failure} (on gpu2) (restart 1 in 2 s)", "t-1")

    assert line == "exited with code 1: same as t-0 (on gpu2) (restart 1 in 2 s)"
