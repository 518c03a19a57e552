"""Which changes in the folder of `copy` are new code for a run."""

from pathlib import Path

import pytest

from cluster_reconciler.actors.runtime.same_code import SameCode
from cluster_reconciler.executors import code, copied_files, fingerprints
from cluster_reconciler.executors.providers import started_files
from tests.kits.file_trees import write
from tests.kits.ssh.hosts import run

pytestmark = pytest.mark.process


MODEL = "groups: 32\nimage: {}\n"


@pytest.fixture
def project(user, monkeypatch):
    folder = write(user.folder / "project", {"model.yaml": MODEL.format(1)})
    monkeypatch.chdir(folder)
    return folder


def write_shape(name, count=1, more=""):
    Path(f"{name}.toml").write_text(
        f'name = "job"\n[groups.w]\ncount = {count}\ncopy = "."\n{more}\n'
        'command = "echo up; exec sleep 999"\nready.output = "up"'
    )


@pytest.mark.parametrize("more", ["", 'restart = "never"'], ids=["live folder", "snapshot"])
def test_editing_a_cluster_file_of_the_run_does_not_count_as_a_code_change(user, project, more):
    write_shape("cluster", 1, more)
    write_shape("big", 2, more)
    user("up -d")
    first = user.commands(1)

    # when the run's file is edited, and then another is used, no node restarts
    write_shape("cluster", 2, more)
    assert "copy" not in user("apply --yes")
    write_shape("big", 3, more)
    assert "copy" not in user("apply big.toml --yes")
    assert first < user.commands(3)

    # but a file that only looks like one is code
    write(project, {"model.yaml": MODEL.format(2)})
    assert "were edited (model.yaml); the new code restarts 3 nodes" in user("apply --yes")
    user("down")


def test_validation_notes_a_git_ignored_file_that_is_still_copied_to_nodes(
    user, project, monkeypatch
):
    run("git", "init", project)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(write(user.folder, {"git/ignore": ".env"})))
    write_shape("cluster")
    write(project, {".env": ""})
    assert 'notice: files that git ignores are copied: ".env"' in user("validate --strict")


def test_a_code_fingerprint_saved_by_an_older_release_still_matches_until_a_file_is_edited(
    user, project
):
    # given the fingerprint of a release, which skipped the model and a committed file
    run("git", "init", write(project, {".gitignore": "log*", "logging.py": ""}))
    run("git", "add", "-f", ".")
    paths = copied_files.paths_in(project, asks_git=False)
    old = fingerprints.read(str(project), paths).fingerprint(None)

    def is_same_after_takeover():
        same_code = SameCode(user.folder / "same-code.json", is_resumed=True)
        same_code.look([(str(project), ())])
        return same_code.is_same(old, code.fingerprint(project), str(project))

    assert old != code.fingerprint(project) and is_same_after_takeover()
    started_files.note("model.yaml")
    assert is_same_after_takeover()
    write(project, {"logging.py": "edited"})
    assert not is_same_after_takeover()
