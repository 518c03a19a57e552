"""Which settings of `results_file` are refused."""

import pytest

from cluster_reconciler import Group, ShapeFileError, load_shape
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.messages.conflicts import find_conflicts

TRIAL = "[groups.trial]\ncommand = 'train'\nmatrix.lr = [1, 2]\ncopy = '.'\n"
HOSTS = "[providers.ssh]\nhosts = ['box']\n"


def step(name, keys="", group="final"):
    after = "command = 'pick'\nrestart = 'never'\nafter = 'trial'"
    return f"[groups.{group}]\n{after}\nresults_file = '{name}'\n{keys}\n"


def loaded(folder, steps):
    (folder / "mine.json").write_text("mine")
    (file := folder / "cluster.toml").write_text(TRIAL + steps)
    return load_shape(str(file)).shape


@pytest.mark.parametrize(
    ("steps", "cause"),
    [
        (step("t.json").replace("after = 'trial'", ""), "this group has none"),
        (step("../t.json"), "leads out of the node's working folder"),
        (step("/data/t.json"), "leads out of the node's working folder"),
        (step("~/t.json"), "leads out of the node's working folder"),
        (step("."), "the working folder itself"),
        (step("$lr.json"), "one plain path"),
        (step("./outputs/t.json"), "the folder outputs gets"),
        (step("a/t.json", "inputs.a = 'mine.json'"), "overlaps with the input 'a'"),
        (step("mine.json", "matrix.f = ['mine.json']\nrow_files = ['f']"), "overlaps with"),
        (step("t.json", "matrix.f.files = '*.json'"), "the files of its matrix"),
        (step("t.json", "summary = '*.json'"), "the group's summary would read"),
        (step("mine.json/t", "copy = '.'"), "but the copy has a file"),
        (step("mine.json", "workdir = '.'"), "never overwritten"),
        (step("a/t.json", "workdir = '.'"), "no folder is created"),
        (step("t.json", "workdir = '.'\ncount = 2"), "would share 't.json'"),
        (step("t.json", "workdir = '.'\nmatrix.seed = [1, 2]"), "would share 't.json'"),
        (step("t", "workdir = '.'") + step("./t", "workdir = './'", "b"), "in the same workdir"),
        (step("t.json", "workdir = '/work'\nprovider = 'ssh'") + HOSTS, "nothing is copied"),
    ],
)
def test_a_table_that_cannot_be_given_is_refused_with_its_line(tmp_path, steps, cause):
    with pytest.raises(ShapeFileError) as refusal:
        loaded(tmp_path, steps)

    [fault] = refusal.value.faults
    assert cause in str(fault)
    assert fault.path.endswith(".results_file")
    assert fault.line


@pytest.mark.parametrize("parent", ["absent", "folder", "ignored"])
def test_a_table_may_lie_below_a_name_at_which_copy_brings_no_file(tmp_path, parent):
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder/code.py").touch()
    (tmp_path / "ignored").touch()
    (tmp_path / ".gitignore").write_text("ignored")

    shape = loaded(tmp_path, step(f"{parent}/t.json", "copy = '.'"))

    assert shape.groups[-1].boot.lifecycle.results_file == f"{parent}/t.json"


def test_groups_from_python_cannot_share_a_table_in_one_workdir(tmp_path):
    keys = {"command": "pick", "restart": "never"}
    table = {"after": "trial", "results_file": "t.json", "workdir": tmp_path}
    groups = [Group("trial", **keys), Group("a", **keys, **table), Group("b", **keys, **table)]

    [conflict] = find_conflicts(groups)

    assert (conflict.group, conflict.key) == ("b", "results_file")


def test_the_link_in_a_workdir_is_no_code_of_other_groups(tmp_path):
    shape = loaded(tmp_path, step("t.json", "workdir = '.'"))

    for group in shape.groups:
        assert str(tmp_path / "t.json") in group_copy_exclusions(group, shape)
