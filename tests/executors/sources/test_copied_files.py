"""In a repository what git tracks travels, and other differences from git are found."""

import os

import pytest

from cluster_reconciler.executors.sources.copied_files import (
    GitDifferences,
    differences_from_git,
    files_to_copy,
    mark_copy_exclude,
)
from tests.kits.file_trees import write
from tests.kits.ssh.hosts import run

pytestmark = pytest.mark.process


NONE = GitDifferences([], [], [])


@pytest.fixture(autouse=True)
def config(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", str(tmp_path / "config"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "config"


def repository(folder, ignored, tracked, others=()):
    write(folder, {".gitignore": ignored} | dict.fromkeys((*tracked, *others), ""))
    run("git", "init", folder)
    run("git", "-C", folder, "add", "-f", ".gitignore", *tracked)
    return folder


def test_copying_code_includes_git_tracked_files_even_if_gitignored(tmp_path):
    tracked = ["build/keep/a", "env/pyvenv.cfg", "utils/logging.py"]
    others = "build/junk", "build/keep/junk", "env/lib", "utils/log.txt", "__pycache__/a.pyc"
    app = repository(tmp_path / "app", "log*\nbuild/", tracked, others)

    assert files_to_copy(app) == [".gitignore", *tracked]
    assert files_to_copy(app / "utils") == ["logging.py"]
    assert files_to_copy(app, ["build"]) == [".gitignore", *tracked[1:]]
    assert differences_from_git(app) == differences_from_git(app, ["build"]) == NONE


def test_copying_code_includes_a_nested_repositorys_tracked_files_and_reports_differences_from_git(
    tmp_path,
):
    app = repository(tmp_path / "app", "*.dat", [])
    repository(app / "lib", "", ["tracked.dat"], ["new.dat", "private"])
    (app / "lib/.git/info/exclude").write_text("private")

    assert "lib/tracked.dat" in files_to_copy(app)
    assert differences_from_git(app) == GitDifferences(["lib/private"], ["lib/new.dat"], [])


def test_a_file_ignored_only_by_the_global_gitignore_is_copied_and_listed_as_a_difference_from_git(
    tmp_path,
):
    app = repository(tmp_path / "app", "", ["a.py"], [".env"])
    write(tmp_path, {"git/ignore": ".env"})

    assert ".env" in files_to_copy(app)
    assert differences_from_git(app) == GitDifferences([".env"], [], [])


def test_an_explicitly_copied_folder_is_included_even_if_gitignored(tmp_path):
    app = repository(tmp_path / "app", "dist/", [], ["dist/a"])
    assert (files_to_copy(app / "dist"), differences_from_git(app / "dist")) == (["a"], NONE)


def test_copying_code_follows_gitignore_alone_when_git_is_not_installed(tmp_path, monkeypatch):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    monkeypatch.setenv("PATH", str(tmp_path))
    assert (files_to_copy(app), differences_from_git(app)) == ([".gitignore"], NONE)


def test_copying_code_falls_back_to_gitignore_and_reports_a_corrupt_git_index(tmp_path):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    (app / ".git/index").write_text("damaged")
    assert files_to_copy(app) == [".gitignore"]
    assert "index" in differences_from_git(app).refusals[0]


def test_copying_code_ignores_the_git_fsmonitor_hook_and_the_git_index_file_variable(
    tmp_path, monkeypatch
):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    os.chmod(write(tmp_path, {"hook": f"#!/bin/sh\n: >{tmp_path}/ran"}) / "hook", 0o755)
    run("git", "-C", app, "config", "core.fsmonitor", tmp_path / "hook")
    monkeypatch.setenv("GIT_INDEX_FILE", str(tmp_path / "other"))

    assert "logging.py" in files_to_copy(app) and differences_from_git(app) == NONE
    assert not (tmp_path / "ran").exists()


def test_the_store_of_a_program_is_not_copied_but_other_locks_and_logs_are(tmp_path):
    ours = ["s.json", "s.json.changes", "s.json.code/trees/a", "s.json.logs/runs/run/status.json"]
    ours += ["s.json.calls/3.0a1b"]
    theirs = ["s.json.lock", "train", "train.logs/a", "uv", "uv.lock"]
    write(tmp_path, dict.fromkeys([*ours, *theirs], ""))

    assert files_to_copy(tmp_path) == theirs


@pytest.mark.parametrize(
    ("pattern", "excluded"),
    [
        ("eval.py", {"eval.py", "lib/eval.py"}),
        ("/eval.py", {"eval.py"}),
        ("notes/", {"notes/a b.md"}),
        ("notes", {"notes/a b.md", "lib/notes"}),
        ("**/*.md", {"notes/a b.md"}),
        ("lib/*.py ", {"lib/eval.py"}),
        ("**/*i*/**/*e*s", {"lib/notes"}),
        ("*l*.p*y", {"eval.py", "lib/eval.py"}),
    ],
)
def test_copy_exclude_reads_patterns_like_git_and_applies_to_tracked_files(
    tmp_path, pattern, excluded
):
    app = repository(tmp_path / "app", "", ["eval.py", "lib/eval.py", "lib/notes", "notes/a b.md"])

    assert {*files_to_copy(app)} - {*files_to_copy(app, mark_copy_exclude([pattern]))} == excluded
    assert differences_from_git(app, mark_copy_exclude([pattern])) == NONE


@pytest.mark.parametrize(
    ("pattern", "above"),
    [("*a" * 12 + "b", "a" * 100), ("**/a/" * 15 + "b", "a/" * 60), ("**/" * 30 + "b", "a/" * 60)],
)
def test_a_pattern_with_many_wildcards_is_matched_without_hanging(tmp_path, pattern, above):
    write(tmp_path, {f"{above}b": "", f"{above}c": ""})

    assert files_to_copy(tmp_path, mark_copy_exclude([pattern])) == [f"{above}c"]
    assert files_to_copy(tmp_path, [pattern]) == [f"{above}c"]
    write(tmp_path, {".gitignore": pattern})
    assert files_to_copy(tmp_path) == [".gitignore", f"{above}c"]
