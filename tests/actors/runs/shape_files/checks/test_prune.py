"""The settings of `prune` in a shape file."""

import pytest

from cluster_reconciler import Group
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from tests.kits.control.fixtures import user

__all__ = ["user"]

SEARCH = """\
[groups.t]
command = "echo $lr $data"
samples = 4
matrix = { lr = { uniform = [0, 1] }, data = DATA }
scalars = { step = "step {}", loss = "loss {}" }
[groups.t.prune]
minimize = "loss"
after = 2
"""


def search_with(folder, line, data='["easy", "hard"]'):
    file = folder / "cluster.toml"
    file.write_text(SEARCH.replace("DATA", data) + line)
    return load(str(file))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('within = ["date"]', "no variable 'date'"),
        ('within = "data"', "put it in brackets"),
        ("within = [1]", "a string"),
        ('step = "epoch"', "the same epoch, which is not read"),
        ("step = 100", "a string"),
        ("last_step = 2", "set prune.after below"),
        ("last_step = nan", "a number from"),
        ("last_step = true", "a number from"),
    ],
)
def test_a_bad_value_is_refused_with_its_line(tmp_path, line, message):
    [fault] = search_with(tmp_path, line).faults

    assert fault.line == 9 and message in str(fault)


def within_of(loading):
    return loading.loaded.shape.groups[0].boot.lifecycle.prune.within


@pytest.mark.parametrize(
    ("line", "within"), [("", ("data",)), ("within = []", ()), ('within = ["lr"]', ("lr",))]
)
def test_within_defaults_to_the_crossed_lists_and_draws_the_same_rows(tmp_path, line, within):
    plain, loading = search_with(tmp_path, ""), search_with(tmp_path, line)

    assert within_of(loading) == within and not loading.cautions
    assert loading.loaded.shape.groups[0].matrix == plain.loaded.shape.groups[0].matrix


@pytest.mark.parametrize(("lr", "within"), [({"uniform": [0, 1]}, ("data", "seed")), ([1, 2], ())])
def test_python_gets_the_same_default_and_a_grid_gets_none(lr, within):
    group = Group(
        "t",
        command="echo $lr $data $seed",
        matrix={"lr": lr, "data": ["easy", "hard"], "seed": range(2)},
        scalars={"step": "step {}", "loss": "loss {}"},
        prune={"minimize": "loss", "after": 2},
        **({"samples": 4} if within else {}),
    )

    assert group.boot.lifecycle.prune.within == within


@pytest.mark.process
def test_a_run_that_compares_all_trials_goes_on_so_until_it_ends(user):
    search = SEARCH.replace("DATA", '["easy", "hard"]').replace("echo", "sleep 300; echo")
    (user.folder / "cluster.toml").write_text(
        f"{search}within = []".replace("sam", "parallel = 1\nsam")
    )
    user("up -d")

    kept = search_with(user.folder, "")
    edited = search_with(user.folder, "", '["easy", "other"]')
    user("down")

    assert within_of(kept) == () and "until this run ends" in kept.cautions[0].text
    assert within_of(edited) == within_of(search_with(user.folder, "")) == ("data",)


@pytest.mark.parametrize("data", ['"easy"', '["easy"]', '{ choice = ["a", "b"] }'])
def test_samples_that_are_not_crossed_are_all_compared(tmp_path, data):
    assert within_of(search_with(tmp_path, "", data)) == ()
