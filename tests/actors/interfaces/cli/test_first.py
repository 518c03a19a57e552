"""The way of a new user: `init`, then verbs that need no file's name."""

import json
import shlex
import tomllib
from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.main import main


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("words", "command"),
    [
        (["--", "python", "-m", "worker", "--name", "a b"], "python -m worker --name 'a b'"),
        (["python", "-m", "worker", "--help"], "python -m worker --help"),
        (["./server | tee log"], "./server | tee log"),
        (['python -c "print(1)" \\ \x7f\n'], 'python -c "print(1)" \\ \x7f\n'),
    ],
)
def test_init_command_writes_a_valid_file_that_runs_the_command_in_the_current_folder(
    capsys, words, command
):
    assert main(["init", *words]) == 0
    [group] = tomllib.loads(Path("cluster.toml").read_text())["groups"].values()
    assert group["command"] == command
    assert group["workdir"] == "."
    assert main(["validate"]) == 0
    assert main(["plan"]) == 0
    assert "cluster.toml: valid" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("typed", "command"),
    [
        ("sh job.sh '$sample'", 'sh job.sh "$sample"'),
        ("train -c '${sample}_1.toml' '$5'", """train -c "${sample}"_1.toml '$5'"""),
        ("bash -ec 'cat $sample' '$sample'", """bash -ec 'cat $sample' "$sample\""""),
        ("awk -v 's=$sample' '$NF' '$sample'", """awk -v s="$sample" '$NF' "$sample\""""),
        ("sed -e 1d -e '$d' '$sample'", """sed -e 1d -e '$d' "$sample\""""),
        ("sed -n '$p' '$sample'", """sed -n '$p' "$sample\""""),
        ("Rscript -e 'rows$sample'", "Rscript -e 'rows$sample'"),
    ],
)
def test_a_job_from_init_takes_a_matrix_and_expands_its_variables_except_in_code(
    capsys, typed, command
):
    main(["init", "--job", "--", *shlex.split(typed)])
    capsys.readouterr()  # Until there is a matrix, the variable gets a notice.
    file = Path("cluster.toml")

    file.write_text(file.read_text() + 'matrix.sample = ["a", "b"]\n')

    assert tomllib.loads(file.read_text())["groups"]["worker"]["command"] == command
    assert main(["validate", "--strict"]) == 0
    assert "worker.command" not in "".join(capsys.readouterr())


def test_init_command_does_not_overwrite_an_existing_file(capsys):
    Path("cluster.toml").write_text("mine")
    assert main(["init"]) == 2
    assert Path("cluster.toml").read_text() == "mine"
    assert "move it away" in capsys.readouterr().err


@pytest.mark.parametrize("verb", ["up", "validate", "plan"])
def test_a_missing_shape_file_exits_2_and_suggests_init(capsys, verb):
    assert main([verb]) == 2
    assert "`cluster-reconciler init`" in "".join(capsys.readouterr())


def test_validate_command_prints_the_runs_name_without_creating_the_state_directory(
    capsys, monkeypatch, tmp_path
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    Path("cluster.toml").write_text('name = "training"\n[groups.w]\ncount = 3\n')
    assert main(["validate"]) == 0
    assert capsys.readouterr().out == "cluster.toml: valid: run training, 3 nodes\n"
    assert main(["validate", "--json"]) == 0
    [report] = json.loads(capsys.readouterr().out)["files"]
    assert (report["name"], report["run_id"]) == ("training", None)
    assert not (tmp_path / "cluster-reconciler").exists()
