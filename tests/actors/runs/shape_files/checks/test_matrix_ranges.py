"""How `samples` draws rows from the ranges of a `matrix`, and which ranges are refused."""

import decimal
import json
import math
from collections import Counter
from itertools import pairwise

import jsonschema
import pytest
import yaml

from cluster_reconciler import Group, load_shape
from cluster_reconciler.actors.runs.manager.python_shape import to_shape_file_data
from cluster_reconciler.actors.runs.shape_files.faults import ShapeFileError
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from cluster_reconciler.actors.runs.shape_files.shape_file import load

SPACE = {
    "lr": {"log_uniform": [1e-5, 1e-2]},
    "dropout": {"uniform": [0, 0.5]},
    "layers": {"int": [2, 8]},
    "optimizer": {"choice": ["adam", "sgd"]},
}
TOML = """
[groups.t]
command = "train"
matrix.lr = { log_uniform = [0.00001, 1E-2] }
matrix.dropout = { uniform = [0.0, 0.50] }
matrix.layers = { int = [2, 8] }
matrix.optimizer = { choice = ["adam", "sgd"] }
samples = 4
"""
YAML = """
groups:
  t:
    command: train
    samples: 4
    matrix:
      lr: {log_uniform: [1e-5, 1e-2]}
      dropout:
        uniform:
        - 0
        - .5
      layers: {int: [2, 8]}
      optimizer: {choice: [adam, sgd]}
"""
JSON = json.dumps({"groups": {"t": {"command": "train", "samples": 4, "matrix": SPACE}}})
PINNED = [
    "0.0053 0.2634 5 adam",
    "4.17e-5 0.1519 2 sgd",
    "0.00152 0.2211 6 adam",
    "0.000309 0.0538 8 adam",
]
"""Users' finished tasks are known by these texts, so no release may draw others."""


def drawn(matrix, samples, **keys):
    return Group("t", command="train", matrix=matrix, samples=samples, **keys).matrix


def column(values, samples=1000):
    """Return each sample of a range.  The second range keeps equal values from counting once."""
    return [row["x"] for row in drawn({"x": values, "id": {"int": [0, 2**62]}}, samples)]


def texts(rows):
    return [" ".join(row.values()) for row in rows]


def write(tmp_path, keys):
    (file := tmp_path / "cluster.toml").write_text(f'[groups.t]\ncommand = "train"\n{keys}\n')
    return str(file)


def only_fault(file):
    with pytest.raises(ShapeFileError) as raised:
        load_shape(file)
    [fault] = raised.value.faults
    return fault


@pytest.mark.parametrize("name", ["a.toml", "a.yaml", "a.json"])
def test_every_format_and_spelling_gives_the_same_pinned_samples(tmp_path, name):
    (tmp_path / name).write_text({"a.toml": TOML, "a.yaml": YAML, "a.json": JSON}[name])

    [group] = load_shape(tmp_path / name).shape.groups

    assert texts(group.matrix) == PINNED
    assert group.count == 4


def test_a_programs_own_decimal_settings_change_no_sample():
    with decimal.localcontext(prec=2, rounding=decimal.ROUND_UP, traps=[decimal.Inexact]):
        assert texts(drawn(SPACE, 4)) == PINNED


def test_a_sampled_group_equals_one_with_its_rows_written_out_and_is_started_so():
    group = Group("t", command="train", matrix=SPACE, samples=4)

    assert group == Group("t", command="train", matrix=group.matrix)
    assert texts(to_shape_file_data(group, "n", None, None)["groups"][0]["matrix"]) == PINNED


def test_more_samples_only_append_rows_wherever_the_lists_are_written():
    matrix = {"data": ["a", "b"], **SPACE, "seed": [1, 2]}

    few, more = drawn(matrix, 2), drawn(matrix, 4)

    assert more[:8] == few
    assert texts(more) == [f"{d} {row} {seed}" for row in PINNED for d in "ab" for seed in "12"]


def test_the_other_ranges_and_their_order_change_no_value():
    rows = drawn({"new": {"uniform": [0, 0.5]}, **dict(reversed(SPACE.items()))}, 4)

    assert [" ".join(row[name] for name in SPACE) for row in rows] == PINNED
    assert all(row["new"] != row["dropout"] for row in rows)


def test_another_seed_draws_other_rows():
    assert texts(drawn(SPACE, 4, sample_seed=0)) == PINNED
    assert {*texts(drawn(SPACE, 4, sample_seed=1))}.isdisjoint(PINNED)


def test_equal_rows_count_once_and_a_notice_says_so(tmp_path):
    loaded = load_shape(
        write(tmp_path, "samples = 50\nmatrix.v = { choice = [3.10, true, 'a b'] }")
    )

    assert sorted(texts(loaded.shape.groups[0].matrix)) == ["3.10", "a b", "true"]
    [notice] = (warning for warning in loaded.warnings if warning.path == "groups.t.samples")
    assert "notice: duplicate rows are dropped, so the 50 samples give only 3" in str(notice)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "low", "high", "length"),
    [
        ("uniform", 0, 1, 6),
        ("uniform", -3e-5, 3e-5, 11),
        ("uniform", 0.99, 0.9999, 8),
        ("uniform", 0.123456, 7.654321, 8),
        ("uniform", 1000, 50_000, 7),
        ("uniform", 0, 1.7e308, 10),
        ("log_uniform", 1e-5, 1e-2, 9),
        ("log_uniform", 0.9, 0.999, 7),
        ("log_uniform", 1e-300, 1e300, 9),
    ],
)
def test_numbers_are_short_floats_that_fill_their_range_finely(kind, low, high, length):
    values = column({kind: [low, high]})

    scale = math.log if kind == "log_uniform" else float
    shares = sorted((scale(float(v)) - scale(low)) / (scale(high) - scale(low)) for v in values)
    assert all(low <= float(value) <= high for value in values)
    assert max(abs(share - n / 1000) for n, share in enumerate(shares)) < 0.05
    assert len({*values}) > 1000 * (1 - 1 / math.e)  # As many as 1000 equal steps would give.
    assert max(b - a for a, b in pairwise(shares)) < 0.02
    assert max(map(len, values)) <= length
    assert {type(value) for value in yaml.safe_load(f"[{', '.join(values[:50])}]")} == {float}
    assert not any(value.startswith("-") and "e" in value for value in values)


@pytest.mark.slow
def test_rounding_does_not_leave_a_range_whose_ends_have_many_digits():
    values = [*map(float, column({"uniform": [0.00001, 1.00999]}, 10_000))]

    assert 0.00001 <= min(values) < 0.001
    assert 1.009 < max(values) <= 1.00999


def test_integers_include_both_ends_equally_often():
    counts = Counter(column({"int": [-1, 2]}))

    assert counts.keys() == {"-1", "0", "1", "2"}
    assert min(counts.values()) > 200


@pytest.mark.parametrize("kind", ["uniform", "log_uniform", "int"])
def test_a_range_with_equal_ends_has_one_value(kind):
    assert {*map(float, column({kind: [3, 3]}, 5))} == {3}


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("{ uniform = [1, 0] }", "the lower end first, found [1, 0]; swap them"),
        ("{ int = [8, 2] }", "the lower end first"),
        ("{ log_uniform = [0, 1] }", "two numbers above 0"),
        ("{ log_uniform = [-5, -2] }", "not their logarithms"),
        ("{ uniform = [0, inf] }", "two finite numbers"),
        ("{ uniform = [nan, 1] }", "two finite numbers"),
        (f"{{ uniform = [0, {10**400}] }}", "two finite numbers"),
        ("{ uniform = [false, true] }", "two finite numbers"),
        ("{ uniform = ['0,1', [1]] }", "two finite numbers"),
        ("{ int = [1, 2.5] }", "two integers"),
        ("{ int = [16, 32, 64] }", "write choice"),
        ("{ uniform = 1 }", "such as { uniform = [0, 0.5] }"),
        ("{ choice = [] }", "at least one value"),
        ("{ choice = 'adam' }", "expected a list"),
        ("{ choice = [[1, 2]] }", "put it in quotes"),
        ("{ int = [0, 8], step = 2 }", "no key beside int"),
        ("{ loguniform = [1, 2] }", 'did you mean "log_uniform"'),
        ("{ lr = [1, 2] }", "cannot have a dot"),
        ("{}", "an empty table"),
        ("{ min = 0, max = 0.5 }", "write { uniform = [0, 0.5] }"),
        ("{ min = 2, max = 8 }", "write { int = [2, 8] }"),
        ("{ min = 0, max = 1, distribution = 'uniform' }", "write { uniform = [0, 1] }"),
        ("{ min = '1e-5', max = 0.1, distribution = 'log_uniform_values' }", "write { log_uniform = [1e-5, 0.1] }"),
        ("{ min = -9, max = -2, distribution = 'log_uniform' }", "not their logarithms"),
        ("{ min = 1 }", "write { uniform = [MIN, MAX] }"),
        ("{ min = 0, max = 100, q = 10 }", "list its values"),
        ("{ mu = 0, sigma = 1 }", "no range has that distribution"),
        ("{ values = [1, 2], probabilities = [0.9, 0.1] }", "repeat a value"),
        ("{ mu = 0, distribution = 'normal' }", "no range has that distribution"),
        ("{ values = [1, 2] }", "write { choice = [...] }"),
        ("{ value = 1 }", "write just the value"),
    ],
    ids=lambda text: text[:40],
)  # fmt: skip
def test_a_bad_range_is_one_fault_on_its_line(tmp_path, written, expected):
    fault = only_fault(write(tmp_path, f"samples = 3\nmatrix.x = {written}\noutputs = ['$x']"))

    assert fault.line == 4
    assert expected in fault.text


RANGE = "matrix.x = { uniform = [0, 1] }\noutputs = ['$x']"


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        (RANGE, "a range needs samples"),
        ("samples = 3", "add one, such as matrix.lr"),
        ("samples = 3\nmatrix.x = [1, 2]", "to draw from a list, write { choice"),
        ("samples = 3\nmatrix = [{ x = 1 }]", "samples needs a variable of matrix with a range"),
        ("sample_seed = 0\nmatrix.x = [1, 2]", "remove sample_seed"),
        (f"samples = 0\n{RANGE}", "from 1 to 10000"),
        (f"samples = 1_000_000_000_000\n{RANGE}", "from 1 to 10000"),
        (f"sample_seed = 'a'\nsamples = 2\n{RANGE}", "an integer"),
        (f"n_trials = 3\n{RANGE}", 'did you mean "samples"'),
        ("parameters.x = { min = 0, max = 1 }\nsamples = 3", 'did you mean "matrix"'),
        (f"{RANGE}\nsamples = 2000\nmatrix.seed = {[*range(1000)]}", "or lower samples"),
        (f"{RANGE}\nsamples = 2\nmatrix.f = {{ files = '*.toml' }}", "both files and ranges"),
        (f"count = 5\nsamples = 2\n{RANGE}", "matrix makes 2 tasks"),
    ],
    ids=lambda text: text[:40],
)
def test_samples_that_do_not_fit_the_matrix_are_one_fault(tmp_path, keys, expected):
    fault = only_fault(write(tmp_path, keys))

    assert fault.line == 3
    assert expected in fault.text


def test_validate_counts_a_large_search_without_making_its_rows(tmp_path):
    keys = f"samples = 200\nmatrix.x = {{ int = [0, {2**62}] }}\nmatrix.seed = {[*range(100)]}"

    loading = load(write(tmp_path, keys), samples_grids=True)

    assert loading.nodes == 200 * 100
    assert len(loading.loaded.shape.groups[0].matrix) == 200 + 99


@pytest.mark.parametrize(
    "written",
    [{}, {"int": [1]}, {"choice": []}, {"min": 0}, {"shards": 2}, {"files": "*", "int": [1, 2]}],
)
def test_the_json_schema_takes_ranges_and_refuses_other_tables(written):
    schema = jsonschema.Draft202012Validator(json_schema())
    shape = json.loads(JSON)
    assert schema.is_valid(shape)

    shape["groups"]["t"]["matrix"]["x"] = written

    assert not schema.is_valid(shape)
