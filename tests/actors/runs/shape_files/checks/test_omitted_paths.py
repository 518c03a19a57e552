"""A command that names files which its copy lacks is told the line that sends them."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.provider import ProviderError
from cluster_reconciler.executors.sources import gitignore
from cluster_reconciler.executors.sources.copied_files import files_to_copy, mark_copy_exclude
from tests.kits.file_trees import write
from tests.kits.folder_searches import complete_folder_searches  # noqa: F401

FILES = "scans/a.txt", "scans/b.dcm", "scans/c.dcm", "scans/d.dcm", 'é "x".dcm', "lab/run.py"
GENERATED = "lab/__pycache__/run.pyc", "lab/.DS_Store", "env/pyvenv.cfg", "env/bin/tool", "runs/1/a"


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "app", dict.fromkeys(FILES + GENERATED, ""))
    write(tmp_path / "app", {".gitignore": "*.dcm\nruns/\n.DS_Store\n"})


def notices(command, keys=""):
    group = f"[groups.t]\nrestart = 'never'\ncopy = 'app'\ncommand = {json.dumps(command)}"
    Path("cluster.toml").write_text(f"{group}\n{keys}\n")
    loading = load("cluster.toml")
    assert not loading.faults
    return [caution.text for caution in loading.cautions]


@pytest.mark.parametrize(
    ("command", "keys", "expected"),
    [
        ("detect --source scans", "", '3 of the 4 files in "scans" because of Git'),
        ("detect --source=./scans/", "", "3 of the 4 files"),
        ("detect scans/*.dcm", "", "3 of the 3 files"),
        ("detect", "args = ['scans/b.dcm']", 'lacks "scans/b.dcm"'),
        ("detect $set", "matrix.set = ['scans']", "3 of the 4 files"),
        ("detect 'é \"x\".dcm'", "", "because of Git"),
        ("python -m lab.run", "copy_exclude = ['run.py']", '"lab/run.py" because of copy_exclude'),
    ],
)
def test_the_notice_counts_the_files_and_its_line_resolves_it(command, keys, expected):
    [notice] = notices(command, keys)

    assert expected in notice
    assert notices(command, f"{keys}\n{notice.partition(' add ')[2]}") == []


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("env/bin/tool lab . scans/a.txt absent", ""),
        ("train --output_dir runs", ""),
        ("train --report_to runs", ""),
        ("train logger=runs", ""),
        ("make -j4 runs && train", ""),
        ("train runs", "outputs = ['runs/*/model.pt']"),
        ("train runs", "setup = 'download runs'"),
        ("detect app/scans $f", "matrix.f = { files = 'app/scans/*' }\nparallel = 1"),
    ],
)
def test_files_that_the_command_does_not_miss_get_no_notice(command, keys):
    assert notices(command, keys) == []


LFS = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'6' * 64}\nsize 3893\n"
KEY = f"SHA256E-s292--{'9' * 64}.nii"
OBJECT = f".git/annex/objects/0g/30/{KEY}/{KEY}"


def add(tree):
    write(Path("app"), tree)


@pytest.mark.parametrize(
    ("word", "on_node"),
    [("../sets", "sets"), ("--data=../sets/x.nii", "x.nii"), ("../sets/*.nii", "sets/*.nii")],
)
def test_a_path_beside_the_copy_gets_an_inputs_line_and_its_path_on_the_node(word, on_node):
    write(Path(), {"sets/x.nii": ""})

    [notice] = notices(f"count {word}")
    line = re.search(r"inputs = \{.*\}", notice)[0]
    [renamed] = notices(f"count {word}", line)

    assert f'read "{on_node}"' in notice and f'read "{on_node}"' in renamed
    assert "another name" in renamed
    assert notices(f"count {on_node}", line) == []


def test_the_advised_input_avoids_a_taken_name_and_a_second_inputs_key():
    write(Path(), {"scans/x.nii": "", "more/y": ""})

    [notice] = notices("count ../scans", "inputs = { more = 'more' }")

    assert 'add "scans-2" = "scans" to inputs' in notice


def test_a_folder_of_the_project_that_is_sent_under_another_name_gets_that_name():
    [notice] = notices("count scans/a.txt", "inputs = { data = 'app/scans' }")

    assert 'read "data/a.txt"' in notice


@pytest.mark.parametrize(
    ("command", "keys"),
    [
        ("count ../absent {here}/sets .. ../app/lab", ""),
        ("count --out ../sets", ""),
        ("count && cp -r model ../sets", ""),
        ("cd lab && count ../sets", ""),
        ("cd $SCRATCH/a && count ../sets", ""),
        ("cd lab && make && cd .. && count sets", ""),
        ("count ../sets", "setup = 'download ../sets'"),
    ],
)
def test_a_path_that_may_exist_on_the_node_or_is_only_written_gets_no_notice(command, keys):
    write(Path(), {"sets/x.nii": ""})

    assert notices(command.format(here=Path.cwd()), keys) == []


@pytest.mark.parametrize(
    ("pattern", "file", "content"),
    [
        ("*.csv", "train.csv", LFS),
        ("*.csv", "test/x.csv", LFS),
        ("*.csv", "doc/x.csv", LFS),
        ("data/**", "data/test/x.npy", LFS.replace("\n", "\r\n")),
        ("my[[:space:]]file.bin", "lab/my file.bin", LFS),
        ("*.[pP][nN][gG]", "images/1.png", LFS),
    ],
)
def test_an_unfetched_lfs_pointer_gets_a_notice_until_it_is_fetched(pattern, file, content):
    add({".gitattributes": f"{pattern} filter=lfs diff=lfs merge=lfs -text\n", file: content})

    [notice] = notices("train")
    after_setup = notices("train", "setup = 'git lfs pull'")
    add({file: "1,2\n" * 30})

    assert f'LFS pointers in place of "{file}"' in notice and "git lfs pull" in notice
    assert after_setup == notices("train") == []


def test_a_pointer_in_an_input_gets_a_notice():
    write(Path(), {"model/weights.bin": LFS})

    [notice] = notices("train", "inputs = { model = 'model' }")

    assert '"../model/weights.bin"' in notice
    assert load("cluster.toml").cautions[0].path == "groups.t.inputs.model"


@pytest.mark.parametrize("word", ["tests/x.csv", "--data=tests", "tests/*.csv"])
def test_a_pointer_that_the_command_names_gets_a_notice_without_git_attributes(word):
    add({"tests/x.csv": LFS})

    [notice] = notices(f"train {word}")

    assert 'LFS pointers in place of "tests/x.csv"' in notice


@pytest.mark.parametrize("path", ["../sets", "../sets/x.nii", "scans"])
def test_a_path_in_env_gets_the_same_notice_as_in_the_command(path):
    write(Path(), {"sets/x.nii": ""})
    [in_command] = notices(f"count {path}")

    assert notices("count", f"env.DATA = '{path}'") == [in_command]
    assert load("cluster.toml").cautions[0].path == "groups.t.env.DATA"


@pytest.mark.parametrize(
    "line",
    [
        "OUTPUT_DIR = 'runs'",
        "HF_HOME = 'runs'",
        "PYTHONPATH = 'scans'",
        "NO_PROXY = '*'",
        "CHECKPOINT_DIR = 'runs'",
    ],
)
def test_a_variable_that_names_no_data_gets_no_notice(line):
    assert notices("train", f"env.{line}") == []


@pytest.mark.parametrize("target", ["keys.env", "home/.ssh", "home/.cache/huggingface", "absent"])
@pytest.mark.parametrize("line", ["env_file = 'keys.env'", "env.TOKEN = 'file:keys.env'"])
def test_the_advice_on_a_link_never_sends_a_secret_or_nothing(target, line, monkeypatch):
    monkeypatch.setenv("HOME", str(Path("home").absolute()))
    write(Path(), {"keys.env": "A=1", "home/.ssh/id": "", "home/.cache/huggingface/token": ""})
    add({"link": f"->../{target}"})

    [notice] = notices("train", line)

    assert 'without their targets: "link"; unless' in notice and "inputs" not in notice


@pytest.mark.parametrize("file", ["docs/a.png", "tests/a.png", "assets/teaser.png"])
def test_a_pointer_of_the_documentation_gets_a_notice_only_if_the_command_names_it(file):
    add({".gitattributes": "*.png filter=lfs\n", file: LFS, "README.md": "![](assets/teaser.png)"})

    assert notices("train") == []
    assert len(notices(f"train {Path(file).parent}")) == 1


@pytest.mark.process
def test_annexed_files_get_an_inputs_line_and_unfetched_ones_a_command():
    add({OBJECT: "scan", "mri/1/a.nii": f"->../../{OBJECT}", "mri/2/a.nii": f"->../../{OBJECT}"})
    add({".git/info/attributes": "\n* filter=annex\n", "u.nii": f"/annex/objects/{KEY}\n"})
    add({"v.nii": f"->{OBJECT}.gone"})
    subprocess.run(["git", "init", "-q", "app"], check=True)

    unsent, unfetched = notices("train")

    assert unsent.endswith('add inputs = { ".git/annex/objects" = "app/.git/annex/objects" }')
    assert '"u.nii", "v.nii"' in unfetched and "`git annex get`" in unfetched
    assert notices("train", unsent.partition(" add ")[2]) == [unfetched]
    assert notices("train", "copy_exclude = ['*.nii']") == []


def test_a_link_to_ignored_files_gets_a_notice_unless_the_node_gets_or_makes_them():
    add({"best": "->runs/1", "gone": "->absent", "code": "->lab/run.py"})

    [notice] = notices("train")

    assert 'broken links in place of "best", because' in notice
    for keys in (
        notice.partition(" add ")[2],
        "inputs = { runs = 'app/runs' }",
        "setup = 'download runs'",
        "copy_exclude = ['best', 'run.py']",
    ):
        assert notices("train", keys) == []


def test_links_in_an_input_inside_the_project_are_not_blamed_on_the_copy():
    write(Path(), {"blob": "", "app/data/1": "->../../blob"})

    assert notices("train", "inputs = { data = 'app/data' }") == []


def test_groups_that_copy_one_folder_share_the_notice_on_its_pointers():
    add({".gitattributes": "*.csv filter=lfs\n", "a.csv": LFS})

    assert len(notices("train", "[groups.u]\ncopy = 'app'\ncommand = 'serve'")) == 1


def test_an_unreadable_folder_is_named_with_the_pattern_that_leaves_it_out(monkeypatch):
    add({"pg[1]/base": ""})

    # Root may read everything, so permissions alone would not do.
    def read_rules(folder, *_, **__):
        if folder.endswith("pg[1]"):
            raise PermissionError(f"{folder}/.gitignore")
        return []

    monkeypatch.setattr(gitignore, "read_rules", read_rules)
    monkeypatch.setattr(os, "access", lambda path, *_, **__: not path.endswith("pg[1]"))

    with pytest.raises(ProviderError, match=r"may not read .*/pg\[1\];") as raised:
        files_to_copy("app")
    pattern = json.loads(re.search(r'add (".*") to copy_exclude', str(raised.value))[1])

    assert "lab/run.py" in files_to_copy("app", mark_copy_exclude([pattern]))
