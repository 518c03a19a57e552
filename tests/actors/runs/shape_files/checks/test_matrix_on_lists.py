"""Every kind of `matrix` loads the same with one provider and with a list of providers."""

import copy
import tomllib
from pathlib import Path

import pytest
from msgspec.structs import asdict

from cluster_reconciler import Group
from cluster_reconciler.actors.runs.shape_files.checks.rules import check_whole_file_rules
from cluster_reconciler.actors.runs.shape_files.checks.values import CheckedFile
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.runs.shape_files.syntax.reading import read_document

PROVIDERS = "providers = { a.kind = 'process', b.kind = 'process', c.kind = 'process' }"
LISTED = "[{ name = 'a', parallel = 1 }, { name = 'b', parallel = 1, inherit_env = false }, 'c']"
MATRICES = {
    "files": ("matrix.x = { files = 'texts/*.txt' }", 3),
    "files and a list": ("matrix = { x = { files = 'texts/*.txt' }, y = [1, 2] }", 6),
    "shards": ("matrix.x = { files = 'texts/*.txt', shards = 1 }", 1),
    "grid": ("matrix = { x = [1, 2], y = [1e-3, 3.10] }", 4),
    "rows": ("matrix = [{ x = 1 }, { x = 2, y = 3 }]", 2),
    "lists in rows": ("matrix = [{ x = [1, 2], y = 1 }, { x = [1, 2, 3], y = 2 }]", 5),
    "ranges": ("samples = 3\nmatrix = { x = { uniform = [0, 1] }, y = [1, 2] }", 6),
    "table": ("matrix = 'rows.csv'", 2),
    "table with files": ("matrix = 'rows.csv'\nrow_files = ['x']", 2),
}
every_matrix = pytest.mark.parametrize(("keys", "tasks"), MATRICES.values(), ids=MATRICES)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("texts").mkdir()
    for name in "abc":
        Path(f"texts/{name}.txt").write_text(name)
    Path("texts/broken.txt").symlink_to("absent")  # Its notice must be given once.
    Path("rows.csv").write_text("x\ntexts/a.txt\ntexts/b.txt\n")


def write(keys, provider):
    group = f"[groups.t]\nprovider = {provider}\ncommand = 'run $x ${{y:-}}'\n{keys}"
    Path("cluster.toml").write_text(f"{PROVIDERS}\n{group}\n")
    return "cluster.toml"


def tasks_of(group):
    """Return the rows of a group, and the files and the table that they come from."""
    return group.matrix, group.boot.matrix_files, group.boot.lifecycle.matrix_table


@every_matrix
def test_a_list_of_providers_gets_the_rows_and_notices_of_a_single_provider(keys, tasks):
    alone, listed = (load(write(keys, provider)) for provider in ("'a'", LISTED))

    assert alone.faults == listed.faults == ()
    [single], [group] = alone.loaded.shape.groups, listed.loaded.shape.groups
    assert len(single.matrix) == tasks
    assert [tasks_of(each) for each in (group, *group.on_each_provider())] == [tasks_of(single)] * 4
    assert (listed.cautions, listed.files) == (alone.cautions, alone.files)


@every_matrix
def test_a_group_in_python_gets_the_same_rows_with_a_list_of_providers(keys, tasks):
    given = {"command": "run $x ${y:-}", **tomllib.loads(keys)}

    single, listed = (Group("t", provider=names, **given) for names in ("a", ["a", "b"]))

    assert tasks_of(listed) == tasks_of(single) and len(single.matrix) == tasks


def test_validate_counts_a_sampled_grid_alike_with_a_list_of_providers():
    keys = f"matrix = {{ x = {[*range(101)]}, y = {[*range(100)]} }}"

    alone, listed = (load(write(keys, names), samples_grids=True) for names in ("'a'", LISTED))

    assert alone.nodes == listed.nodes == 10_100
    assert listed.loaded.shape.groups[0].matrix == alone.loaded.shape.groups[0].matrix


def test_an_open_matrix_is_refused_once_with_a_list_of_providers():
    [fault] = load(write("open_matrix = true\nmatrix.x = [1]", LISTED)).faults

    assert "an open matrix cannot list providers" in fault.found


def test_two_variables_with_files_are_still_refused_once_with_a_list_of_providers():
    keys = "matrix = { x = { files = 'texts/a*' }, y = { files = 'texts/b*' } }"

    [fault] = load(write(keys, LISTED)).faults

    assert fault.path == "groups.t.matrix.y" and "only one variable" in fault.found


@pytest.mark.parametrize("keys", [keys for keys, _ in MATRICES.values()], ids=MATRICES)
def test_a_check_leaves_the_document_unchanged_for_the_next_check(keys):
    document = read_document(write(keys, LISTED), None)
    before = copy.deepcopy(asdict(document))

    checked = document.copy_for_check()
    check_whole_file_rules(checked, CheckedFile(checked))

    assert asdict(document) == before
