"""`copy_exclude` keeps files from a group's nodes, so that their edits repeat no work."""

import json

import pytest

from cluster_reconciler import Group
from cluster_reconciler.actors.runs.shape_files.faults import ShapeFileError
from cluster_reconciler.messages import BootSpec
from cluster_reconciler.messages.boot import boot_setting_errors
from tests.kits.file_trees import write
from tests.kits.waiting import until

PIPELINE = """
[groups.train]
copy = "code"
copy_exclude = {patterns}
command = "ls > seen; {then}"
restart = "never"
outputs = ["seen"]

[groups.evaluate]
after = ["train"]
copy = "code"
command = "sh evaluate.sh"
restart = "never"
"""
CODE = {"train.sh": "", "evaluate.sh": "true", "notes/monday": ""}


def exclude(user, *patterns, then="true"):
    write(user.folder, {"cluster.toml": PIPELINE.format(patterns=json.dumps(patterns), then=then)})


def stale(user):
    return {node["group"]: node["stale"] for node in user.json("status")["nodes"] if node["stale"]}


@pytest.mark.process
def test_a_training_is_stale_only_if_the_files_in_its_own_copy_change(user):
    write(user.folder / "code", CODE)
    exclude(user, "evaluate.sh", "notes/")
    user("up")
    assert (user.folder / "outputs/train-0/seen").read_text().split() == ["seen", "train.sh"]

    write(user.folder / "code", {"evaluate.sh": "echo new", "notes/monday": "new", "added": ""})
    assert stale(user).keys() == {"evaluate"}

    exclude(user, "eval*", "/notes", "absent")
    assert stale(user).keys() == {"evaluate"}

    (user.folder / "code/added").unlink()
    exclude(user, "evaluate.sh", "notes/", "train.sh")
    assert stale(user)["train"] == ["train.sh has changed"]

    exclude(user, "notes/")
    assert stale(user)["train"] == ["evaluate.sh has changed"]


@pytest.mark.process
def test_a_running_job_restarts_only_for_patterns_that_change_its_files(user):
    write(user.folder / "code", CODE)
    exclude(user, "evaluate.sh", then="exec sleep 300")
    user("up -d")
    pids = user.commands(1)

    write(user.folder / "code", {"plot.sh": ""})
    exclude(user, "evaluate.sh", "plot.sh", then="exec sleep 300")
    assert "would start again" not in user("apply --yes")
    user.kill()
    user("up -d")
    assert user.commands(1) == pids

    exclude(user, "*.sh", then="exec sleep 300")
    assert "would start again" in user("apply --yes")
    until(lambda: user.processes("sleep") - pids)
    user("down")
    assert (user.folder / "outputs/train-0/seen").read_text().split() == ["notes", "seen"]


@pytest.mark.parametrize("pattern", ["!train.py", "", "./notes", "../notes", "a\nb"])
def test_an_unusable_pattern_is_refused(tmp_path, pattern):
    with pytest.raises(ShapeFileError, match="a pattern of files to exclude"):
        Group("t", command="true", copy=tmp_path, copy_exclude=[pattern])
    assert [*boot_setting_errors(BootSpec(copy_exclude=(pattern,)))]


def test_the_key_is_refused_without_copy():
    with pytest.raises(ShapeFileError, match="has no copy"):
        Group("t", command="true", workdir=".", copy_exclude=["notes"])


def test_excluding_the_build_file_of_an_installed_package_is_refused(tmp_path):
    write(tmp_path, {"pyproject.toml": '[project]\nname = "a"\nversion = "1"'})

    with pytest.raises(ShapeFileError, match="copy_exclude leaves out"):
        Group("t", command="true", copy=tmp_path, install=".", copy_exclude=["*.toml"])
