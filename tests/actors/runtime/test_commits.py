"""The commit and the patch that are noted with a snapshot."""

import os
import subprocess

import pytest

from cluster_reconciler.actors.records.commits import (
    PATCH_BYTES_MAX,
    commit_of,
    keep_patch,
    note_commit,
)
from cluster_reconciler.actors.ssh_controller.project import Controlled, Project
from cluster_reconciler.executors.origins import Commit
from cluster_reconciler.messages import BootSpec
from tests.kits.waiting import DEADLINE_S

pytestmark = pytest.mark.process


@pytest.fixture(autouse=True)
def patience(monkeypatch):
    """Wait for git even on a busy machine."""
    monkeypatch.setattr("cluster_reconciler.actors.records.commits.GIT_S", DEADLINE_S)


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


def kept_patch(tmp_path, folder, *left_out_and_boots):
    note_commit(str(folder), snapshot := str(tmp_path / "snapshot"), *left_out_and_boots)
    name = keep_patch(snapshot, str(tmp_path / "results"))
    return tmp_path / "results" / name if name else None


def test_the_saved_git_patch_restores_uncommitted_edits_and_lists_omitted_files(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("WORD", "swordfish")
    repository(top := tmp_path / "code")
    (folder := top / "src").mkdir()
    files = {"a [1].py": "a\n", "login": "swordfish", "vars": "A=1", "image": "\0", "../train": ""}
    for name, text in (files | {"large": "x\n" * PATCH_BYTES_MAX}).items():
        (folder / name).write_text(text)
    git(top, "add", ".")
    (folder / "a [1].py").write_text("not staged\n")

    patch = kept_patch(tmp_path, folder, [f"{folder}/vars"], [BootSpec(env={"A": "env:WORD"})])
    git(top, "reset", "--hard")
    git(top, "apply", patch)

    assert git(top, "status", "--short", "-uall") == '?? "src/a [1].py"'
    assert (folder / "a [1].py").read_text() == "not staged\n"
    assert patch.read_text().splitlines()[:3] == [
        "# Left out (binary or too large): image",
        "# Left out (binary or too large): large",
        "# Left out (may hold a secret): src/login",
    ]


def test_no_git_patch_is_saved_once_all_edits_are_committed(tmp_path):
    repository(folder := tmp_path / "code")
    (folder / "train").write_text("edited")
    assert kept_patch(tmp_path, folder)

    git(folder, "commit", "-qam", "second")

    assert kept_patch(tmp_path, folder) is None


def test_saving_uncommitted_edits_runs_no_program_named_in_the_git_config(tmp_path):
    repository(folder := tmp_path / "code")
    (folder / ".gitattributes").write_text("* filter=own diff=own\n")
    for key in ("filter.own.clean", "diff.own.textconv", "diff.own.command", "diff.external"):
        git(folder, "config", key, f"touch {tmp_path}/ran; false")

    assert "diff=own" in kept_patch(tmp_path, folder).read_text()
    assert not (tmp_path / "ran").exists()


def test_a_project_uploaded_to_a_controller_gives_the_same_patch_of_uncommitted_edits(tmp_path):
    repository(folder := tmp_path / "code")
    (folder / "train").write_text("edited")
    project = Project(Controlled("lab"), frozenset([str(folder)]), frozenset(), frozenset())
    (tmp_path / "mirror/code/.git").mkdir(parents=True)

    [(_, tree)] = project.trees(str(tmp_path))
    for entry in (entry for entry in tree.entries if entry.key):
        os.link(tree.sources[entry.key].path, tmp_path / "mirror" / entry.path)

    assert kept_patch(tmp_path, tmp_path / "mirror/code").samefile(kept_patch(tmp_path, folder))
