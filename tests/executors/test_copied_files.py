"""In a repository what git tracks travels, and other differences from git are found."""

import os

import pytest

from cluster_reconciler.executors.copied_files import Differences, differences_from_git, files_in
from tests.kits.file_trees import write
from tests.kits.ssh.hosts import run

pytestmark = pytest.mark.process


NONE = Differences([], [], [])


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


def test_what_git_tracks_travels_though_it_is_ignored(tmp_path):
    tracked = ["build/keep/a", "env/pyvenv.cfg", "utils/logging.py"]
    others = "build/junk", "build/keep/junk", "env/lib", "utils/log.txt", "__pycache__/a.pyc"
    app = repository(tmp_path / "app", "log*\nbuild/", tracked, others)

    assert files_in(app) == [".gitignore", *tracked]
    assert files_in(app / "utils") == ["logging.py"]
    assert files_in(app, ["build"]) == [".gitignore", *tracked[1:]]
    assert differences_from_git(app) == differences_from_git(app, ["build"]) == NONE


def test_a_nested_repository_judges_its_own_files(tmp_path):
    app = repository(tmp_path / "app", "*.dat", [])
    repository(app / "lib", "", ["tracked.dat"], ["new.dat", "private"])
    (app / "lib/.git/info/exclude").write_text("private")

    assert "lib/tracked.dat" in files_in(app)
    assert differences_from_git(app) == Differences(["lib/private"], ["lib/new.dat"], [])


def test_a_file_of_the_global_excludes_travels_and_is_named(tmp_path):
    app = repository(tmp_path / "app", "", ["a.py"], [".env"])
    write(tmp_path, {"git/ignore": ".env"})

    assert ".env" in files_in(app)
    assert differences_from_git(app) == Differences([".env"], [], [])


def test_a_folder_that_is_ignored_as_a_whole_was_named_on_purpose(tmp_path):
    app = repository(tmp_path / "app", "dist/", [], ["dist/a"])
    assert (files_in(app / "dist"), differences_from_git(app / "dist")) == (["a"], NONE)


def test_without_git_the_gitignore_decides(tmp_path, monkeypatch):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    monkeypatch.setenv("PATH", str(tmp_path))
    assert (files_in(app), differences_from_git(app)) == ([".gitignore"], NONE)


def test_a_repository_that_git_refuses_is_named(tmp_path):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    (app / ".git/index").write_text("damaged")
    assert files_in(app) == [".gitignore"]
    assert "index" in differences_from_git(app).refusals[0]


def test_git_runs_no_program_of_the_repository_and_reads_no_other(tmp_path, monkeypatch):
    app = repository(tmp_path / "app", "log*", ["logging.py"])
    os.chmod(write(tmp_path, {"hook": f"#!/bin/sh\n: >{tmp_path}/ran"}) / "hook", 0o755)
    run("git", "-C", app, "config", "core.fsmonitor", tmp_path / "hook")
    monkeypatch.setenv("GIT_INDEX_FILE", str(tmp_path / "other"))

    assert "logging.py" in files_in(app) and differences_from_git(app) == NONE
    assert not (tmp_path / "ran").exists()
