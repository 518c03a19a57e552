"""The checks of `task_inputs` and `final_exit_codes` in a shape file."""

import pytest

from cluster_reconciler.actors.runs.shape_files.shape_file import load

JOB = 'restart = "on-failure"\n'
OWN = 'task_inputs.".call.pyz" = "calls/$n"\n'


@pytest.mark.parametrize(
    ("keys", "advice"),
    [
        (JOB + 'task_inputs.shard = "shards/$n"', "reserved for ClusterExecutor"),
        (OWN, "this group is not a job"),
        (JOB + OWN + 'workdir = "."', "all tasks share the workdir"),
        (JOB + OWN + 'inputs.".call.pyz" = "cluster.toml"', "overlaps"),
        (JOB + OWN + 'outputs = [".call.pyz"]', "would also fetch"),
        (JOB + "final_exit_codes = [0]", "255"),
        (JOB + 'final_exit_codes = ["a"]', "255"),
        ("final_exit_codes = [1]", "this group is not a job"),
    ],
)
def test_unusable_settings_are_refused_with_advice(tmp_path, keys, advice):
    (tmp_path / "cluster.toml").write_text(f'[groups.t]\ncommand = "true"\n{keys}')

    [fault] = load(str(tmp_path / "cluster.toml")).faults

    assert advice in str(fault)
