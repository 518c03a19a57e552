"""Which groups cannot have `reuse` or `idle_timeout`, and where they have no effect."""

import pytest

from cluster_reconciler import load_shape
from cluster_reconciler.actors.runs.shape_files.faults import ShapeFileError

JOB = 'command = "train"\nrestart = "never"'
REUSED = f"{JOB}\nreuse = true"


def write(tmp_path, keys):
    (file := tmp_path / "cluster.toml").write_text(f"[groups.t]\n{keys}\n")
    return str(file)


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        (f"{JOB}\ncount = 2\nidle_timeout = '5m'", "only a group with reuse has idle machines"),
        (f"{REUSED}\ncount = 2\ntogether = true", "the members of a gang run at the same time"),
        ("command = 'serve'\ncount = 2\nreuse = true", "a service never finishes, so its machine"),
        (f"{REUSED}\nsetup = 'get $a'\nmatrix = {{ a = [1, 2] }}", "gets no $a from matrix"),
        (f"{REUSED}\nsetup = 'get $((1 + a))'\nmatrix = {{ a = [1, 2] }}", "gets no $a from"),
        (f"{REUSED}\nsetup = 'get ${{#a}}'\nmatrix = {{ a = [1, 2] }}", "gets no $a from"),
        (f"{REUSED}\nsetup = 'get ${{b}}'\nmatrix = [{{ a = 1 }}, {{ b = 3 }}]", "gets no $b from"),
    ],
)
def test_machine_reuse_settings_are_rejected_for_groups_whose_tasks_cannot_share_a_machine(
    tmp_path, keys, cause
):
    with pytest.raises(ShapeFileError) as refusal:
        load_shape(write(tmp_path, keys))

    assert cause in str(refusal.value)


def test_a_setup_variable_is_not_mistaken_for_a_matrix_variable_with_a_shorter_name(
    tmp_path,
):
    keys = f"{REUSED}\nsetup = 'get $all'\nmatrix = {{ a = [1, 2] }}"

    [group] = load_shape(write(tmp_path, keys)).shape.groups

    assert group.boot.lifecycle.setup == "get $all"


@pytest.mark.parametrize(
    ("kind", "keys", "is_told"),
    [
        ("slurm", "count = 3", True),
        ("slurm", "matrix = { a = [1, 2, 3] }", True),
        ("slurm", "count = 3\nparallel = 2", False),
        ("slurm", "count = 1", False),
        ("process", "count = 3", False),
        ("ssh", "count = 3\n[providers.ssh]\nhosts = ['a']", False),
    ],
)
def test_validation_gives_a_notice_when_machine_reuse_is_enabled_but_each_task_gets_its_own_machine(
    tmp_path, kind, keys, is_told
):
    loaded = load_shape(write(tmp_path, f"{REUSED}\nprovider = '{kind}'\n{keys}"))

    told = "without parallel, each of the 3 tasks gets its own machine" in str(loaded.warnings)
    assert told == is_told
