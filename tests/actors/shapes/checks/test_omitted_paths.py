"""A command that names files which its copy lacks gets a notice with the line that sends them."""

import json
from pathlib import Path

import pytest

from cluster_reconciler.actors.shapes.shape_file import load
from tests.kits.file_trees import write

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
