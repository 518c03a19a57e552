"""How a `matrix` is written, and which ones are refused."""

import json

import jsonschema
import pytest

from cluster_reconciler import Group, load_shape
from cluster_reconciler.actors.runs.shape_files.faults import ShapeFileError
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from cluster_reconciler.actors.runs.shape_files.shape_file import load

JOB = 'command = "train"\nrestart = "never"'
LATER = f"{JOB}\nmatrix = {{ a = [1] }}\nafter = ['prep']"
PREP = f"[groups.prep]\n{JOB}\noutputs = ['sets']"
WIDE = ", ".join(f"n{number} = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]" for number in range(40))
MILLION = WIDE.partition(", n6")[0]


def write(tmp_path, keys):
    (file := tmp_path / "cluster.toml").write_text(f"[groups.t]\n{keys}\n")
    return str(file)


def rows(file):
    [group] = load_shape(file).shape.groups
    assert group.count == len(group.matrix)
    return [" ".join(row.values()) for row in group.matrix]


@pytest.mark.parametrize(
    ("matrix", "expected"),
    [
        ("{ a = [1e-3, 3.10], b = [-1, true], c = 'x' }", ["1e-3 -1 x", "1e-3 true x", "3.10 -1 x", "3.10 true x"]),
        ("[{ a = 1.50, b = 'env:X' }, { a = 2_000 }]", ["1.50 env:X", "2000"]),
        ("[{ f = '-x', s = [1, 2.50] }, { s = [1e-3], f = '' }, { f = 'z' }]", ["-x 1", "-x 2.50", "1e-3 ", "z"]),
        ("[{ a = [1, 2], b = ['x', true] }]", ["1 x", "1 true", "2 x", "2 true"]),
    ],
)  # fmt: skip
def test_toml_matrix_values_keep_their_written_form(tmp_path, matrix, expected):
    assert rows(write(tmp_path, f"{JOB}\nmatrix = {matrix}")) == expected


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.yaml", "groups:\n  t:\n    command: x\n    restart: never\n    matrix:\n      a:\n      - 3.10\n      - -2\n      b: [1e-3]\n"),
        ("a.json", '{"groups": {"t": {"command": "x", "restart": "never", "matrix": {"a": [3.10, -2], "b": 1e-3}}}}'),
    ],
)  # fmt: skip
def test_yaml_and_json_matrix_values_keep_their_written_form(tmp_path, name, text):
    (tmp_path / name).write_text(text)

    assert rows(tmp_path / name) == ["3.10 1e-3", "-2 1e-3"]
    if name == "a.json":
        jsonschema.validate(json.loads(text), json_schema())


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.toml", "[groups.t]\ncommand = 'x'\n[[groups.t.matrix]]\na = 1\n[[groups.t.matrix]]\na = [3.10, 1e-3]\n"),
        ("a.yaml", "groups:\n  t:\n    command: x\n    matrix:\n    - a: 1\n    - a:\n      - 3.10\n      - 1e-3\n"),
        ("a.json", '{"groups": {"t": {"command": "x", "matrix": [{"a": 1}, {"a": [3.10, 1e-3]}]}}}'),
    ],
)  # fmt: skip
def test_a_list_inside_a_row_is_expanded_in_every_format(tmp_path, name, text):
    (tmp_path / name).write_text(text)

    assert rows(tmp_path / name) == ["1", "3.10", "1e-3"]
    if name == "a.json":
        jsonschema.validate(json.loads(text), json_schema())


def test_lists_inside_rows_give_the_same_group_as_the_rows_written_out():
    written_out = [{"flags": flags, "seed": seed} for flags in ("-a", "") for seed in (0, 1)]
    short = [{"flags": "-a", "seed": range(2)}, {"flags": "", "seed": (0, 1)}]

    groups = [Group("t", command="x $flags $seed", matrix=m) for m in (written_out, short)]

    assert groups[0] == groups[1]


def test_a_job_matrix_defined_in_python_accepts_numbers_and_ranges():
    group = Group("t", command="x", restart="never", matrix={"lr": [1e-3], "seed": range(2)})

    assert group.matrix == ({"lr": "0.001", "seed": "0"}, {"lr": "0.001", "seed": "1"})


def test_a_matrix_without_restart_makes_the_same_job_as_on_failure(tmp_path):
    keys = {"command": "x", "matrix": {"a": [1, 2]}, "scalars": {"loss": "loss {}"}, "parallel": 1}
    text = "command = 'x'\nmatrix.a = [1, 2]\nscalars.loss = 'loss {}'\nparallel = 1"

    implied = load_shape(write(tmp_path, text)).shape

    assert implied == load_shape(write(tmp_path, f"{text}\nrestart = 'on-failure'")).shape
    assert Group("t", **keys) == Group("t", **keys, restart="on-failure")


@pytest.mark.parametrize(
    ("keys", "restart"),
    [("boot.lifecycle.restart = 'never'", "never"), ("boot.lifecycle.setup = 'x'", "on-failure")],
)
def test_a_matrix_keeps_a_restart_in_its_long_form(tmp_path, keys, restart):
    [group] = load_shape(write(tmp_path, f"command = 'x'\nmatrix.a = [1]\n{keys}")).shape.groups

    assert group.boot.lifecycle.restart == restart


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        (f"{JOB}\nmatrix = {{ {WIDE} }}", "at most 1000000 combinations"),
        (f"{JOB}\nmatrix = []", "found an empty one"),
        (f"{JOB}\nmatrix = 'lr'", "a CSV table in .*no such file"),
        (f"{JOB}\nmatrix = [1]", "a table of values"),
        (f"{JOB}\nmatrix = [{{}}]", "has no values"),
        (f"{JOB}\nmatrix = {{ a = [] }}", "at least one value"),
        (f"{JOB}\nmatrix = [{{ a = 1 }}, {{ a = [] }}]", r"matrix\[1\].a: expected at least one"),
        (f"{JOB}\nmatrix = [{{ a = [1, 2] }}, {{ a = [2, 3] }}]", "has a=2 twice"),
        (f"{JOB}\nmatrix = [{{ a = [[1, 2]] }}]", r"matrix\[0\].a\[0\]: .* put it in quotes"),
        (f"{JOB}\nmatrix = [{{ a = {{ files = '*.toml' }} }}]", "only if matrix is one table"),
        (f"{JOB}\nmatrix = [{{ a = {{ int = [1, 2] }} }}]", "only if matrix is one table"),
        (f"{JOB}\nmatrix = [{{ {MILLION} }}, {{ a = 1 }}]", "combinations, found 1000001"),
        (f"{JOB}\nmatrix = {{ a = [[1, 2]] }}", "put it in quotes"),
        (f"{JOB}\nmatrix = {{ a = [0x10] }}", "put it in quotes"),
        (f"{JOB}\nmatrix = {{ a = [1, '1'] }}", "has a=1 twice"),
        (f'{JOB}\nmatrix = {{ a = ["\\u0000"] }}', "NUL"),
        (f"{JOB}\nmatrix = {{ batch-size = [1] }}", "cannot be a variable"),
        (f"{JOB}\nmatrix = {{ CLUSTER_RECONCILER_NODE = [1] }}", "reserved"),
        (f"{JOB}\nmatrix = {{ a = [1] }}\nenv.a = '2'", "both in matrix and in env"),
        (f"{JOB}\nmatrix = {{ a = [1, 2] }}\ncount = 3", "the count cannot be 3"),
        (f"{JOB}\nmatrix = {{ a = [1, 2] }}\ntogether = true", "remove matrix or together"),
        (f"{JOB}\nmatrix = {{ a = [1] }}\ninputs.data = 'sets/$a'", "one path for all tasks"),
        ("command = 'x'\nmatrix.a = [1]\nrestart = 'always'", "a service never ends"),
        ("command = 'x'\nmatrix.a = [1]\nboot.lifecycle.restart = 'always'", "never ends"),
        ("command = 'x'\nmatrix.a = []\nscalars.loss = 'loss {}'", "at least one value"),
        ("command = 'x'\nopen_matrix = true", "a service never ends"),
    ],
    ids=lambda text: text[-30:],
)
def test_an_invalid_matrix_gives_exactly_one_error(tmp_path, keys, told):
    with pytest.raises(ShapeFileError, match=told) as refused:
        load_shape(write(tmp_path, keys))

    assert len(refused.value.faults) == 1


def test_a_matrix_variable_in_args_gets_a_warning_that_it_is_not_expanded(tmp_path):
    keys = f"{JOB}\nmatrix = {{ lr = [1] }}\nargs = ['--lr=$lr', '-c', 'echo $lr']"

    [caution] = load(write(tmp_path, keys)).cautions

    assert "args[0]" in str(caution) and "$lr is not expanded" in str(caution)


@pytest.mark.parametrize(
    ("path", "value", "pattern", "plain"),
    [
        ("runs/$a/${a}_x", "1e-3", "runs/1e-3/1e-3_x", "runs/1e-3/1e-3_x"),
        ("$a", "org/model", "org/model", "org/model"),
        ("$a", "[6]*?", "[[]6][*][?]", "[6]*?"),
        ("$a", "$a $b", "$a $b", "$a $b"),
        ("$a_x/$other", "1", "$a_x/$other", "$a_x/$other"),
        ("$a/m", "..", "$a/m", "$a/m"),
        ("$a/m", "", "$a/m", "$a/m"),
    ],
)
def test_matrix_values_are_substituted_literally_into_a_tasks_output_paths(
    tmp_path, path, value, pattern, plain
):
    keys = f"matrix = {{ a = '{value}', b = 2 }}\ncheckpoints = '{path}'\nsummary = '{path}'"
    shape = load_shape(write(tmp_path, f"{JOB}\n{keys}")).shape
    [task] = shape.expand().values()

    filled = task.boot_with_values.lifecycle

    assert (filled.outputs, filled.checkpoints, filled.summary) == ((pattern,), (pattern,), plain)
    assert not filled.names_results
    assert task.boot == shape.groups[0].boot, "digests are made of the paths as written"


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ("outputs = 'runs/$SEED/*'", "$SEED is not expanded"),
        ("matrix = { a = 1 }\noutputs = '$a_x'", "$a_x is not expanded"),
        (
            "matrix = [{ a = 1 }, { b = 1 }]\nsetup = 'x $b'\nsummary = '$a.json'",
            "$a is not expanded",
        ),
        ("matrix = { a = '/x' }\ncheckpoints = '$a'", "with a=/x it leads out"),
        ("matrix = { a = 1 }\noutputs = 'm'\noutputs_to = '$a'", "all tasks share outputs_to"),
    ],
)
def test_validation_warns_about_a_variable_that_cannot_be_substituted_into_an_output_path(
    tmp_path, keys, told
):
    [notice] = load(write(tmp_path, f"{JOB}\n{keys}")).cautions

    assert told in str(notice)


@pytest.mark.parametrize(
    ("summary", "is_valid"), [("$a-$b.json", True), ("$a.csv", False), ("$a.json", True)]
)
def test_tasks_may_share_a_workdir_unless_one_could_append_to_the_summary_of_another(
    tmp_path, summary, is_valid
):
    keys = f"matrix = {{ a = [1, 2], b = [1, 2] }}\nworkdir = '.'\nsummary = '{summary}'"

    assert bool(load(write(tmp_path, f"{JOB}\n{keys}")).loaded) is is_valid


def test_a_matrix_variable_in_an_input_that_an_earlier_job_may_create_is_not_refused(tmp_path):
    keys = "matrix = { a = 1 }\ninputs.data = 'sets/$a'\nafter = ['prepare']"

    loading = load(write(tmp_path, f"{JOB}\n{keys}\n[groups.prepare]\n{JOB}"))

    assert loading.loaded
    assert any("the data of all tasks" in str(notice) for notice in loading.cautions)


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        (f"{LATER}\ninputs.data = '$a/prep-0'\n{PREP}\noutputs_to = '$a'", "not substituted"),
        (f"{LATER}\ninputs.'$a' = 'cluster.toml'\n{PREP}", "not substituted"),
        (f"{LATER}\noutputs = ['m']\noutputs_to = '$a'\n{PREP}", "not substituted"),
    ],
)
def test_a_matrix_variable_in_a_path_that_all_tasks_share_is_accepted_with_a_notice(
    tmp_path, keys, told
):
    loading = load(write(tmp_path, keys))

    assert loading.loaded and any(told in str(notice) for notice in loading.cautions)
