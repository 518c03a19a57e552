"""In a repository, the copy has the files that git tracks or does not ignore."""

import os
import re

import pytest

from cluster_reconciler.executors.sources.copied_files import (
    Selection,
    entries_to_copy,
    files_to_copy,
    mark_copy_exclude,
    newly_ignored_paths,
    paths_to_copy,
)
from tests.kits.file_trees import write
from tests.kits.ssh.hosts import run

pytestmark = pytest.mark.process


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


def test_a_nested_repository_is_copied_by_its_own_rules(tmp_path):
    app = repository(tmp_path / "app", "*.dat", [], ["outer.dat"])
    repository(app / "lib", "", ["tracked.dat"], ["new.dat", "private"])
    (app / "lib/.git/info/exclude").write_text("private")

    assert files_to_copy(app) == [".gitignore", "lib/.gitignore", "lib/new.dat", "lib/tracked.dat"]
    assert newly_ignored_paths(str(app)) == {"lib/private"}


def test_a_gitignore_outside_any_repository_also_applies_to_the_repositories_below_it(tmp_path):
    app = write(tmp_path / "app", {".gitignore": "*.dat"})
    repository(app / "lib", "", [], ["new.dat"])

    assert files_to_copy(app) == [".gitignore", "lib/.gitignore"]


@pytest.mark.parametrize("is_configured", [False, True], ids=["default place", "core.excludesFile"])
def test_the_global_ignore_list_leaves_out_files_unless_the_project_keeps_them(
    tmp_path, config, is_configured
):
    others = ".env", "src/.env", "src/b.py", "kept.tmp"
    app = repository(tmp_path / "app", "!kept.tmp", ["tracked.tmp"], others)
    write(tmp_path, {"list" if is_configured else "git/ignore": ".env\n*.tmp"})
    config.write_text(f"[core]\nexcludesFile = {tmp_path}/list" * is_configured)

    assert files_to_copy(app) == [".gitignore", "kept.tmp", "src/b.py", "tracked.tmp"]
    assert files_to_copy(app / "src") == ["b.py"]
    assert newly_ignored_paths(str(app)) == {".env", "src/.env"}
    assert ".env" in paths_to_copy(app, selection=Selection.WITH_TRACKED)


def test_a_pattern_is_compiled_once_for_all_nested_repositories(tmp_path, monkeypatch):
    write(tmp_path, {"git/ignore": "*.everywhere\n/top.everywhere.only"})
    others = "a.everywhere", "top.everywhere.only", "src/top.everywhere.only"
    app = repository(tmp_path / "app", "", [])
    for name in "abc":
        repository(app / name, "", [], others)
    compiled, original = [], re.compile
    monkeypatch.setattr(re, "compile", lambda *args: compiled.append(args[0]) or original(*args))

    copied = [path for path in files_to_copy(app) if "everywhere" in path]

    assert copied == [f"{name}/src/top.everywhere.only" for name in "abc"]
    assert len([pattern for pattern in compiled if "everywhere" in pattern]) <= 2


def test_the_global_ignore_list_does_not_apply_outside_a_repository(tmp_path):
    write(tmp_path, {"git/ignore": "*.tmp", "app/a.tmp": ""})

    assert files_to_copy(tmp_path / "app") == ["a.tmp"]


def test_a_worktree_follows_the_exclude_file_of_its_repository(tmp_path):
    app, tree = repository(tmp_path / "app", "", []), tmp_path / "tree"
    run("git", "-C", app, "-c", "user.name=a", "-c", "user.email=a@b", "commit", "-m", "first")
    run("git", "-C", app, "worktree", "add", tree)
    write(tmp_path, {"app/.git/info/exclude": "/private", "tree/private": "", "tree/a": ""})

    assert files_to_copy(tree) == [".gitignore", "a"]


def test_patterns_match_any_case_if_git_is_set_to(tmp_path):
    app = repository(tmp_path / "app", "*.csv", [], ["A.CSV"])
    assert "A.CSV" in files_to_copy(app)

    run("git", "-C", app, "config", "core.ignoreCase", "true")
    assert "A.CSV" not in files_to_copy(app)


def test_an_explicitly_copied_folder_is_included_even_if_gitignored(tmp_path):
    app = repository(tmp_path / "app", "dist/", [], ["dist/a"])
    assert files_to_copy(app / "dist") == ["a"]


def test_copying_code_follows_gitignore_alone_when_git_is_not_installed(tmp_path, monkeypatch):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    monkeypatch.setenv("PATH", str(tmp_path))
    assert files_to_copy(app) == [".gitignore"]


def test_copying_code_falls_back_to_gitignore_and_reports_a_corrupt_git_index(tmp_path):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    (app / ".git/index").write_text("damaged")
    assert files_to_copy(app) == [".gitignore"]
    unlisted = {}
    assert [*entries_to_copy(app, on_unlisted=unlisted.setdefault)]
    assert "index" in unlisted["logging.py"]


def test_copying_code_ignores_the_git_fsmonitor_hook_and_the_git_index_file_variable(
    tmp_path, monkeypatch
):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    os.chmod(write(tmp_path, {"hook": f"#!/bin/sh\n: >{tmp_path}/ran"}) / "hook", 0o755)
    run("git", "-C", app, "config", "core.fsmonitor", tmp_path / "hook")
    monkeypatch.setenv("GIT_INDEX_FILE", str(tmp_path / "other"))

    assert "logging.py" in files_to_copy(app)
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
