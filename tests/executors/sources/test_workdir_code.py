"""Which files of a `workdir` count as code."""

import pytest

from cluster_reconciler.executors.sources import workdir_code
from cluster_reconciler.executors.sources.workdir_code import JobTimes
from cluster_reconciler.messages import BootSpec
from cluster_reconciler.messages.verdicts import CodeGaps, FolderDiff


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("python -u train.py --out model.pt > log.py 2>&1", ["train.py"]),
        (".venv/bin/python 'my train.py'", ["my train.py"]),
        ("uv run torchrun --nproc-per-node 2 src/train.py", ["src/train.py"]),
        ("python -m src.train", ["src/train.py"]),
        ("cd src && python train.py", ["src/train.py", "train.py"]),
        ("bash -c 'python train.py; echo done'", ["train.py"]),
        ("echo go\n./run model.pt", ["run"]),
        ("sh run", ["run"]),
        ("python train.py # it's short", ["train.py"]),
        ("make model.pt", []),
    ],
)
def test_the_scripts_of_a_command_are_code_and_its_other_files_are_not(tmp_path, command, expected):
    (tmp_path / "src").mkdir()
    for name in "src/train.py", "my train.py", "run", "model.pt", "log.py":
        (tmp_path / name).touch()
    if "my train" not in command:
        (tmp_path / "train.py").touch()
    scripts = workdir_code.script_paths(BootSpec(start_swactor_command=command))

    assert sorted(workdir_code.hash_code_files(str(tmp_path), scripts, ())) == expected


def test_a_large_file_is_named_as_a_gap(tmp_path, monkeypatch):
    monkeypatch.setattr(workdir_code, "BYTES_MAX", 2)
    (tmp_path / "run").write_text("large")

    listing = workdir_code.hash_code_files(str(tmp_path), ["run"], ())

    gaps = workdir_code.find_unchecked_code(
        str(tmp_path), listing, (), (), JobTimes(0, lambda _: False)
    )
    assert gaps == CodeGaps(("run",), lacks_git=True)


def test_only_source_code_counts_as_edited_while_a_job_ran(tmp_path):
    for name in "a.py", "run", "table.csv", "model.pt", "untracked.py":
        (tmp_path / name).write_text("text")
    (tmp_path / "built").write_bytes(b"\x7fELF\0")
    files = FolderDiff(
        changed=("a.py", "built", "model.pt", "run", "table.csv"),
        added=("new.py",),
        removed=("gone.py", "gone.txt", "untracked.py"),
    )

    found = workdir_code.filter_user_edits(
        files, str(tmp_path), ["run", "built"], ["*.pt"], JobTimes(0, bool)
    )

    assert (found.changed, found.removed) == (("a.py", "run"), ("gone.py",))
    assert found.unchecked == ("built", "gone.txt", "new.py", "table.csv", "untracked.py")
