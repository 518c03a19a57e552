"""Which files the cells of `row_files` name, and which cells are refused."""

import os
from contextlib import closing

import pytest

from cluster_reconciler import ShapeFileError, load_shape
from cluster_reconciler.actors.results.records.groups import portable_command_digest
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.executors.made_from import (
    Fingerprinter,
    per_task_files_of,
    sweep_input_files,
)
from cluster_reconciler.executors.sources import copied_files, row_files
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.messages.shape import specs_by_id

FILES = "align", "data/a", "data/b", "data/b.x", "data/c/1", "data/c0", "outputs/x", "../far/a"
SHEET = "matrix = 'rows.csv'\nrow_files = ['f']"


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    folder = tmp_path / "my [project]"
    for name in FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    return folder


def write(project, keys=SHEET, cell="data/b"):
    (project / "rows.csv").write_text(f"\ufeffid;f\r\nfirst;data/a\r\n;\r\nsecond;{cell}\r\n")
    (file := project / "cluster.toml").write_text(f"[groups.t]\ncommand = 'train'\n{keys}\n")
    return str(file)


def tasks_in(file):
    return [*specs_by_id(load_shape(file).shape.canonical()).values()]


@pytest.mark.parametrize(
    ("cell", "value", "name", "source"),
    [
        ("./data//b", "./data//b", "data/b", "data/b"),
        ("../far/a", "f/a", "f/a", "../far/a"),
        ("~/far/", "f/far", "f/far", "../far"),
        ("$HOME/far/a", "f/a", "f/a", "../far/a"),
        ("{}/data/b", "f/b", "f/b", "data/b"),
    ],
)
def test_a_task_gets_the_path_at_which_its_file_arrives(project, cell, value, name, source):
    cell = cell.format(project)

    _, task = tasks_in(write(project, f"{SHEET}\noutputs = ['$f.out']", cell))

    assert task.values["f"] == cell
    assert task.boot_with_values.env["f"] == value
    assert task.boot_with_values.lifecycle.outputs == (f"{value}.out",)
    own = row_files.with_row_files(task.boot.row_files, task.values, {})
    assert own == {name: os.path.normpath(project / source)}


def test_a_link_in_a_tasks_folder_is_not_followed_to_an_env_file(project):
    for name in "keys", "plain":
        (project / name).write_text("A=1")
        (project / "data" / name).symlink_to(project / name)
    _, task = tasks_in(write(project, SHEET, "data"))

    own = row_files.with_row_files(task.boot.row_files, task.values, {}, [f"{project}/keys"])

    assert own.keys() == {"data", "data/plain"}


@pytest.mark.parametrize(
    ("cell", "cause"),
    [
        ("data/none", "does not exist"),
        ("data/*", "wildcards are not expanded"),
        (r"data\b", "is a Windows path; write / in place"),
        (r"C:\Users\me\b", "is a Windows path; write its path on this machine"),
        ("D:/reads/b", "is a Windows path"),
        (r"\\server\share\b", "is a Windows path; write its path on this machine"),
        ("s3://bucket/b", "is a URL"),
        ("/dev/null", "is not a regular file or a folder"),
        (".", "holds your scripts"),
        ("/", "holds your scripts"),
        ("outputs/x", 'where outputs are fetched to; .*"Evaluate each trial" in docs/guides/'),
    ],
)
def test_an_unusable_cell_is_refused_with_its_line(project, cell, cause):
    with pytest.raises(ShapeFileError, match=f"in line 4 of rows.csv, f is .*{cause}"):
        load_shape(write(project, cell=cell))


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ("row_files = ['f']", "only a matrix has rows"),
        ("matrix = 'rows.csv'\nrow_files = ['F']", "no variable 'F'; choose among id, f"),
        ("matrix.f.files = 'data/*'\nrow_files = ['f']", "already gets its files"),
        ("row_files = ['f']\nmatrix = [\n{f='data/a'},\n{f='no'}]", r"toml:6:.*does not exist"),
        ("row_files = ['f', 'data']\nmatrix = {f='data', data='../far/a'}", "gets its f"),
        ("row_files = ['align']\nmatrix.align = '../far/a'\ncopy = '.'", "taken in copy"),
        ("row_files = ['f']\nmatrix.f = 'data/c'\noutputs = ['$f/1']", 'holds "1"'),
        ("row_files = ['f']\nmatrix.f = 'data/c'\ncheckpoints = ['**/1']", 'holds "1"'),
        (f"{SHEET}\nopen_matrix = true", "remove open_matrix"),
        (f"{SHEET}\nworkdir = '.'", "a folder of its own"),
        (f"{SHEET}\ninputs.data = 'data'", "overlaps with the input"),
        (f"{SHEET}\noutputs = ['data']", "outputs would also fetch"),
        (f"{SHEET}\noutputs = ['.']", "outputs would also fetch"),
    ],
)
def test_keys_that_do_not_fit_row_files_are_refused(project, keys, cause):
    with pytest.raises(ShapeFileError, match=cause):
        load_shape(write(project, keys))


def test_a_name_that_differs_only_in_the_encoding_of_an_accent_gets_that_cause(project):
    (project / "data/\u00fc").touch()

    with pytest.raises(ShapeFileError, match="encodes its accents"):
        load_shape(write(project, cell="data/u\u0308"))


def test_the_copy_leaves_out_just_what_the_rows_name(project):
    shape = load_shape(write(project, f"{SHEET}\ncopy = 'data'", f"{project}/data/c")).shape

    copied = copied_files.files_to_copy(
        project / "data", group_copy_exclusions(shape.groups[0], shape)
    )

    assert copied == ["b", "b.x", "c0"]


def test_adding_the_key_makes_results_stale(project):
    before, _ = tasks_in(write(project, "matrix = 'rows.csv'"))
    after, _ = tasks_in(write(project))

    assert portable_command_digest(before) != portable_command_digest(after)


@pytest.mark.parametrize("more", ["", "g.files = 'data/b*',", "g = {files='data/*', shards=2},"])
def test_a_task_has_the_same_fingerprint_alone_and_among_all(project, more):
    cells = ["data/c", "data/c/", "data/c0", "data/b", "../far", ""]
    tasks = tasks_in(write(project, f"row_files = ['f']\nmatrix = {{ {more} f = {cells} }}"))
    boot = tasks[0].boot

    with closing(Fingerprinter()) as fingerprinter:
        alone = [fingerprinter.hash_input(per_task_files_of(task), None).listing for task in tasks]
        files = sweep_input_files(
            boot.matrix_files, boot.row_files, [task.values for task in tasks]
        )
        found = fingerprinter.hash_task_files(files, None)

    assert "data/c/1" in alone[0]
    assert [found.file_hashes_for_row(task.values) for task in tasks] == alone


@pytest.mark.parametrize(("cell", "notices"), [("data/b", 1), ("b", 1), ("data/a", 0), ("x", 0)])
def test_a_table_that_names_different_files_of_an_input_gets_a_notice(project, cell, notices):
    file = write(project, "matrix = 'rows.csv'\ninputs.data = 'data'", cell)

    assert sum('row_files = ["f"]' in caution.text for caution in load(file).cautions) == notices
