"""The commit that is noted with a snapshot."""

import os
import subprocess

import pytest

from cluster_reconciler.actors.runtime.commits import commit_of, note_commit
from cluster_reconciler.executors.origins import Commit

pytestmark = pytest.mark.process


def git(folder, *words):
    who = "-c", "user.name=n", "-c", "user.email=n@example.org"
    return subprocess.check_output(["git", "-C", folder, *who, *words], text=True).strip()


def repository(folder):
    """Returns its commit.  Git must read `train` again to judge it."""
    folder.mkdir()
    (folder / "train").write_text(folder.name)
    (folder / ".gitattributes").write_text("train filter=Own.one\n")
    for words in (["init", "-q"], ["add", "."], ["commit", "-qm", "first"]):
        git(folder, *words)
    os.utime(folder / "train", (1, 1))
    return git(folder, "rev-parse", "HEAD")


def noted(folder):
    note_commit(str(folder), snapshot := str(folder.parent / "snapshot"))
    return commit_of(snapshot)


@pytest.mark.parametrize(
    "key", ["core.fsmonitor", "filter.Own.one.clean", "filter.Own.one.process"]
)
def test_looking_up_the_git_commit_of_a_code_folder_runs_no_program_named_in_its_git_config(
    tmp_path, key
):
    head = repository(tmp_path / "code")
    git(tmp_path / "code", "config", key, f"touch {tmp_path}/ran; false")
    git(tmp_path / "code", "config", "filter.Own.one.required", str("filter" in key))

    found = noted(tmp_path / "code")

    assert not (tmp_path / "ran").exists()
    assert found == Commit(head, is_dirty=False)


def test_looking_up_the_git_commit_of_a_code_folder_ignores_the_git_dir_environment_variable(
    tmp_path, monkeypatch
):
    head, _ = repository(tmp_path / "code"), repository(tmp_path / "other")
    monkeypatch.setenv("GIT_DIR", str(tmp_path / "other/.git"))

    assert noted(tmp_path / "code") == Commit(head, is_dirty=False)
