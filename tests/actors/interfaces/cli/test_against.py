"""`validate --against`: what a running cluster would refuse, said beforehand.

What each refusal says is in `tests/actors/interfaces/cli/goldens/`.
"""

import json
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.runs.shape_files.comparison import shape_change_errors
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.decider import expand_shape
from cluster_reconciler.decider.orders.shapes import validate_new_shape
from cluster_reconciler.messages import ShapeRefused


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, run_id=7, generation=None, count=2):
    line = f"generation: {generation}\n" if generation is not None else ""
    group = f"- {{group_id: w, role: r, count: {count}, provider: process}}\n"
    Path(name).write_text(f"# a shape\nrun_id: {run_id}\n{line}groups:\n{group}")
    return load(name).loaded


@pytest.mark.parametrize("run_id", [7, 8])
@pytest.mark.parametrize("generation", [2, 3, 4])
@pytest.mark.parametrize("count", [2, 3])
def test_validate_with_the_against_flag_refuses_the_same_edits_that_a_running_cluster_would_refuse(
    run_id, generation, count
):
    old, new = write("old.yaml", generation=3), write("new.yaml", run_id, generation, count)
    try:
        validate_new_shape(new.shape, expand_shape(old.shape), None)
        refused = False
    except ShapeRefused:
        refused = True
    assert bool(shape_change_errors(old, new)) == refused


def test_validating_several_shape_files_against_an_old_version_reports_errors_per_file(capsys):
    write("old.yaml", generation=3)
    write("lower.yaml", generation=2)
    write("same.yaml", generation=3)
    write("uncounted.yaml", count=3)
    Path("broken.yaml").write_text("run_id: 8\n")
    files = ["lower.yaml", "broken.yaml", "same.yaml", "uncounted.yaml"]
    assert main(["validate", *files, "--against", "old.yaml", "--json"]) == 2
    document = json.loads(capsys.readouterr().out)
    judged = [
        (each["file"], each["valid"], [fault["path"] for fault in each["faults"]])
        for each in (*document["files"], document["against"])
    ]
    assert judged == [
        ("lower.yaml", False, ["generation"]),
        ("broken.yaml", False, ["groups"]),
        ("same.yaml", True, []),
        ("uncounted.yaml", True, []),
        ("old.yaml", True, []),
    ]


def test_validate_against_a_missing_file_exits_2(capsys):
    write("new.yaml")
    assert main(["validate", "new.yaml", "--against", "newer.yaml"]) == 2
    assert capsys.readouterr().out == (
        "newer.yaml: expected a file, found nothing there\nnew.yaml: valid: run 7, 2 nodes\n"
    )
