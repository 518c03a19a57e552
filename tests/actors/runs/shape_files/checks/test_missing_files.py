"""A file is refused if data that its command reads would not reach the node."""

import json
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.shape_files.checks import input_links, omitted_paths
from tests.kits.file_trees import write
from tests.kits.hazards import hazards_of

LFS = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'6' * 64}\nsize 3893\n"
SAMPLE = {f"app/scans/{name}.nii": "" for name in ("a", "x1", "x2", "x3")}
SSH = "provider = 'ssh'\n[providers.ssh]\nhosts = ['a']"
RENTED = "provider = 'vast'\nimage = 'python:3.12'"


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, {"app/.gitignore": "x*\n", "sets/a.nii": ""})


def hazards(command, keys=""):
    group = f"[groups.t]\nrestart = 'never'\ncopy = 'app'\ncommand = {json.dumps(command)}"
    Path("cluster.toml").write_text(f"{group}\n{keys}\n")
    return [text for name, text in hazards_of("cluster.toml") if name == "missing-files"]


@pytest.mark.parametrize(
    ("command", "keys", "cause"),
    [
        ("count scans", "", '3 of the 4 files in "scans"'),
        ("count scans/*.nii", "setup = 'pip install tiny'", "3 of the 4 files"),
        ("count ../sets --out runs", "", "outside the folder"),
        ("count", "env.DATA = '../sets'", "outside the folder"),
        ("count ../sets", "inputs.data = 'sets'", "under another name"),
        ("count scans", "inputs.data = 'app/scans'", "under another name"),
        ("count data", "inputs.data = 'sets'", None),
        ("count scans", "inputs.scans = 'app/scans'", None),
        ("count scans", "copy_exclude = ['x*']", None),
        ("count --set scans --root data", "inputs.data = 'app/scans'", None),
        ("count ../only-on-the-node", "", None),
        ("count --results_dir ../sets", "", None),
        ("count --work-dir=scans", "", None),
        ("count --download ../sets", "", None),
        ("count scans", "setup = 'sh download_scans.sh'", None),
        ("count scans", "setup = 'wget -O scans/b.nii example.org'", None),
        ("count scans", "setup = 'dvc pull'", None),
        ("sh download.sh ../sets && count ../sets", "", None),
        ("count scans", "setup = 'hf download gpt2'", "3 of the 4 files"),
        ("count ../sets", "setup = 'python -m nltk.downloader punkt'", "outside the folder"),
        ("count ../sets --no-download", "", "outside the folder"),
        ("count ../Downloads/sets", "", "outside the folder"),
        ("python prepare_data.py ../sets", "", "outside the folder"),
        ("count --checkpoint ../sets/a.nii", "", "outside the folder"),
        ("count --save-checkpoint ../sets/a.nii", "", None),
        ("count --checkpoint-dir ../sets", "", None),
        (
            "count --model-dir ../sets",
            "",
            "a path inside the copy, and list that path in `outputs`",
        ),
        ("count --model-dir ../empty", "", None),
        ("count scans", "setup = 'tar xf a.tar -C scans'", None),
        ("cd ~/lab && count scans", "", None),
    ],
)
def test_a_named_path_is_refused_only_if_the_node_cannot_have_it(command, keys, cause):
    write(Path(), SAMPLE | {"Downloads/sets/a.nii": "", "empty/a/.gitkeep": ""})

    found = hazards(command, keys)

    assert [cause in text for text in found] == ([True] if cause else [])


@pytest.mark.parametrize(
    "files", ["x1.nii x2.nii README.md", "a.nii b.nii x1.nii", "__init__.py x_version.py"]
)
def test_an_ignored_cache_a_few_ignored_files_and_generated_code_are_accepted(files):
    write(Path("app/scans"), dict.fromkeys(files.split(), ""))

    assert hazards("count scans") == []


@pytest.mark.parametrize(
    ("command", "keys", "is_refused"),
    [
        ("count xdata/*.csv", "", True),
        ("for f in xdata/*.csv; do count $f; done", "setup = 'pip install tiny'", True),
        ("count --data xdata/a.csv", "", True),
        ("python train.py data/x.csv", "", True),
        ("python train.py xdata/a.csv", "", False),
        ("count xdata/*.csv", "inputs.xdata = 'app/xdata'", False),
        ("count --data xdata", "", False),
        ("count xdata/*.csv", "setup = 'sh prepare.sh'", False),
        ("python prepare.py && count xdata/*.csv", "", False),
        ("count --data xdata/a.csv --download", "", False),
        ("convert data.csv xdata/a.csv", "", False),
        ("count --weights xdata/a.csv", "", False),
        ("rm -f old xdata/*.csv; count", "", False),
    ],
)
def test_wholly_ignored_files_are_refused_only_if_they_are_read_before_anything_makes_them(
    command, keys, is_refused
):
    write(Path("app"), dict.fromkeys(["xdata/a.csv", "xdata/b.csv", "data/x.csv"], ""))

    assert len(hazards(command, keys)) == is_refused


@pytest.mark.parametrize(
    ("command", "keys", "is_refused"),
    [
        ("count t.csv", "", True),
        ("count", "", False),
        ("count t.csv", "setup = 'git annex get .'", False),
    ],
)
@pytest.mark.parametrize(
    "pointer", ["->.git/annex/objects/aa/bb/KEY/KEY", "/annex/objects/SHA256E-s3--abc.csv\n"]
)
def test_unfetched_content_of_git_annex_is_refused_only_if_the_command_needs_it(
    pointer, command, keys, is_refused
):
    write(Path("app"), {"t.csv": pointer})

    assert ["git annex get" in text for text in hazards(command, keys)] == [True] * is_refused


def test_ignored_files_beside_a_folder_with_files_of_the_same_type_are_accepted():
    write(Path("app/scans"), {"a.nii": "", "old/x1.nii": "", "old/x2.nii": ""})

    assert hazards("count scans") == []


def test_a_script_outside_the_copy_is_corrected_by_copying_the_parent_folder():
    write(Path(), {"run.py": ""})

    [text] = hazards("python ../run.py")

    assert 'set copy to ".", begin the command with `cd app;`' in text and "inputs" not in text


def test_a_hazard_is_found_after_many_notices():
    write(Path(), SAMPLE | {f"app/{name}/x": "" for name in "abcd"})

    assert len(hazards("count a b c d scans")) == 1


def test_a_controller_does_not_judge_the_files_beside_its_upload(monkeypatch):
    for module in omitted_paths, input_links:
        monkeypatch.setattr(module, "is_controller", lambda: True)
    write(Path(), {"in/more": "->../sets"})

    assert hazards("count ../sets", f"inputs.in = 'in'\n{SSH}") == []


@pytest.mark.process
def test_tracked_files_in_the_outputs_folder_are_refused_only_if_the_command_reads_them():
    write(Path(), {"app/outputs/old.csv": ""})
    subprocess.run("git init -q && git add .", shell=True, check=True, cwd="app")
    keys = "outputs = ['plot.png']\noutputs_to = 'app/outputs'"

    assert "Git tracks there" in hazards("plot outputs/*.csv", keys)[0]
    assert hazards("plot --input outputs", keys)
    assert hazards("train outputs", keys) == []
    assert hazards("plot outputs/*.csv", "outputs = ['plot.png']") == []


@pytest.mark.parametrize(
    ("target", "command", "keys", "is_refused"),
    [
        ("xraw", "count data", "", True),
        ("xraw", "count", "", False),
        ("xraw", "count data", "inputs.xraw = 'app/xraw'", False),
        ("../sets", "count data/a.nii", "", True),
        ("../sets", "count data", "setup = 'ln -sfn /sets data'", False),
        ("{here}/sets", "count data", RENTED, True),
        ("{here}/sets", "count data", "", False),
        ("{here}/sets", "count data", SSH, False),
        ("/only-on-the-node", "count data", RENTED, False),
    ],
)
def test_a_named_link_is_refused_only_if_it_works_here_and_not_on_the_node(
    target, command, keys, is_refused
):
    write(Path("app"), {"xraw/a.nii": "", "data": f"->{target.format(here=Path.cwd())}"})

    assert len(hazards(command, keys)) == is_refused


@pytest.mark.parametrize(
    ("target", "keys", "is_refused"),
    [
        ("../sets", SSH, True),
        ("../sets", "", False),
        ("../sets", f"inputs.sets = 'sets'\n{SSH}", False),
        ("../sets", f"setup = 'mkdir sets'\n{SSH}", False),
        ("../sets/a.nii", SSH, False),
        ("../absent", SSH, False),
        ("{here}/sets/a.nii", RENTED, True),
        ("{here}/sets/a.nii", SSH, False),
    ],
)
def test_a_link_in_an_input_is_refused_only_if_it_works_here_and_not_on_the_node(
    target, keys, is_refused
):
    write(Path(), {"in/more": f"->{target.format(here=Path.cwd())}"})

    assert len(hazards("count", f"inputs.in = 'in'\n{keys}")) == is_refused


@pytest.mark.parametrize(
    ("command", "keys", "is_refused"),
    [
        ("count tables/a.csv", "", True),
        ("count tables", "", True),
        ("count model/flax.msgpack", "", True),
        ("count data", "inputs.data = 'sets'", True),
        ("count", "inputs.data = 'sets'", False),
        ("count model", "", False),
        ("count tables", "setup = 'git lfs pull'", False),
    ],
)
def test_a_pointer_is_refused_only_if_the_command_names_it(command, keys, is_refused):
    write(Path(), dict.fromkeys(["app/tables/a.csv", "app/model/flax.msgpack", "sets/b.csv"], LFS))

    assert len(hazards(command, keys)) == is_refused


@pytest.mark.parametrize(
    ("link", "target", "pattern", "is_refused"),
    [
        ("b.nii", "absent", "*.nii", True),
        ("b.txt", "absent", "*.nii", False),
        ("more", "../app/scans", "**/*.nii", True),
        ("more", "../app/scans", "*/*.nii", False),
    ],
)
def test_a_matrix_is_refused_if_a_link_would_get_no_task(link, target, pattern, is_refused):
    write(Path(), SAMPLE | {f"sets/{link}": f"->{target}"})

    found = hazards("count $f", f"matrix.f = {{ files = 'sets/{pattern}' }}")

    assert ["no task gets" in text for text in found] == [True] * is_refused


@pytest.mark.parametrize(
    "command",
    [
        "train # size * steps, as in tables",
        "n=$(( 4 * 4 )); train $n",
        "train # ../sets",
        "train --root .",
    ],
)
def test_a_comment_or_a_product_names_no_file(command):
    write(Path(), dict.fromkeys(["app/tables/a.csv", "sets/b.csv"], LFS))

    assert not hazards(command)
