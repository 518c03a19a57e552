"""What `checkpoints` and `checkpoint_every` become, and what is refused."""

from datetime import timedelta
from pathlib import Path

import pytest

from cluster_reconciler import ClusterShape, Group
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.sources.copied_files import files_to_copy
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.messages.lifecycle import Lifecycle, lifecycle_setting_errors


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("VAST_API_KEY", "not-a-real-key")


def test_checkpoint_paths_are_added_to_a_groups_outputs(tmp_path):
    group = Group("w", command="go", outputs="model", checkpoints="ckpt", checkpoint_every=90)

    lifecycle = group.boot.lifecycle
    assert (lifecycle.outputs, lifecycle.outputs_to) == (("model", "ckpt"), f"{tmp_path}/outputs")
    assert lifecycle.checkpoint_every == timedelta(seconds=90)
    assert "not in outputs" in next(lifecycle_setting_errors(Lifecycle(checkpoints=("ckpt",))))


@pytest.mark.parametrize(
    ("keys", "shares"),
    [({}, True), ({"restart_on": "same-machine"}, False), ({"workdir": "."}, False)],
)
def test_the_workdir_and_restart_settings_decide_whether_the_nodes_of_a_job_share_their_checkpoints(
    keys, shares
):
    group = Group("w", command="go", count=2, together=True, checkpoints="ckpt", **keys)

    assert group.boot.lifecycle.shares_checkpoints == shares


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ('checkpoints = ["../ckpt"]', "leads out"),
        ('checkpoints = [""]', "empty"),
        ("checkpoints = 5", "checkpoints"),
        ('checkpoint_every = "5m"', "has no checkpoints"),
        ('checkpoints = "ckpt"\ncheckpoint_every = 0', "above 0"),
    ],
)
def test_invalid_checkpoint_settings_are_reported_with_the_cause(keys, cause):
    Path("shape.toml").write_text(f'[groups.w]\ncommand = "go"\n{keys}\n')

    [fault] = load("shape.toml").faults

    assert cause in str(fault)


@pytest.mark.parametrize("outputs_to", ["outputs", "."])
def test_fetched_checkpoints_are_excluded_from_the_code_copied_to_nodes(outputs_to):
    group = Group("w", command="go", copy=".", checkpoints="ckpt", outputs_to=outputs_to)
    for name in f"{outputs_to}/checkpoints/w-0/1/ckpt/step", "checkpoints/base.pt":
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()

    assert files_to_copy(".", group_copy_exclusions(group, ClusterShape(0, 1, (group,)))) == [
        "checkpoints/base.pt"
    ]


@pytest.mark.parametrize(("keys", "is_told"), [("", True), ("checkpoints = []", False)])
def test_loading_a_shape_file_warns_about_a_job_on_a_spot_machine_without_checkpoints(
    keys, is_told
):
    job = 'provider = "vast"\nimage = "a"\ngpu = "RTX 4090:1"\nspot = true\nrestart = "never"'
    Path("shape.toml").write_text(f'[groups.w]\ncommand = "go"\n{job}\n{keys}\n')

    found = load("shape.toml", starts=True)

    assert not found.faults
    assert any("can be preempted" in one.text for one in found.cautions) == is_told
