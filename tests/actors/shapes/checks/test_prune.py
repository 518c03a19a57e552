"""The settings of `prune` in a shape file."""

import pytest

from cluster_reconciler.actors.shapes.faults import Notice
from cluster_reconciler.actors.shapes.shape_file import load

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


def test_samples_crossed_with_a_list_get_a_notice(tmp_path):
    [notice] = search_with(tmp_path, "").cautions

    assert isinstance(notice, Notice) and 'add within = ["data"]' in notice.text


@pytest.mark.parametrize("line", ['within = ["data"]', "within = []"])
def test_within_silences_the_notice_and_draws_the_same_rows(tmp_path, line):
    plain, within = search_with(tmp_path, ""), search_with(tmp_path, line)

    assert not within.cautions
    assert within.loaded.shape.groups[0].matrix == plain.loaded.shape.groups[0].matrix


@pytest.mark.parametrize("data", ['"easy"', '["easy"]', '{ choice = ["a", "b"] }'])
def test_samples_that_are_not_crossed_get_no_notice(tmp_path, data):
    assert not search_with(tmp_path, "", data).cautions
