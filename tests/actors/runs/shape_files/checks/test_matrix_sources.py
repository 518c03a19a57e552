"""Rows that come from files or from a table, and which of those are refused."""

import itertools
import json
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import jsonschema
import pytest

from cluster_reconciler import Group, load_shape
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from cluster_reconciler.actors.runs.shape_files.shape_file import load
from cluster_reconciler.actors.runs.shape_files.syntax import table
from cluster_reconciler.executors.made_from import Fingerprinter, sweep_input_files
from cluster_reconciler.executors.sources import copied_files, fingerprints, matrix_files
from cluster_reconciler.executors.sources.named_inputs import group_copy_exclusions
from cluster_reconciler.messages.matrix import MatrixFiles

JOB = 'command = "train"\nrestart = "never"'
FILES = (
    "a.txt",
    "texts/a.txt",
    "texts/b.md",
    "texts/.c.txt",
    "texts/deep/d.txt",
    "outputs/t-0/e.txt",
)
TEXTS = "matrix = { f = { files = 'texts/*.txt' } }"


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "my [project]"
    for path in (*(folder / name for name in FILES), tmp_path / "sets/wav/f.wav"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("text")
    return folder


def write(project, keys, top=""):
    (file := project / "cluster.toml").write_text(f"{top}\n[groups.t]\n{JOB}\n{keys}\n")
    return str(file)


def rows(project, keys):
    return [*load_shape(write(project, keys)).shape.groups[0].matrix]


def faults(project, keys, top=""):
    return "\n".join(map(str, load(write(project, keys, top)).faults))


def notices(project, keys):
    return "\n".join(caution.text for caution in load(write(project, keys)).cautions)


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("./texts/*.txt", ["texts/a.txt"]),
        ("texts/*", ["texts/a.txt", "texts/b.md"]),
        ("**/*.txt", ["a.txt", "texts/a.txt", "texts/deep/d.txt"]),
        ("texts/**", ["texts/a.txt", "texts/b.md", "texts/deep/d.txt"]),
        ("../sets/*/*.wav", ["sets/wav/f.wav"]),
        ("../sets/wav/f.wav", ["wav/f.wav"]),
    ],
)
def test_each_matching_file_gives_a_row(project, pattern, expected):
    found = rows(project, f"matrix = {{ f = {{ files = '{pattern}' }} }}")

    assert [row["f"] for row in found] == expected


def test_the_outputs_of_another_project_can_be_the_files(project, tmp_path):
    (tmp_path / "train/outputs/t-0").mkdir(parents=True)
    (tmp_path / "train/outputs/t-0/m.pt").touch()

    found = rows(project, "matrix = { f = { files = '../train/outputs/*/m.pt' } }")

    assert found == [{"f": "train/outputs/t-0/m.pt"}]


def test_files_combine_with_other_variables_and_empty_shards_get_no_row(project):
    found = rows(project, "matrix = { f = { files = 'texts/*.txt', shards = 64 }, m = [1, 2] }")

    assert found == [{"f": "60", "m": "1"}, {"f": "60", "m": "2"}]


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("matrix = { f = { files = 'txts/*.txt' } }", "a pattern that matches a file"),
        ("matrix = { f = { files = 'texts/*.{txt,md}' } }", "braces are not expanded"),
        ("matrix = { f = { files = 'texts' } }", "add /* for the files in it"),
        ("matrix = { f = { files = 'outputs/*/*.txt' } }", "is never searched"),
        ("matrix = { f = { files = '*' } }", "matches your scripts too"),
        ("matrix = { f = { file = 'texts/*' } }", "files or shards"),
        ("matrix = { f = { files = ['a.txt'] } }", "one pattern of files"),
        ("matrix = { f = { files = 'a.txt', shards = 0 } }", "from 1 to 10000"),
        ("matrix = { f = { files = 'a.txt' }, g = { files = 'a.txt' } }", "only one variable"),
        (f"{TEXTS}\nworkdir = '.'", "write copy in place of workdir"),
        (f"{TEXTS}\n[groups.m]\n{JOB}\nafter = 't'\nworkdir = '.'", "have left its matrix"),
        (f"{TEXTS}\nopen_matrix = true", "remove open_matrix"),
        (f"{TEXTS}\ntogether = true", "the members of a gang run one task"),
        (f"{TEXTS}\ninputs = {{ texts = 'texts' }}", "would take the place of"),
        (f"{TEXTS}\noutputs = ['$f']", "would also fetch"),
        ("matrix = { f = { files = '**/*.txt' } }\noutputs = 'x'\noutputs_to = 'r'", "could match the fetched"),
    ],
)  # fmt: skip
def test_files_that_cannot_work_are_refused(project, keys, expected):
    assert expected in faults(project, keys)


def test_files_are_refused_with_a_controller(project):
    found = faults(project, f"{TEXTS}\nprovider = 'process'", "name = 'n'\ncontroller = 'lab'")

    assert "not sent to a controller" in found


def test_a_name_that_is_not_utf_8_is_refused(project):
    (project / "texts" / os.fsdecode(b"caf\xe9.txt")).touch()

    assert "names in UTF-8" in faults(project, TEXTS)


def test_a_broken_link_gets_a_notice_and_a_row_once_its_target_is_there(project, monkeypatch):
    monkeypatch.setattr(matrix_files, "SETTLED_NS", 0)
    (project / "texts/z.txt").symlink_to("../target")
    assert 'broken links: "texts/z.txt"' in notices(project, TEXTS)

    (project / "target").touch()

    assert rows(project, TEXTS) == [{"f": "texts/a.txt"}, {"f": "texts/z.txt"}]
    assert "broken links" not in notices(project, TEXTS)


def test_too_many_files_are_refused_with_a_hint_at_shards(project, monkeypatch):
    monkeypatch.setattr(matrix_files, "TASKS_MAX", 1)

    assert "shards = 16" in faults(project, "matrix = { f = { files = 'texts/*' } }")


def test_a_remembered_search_expires_where_folders_keep_their_times(project, monkeypatch):
    now = [0.0]
    clock = SimpleNamespace(monotonic=lambda: now[0], time_ns=lambda: 10**18)
    monkeypatch.setattr(matrix_files, "time", clock)
    monkeypatch.setattr(matrix_files, "_inode_and_ctime", lambda *_: (1, 1))
    assert len(rows(project, TEXTS)) == 1

    (project / "texts/new.txt").touch()
    now[0] += matrix_files.REUSE_S

    assert len(rows(project, TEXTS)) == 2


def test_shards_that_wait_for_a_search_share_the_next_one(project, monkeypatch):
    shards, asked, searches = 4, threading.Semaphore(0), []
    ticks, search = itertools.count(), matrix_files._GlobSearch.find_matches

    def monotonic():
        now = next(ticks)
        asked.release()
        return now

    def once_all_have_asked(self):
        for _ in range(0 if searches else shards + 1):  # The search reads the clock too.
            assert asked.acquire(timeout=60)
        searches.append(self)
        return search(self)

    # At the time 0, the folder has changed too recently for a result to be remembered.
    clock = SimpleNamespace(monotonic=monotonic, time_ns=lambda: 0)
    monkeypatch.setattr(matrix_files, "time", clock)
    monkeypatch.setattr(matrix_files._GlobSearch, "find_matches", once_all_have_asked)
    files = MatrixFiles("f", str(project), "texts/*.txt", shards)

    with ThreadPoolExecutor(shards) as threads:
        found = [*threads.map(matrix_files.find_matching_files, [files] * shards)]

    assert len(searches) <= 2
    assert all([*matches.by_value.values()] == [["texts/a.txt"]] for matches in found)
    (project / "texts/a.txt").unlink()
    assert matrix_files.find_matching_files(files).by_value == {}


def test_an_unreadable_file_leaves_only_its_own_task_unchecked(project, monkeypatch):
    def refusing(path, stop):
        if path.endswith("b.md"):
            raise PermissionError(path)
        return digest_of(path, stop)

    digest_of = fingerprints.digest_of
    monkeypatch.setattr(fingerprints, "digest_of", refusing)

    with closing(Fingerprinter()) as fingerprinter:
        files = sweep_input_files(MatrixFiles("f", str(project), "texts/*"), None, ())
        found = fingerprinter.hash_task_files(files, None)

    assert fingerprinter.task_fingerprint(found.file_hashes_for_row({"f": "texts/a.txt"}), None)
    assert (
        fingerprinter.task_fingerprint(found.file_hashes_for_row({"f": "texts/b.md"}), None) is None
    )


def test_a_remembered_search_notices_a_new_file(project, monkeypatch):
    monkeypatch.setattr(matrix_files, "SETTLED_NS", 0)
    assert len(rows(project, TEXTS)) == 1
    before = (project / "texts").stat().st_ctime_ns

    (project / "texts/new.txt").touch()
    while (project / "texts").stat().st_ctime_ns == before:
        os.utime(project / "texts")

    assert len(rows(project, TEXTS)) == 2


@pytest.mark.parametrize(
    ("copy", "pattern", "expected"),
    [
        (".", "texts/*.txt", "a.txt cluster.toml texts/.c.txt texts/b.md texts/deep/d.txt"),
        ("texts", "**/*.txt", ".c.txt b.md"),
    ],
)
def test_matched_files_are_left_out_of_the_copy(project, copy, pattern, expected):
    keys = f"matrix = {{ f = {{ files = '{pattern}' }} }}\ncopy = '{copy}'\noutputs = 'x'"
    shape = load_shape(write(project, keys)).shape

    copied = copied_files.files_to_copy(
        project / copy, group_copy_exclusions(shape.groups[0], shape)
    )

    assert copied == expected.split()


def test_only_a_plain_value_that_matches_files_gets_a_notice(project):
    assert 'f = { files = "texts/*.txt" }' in notices(project, "matrix = { f = 'texts/*.txt' }")
    assert "is one value" not in notices(project, "matrix = { f = ['layers.*.weight', '.*', '*'] }")


@pytest.mark.parametrize("value", ["<b>x</b>" * 700 + " why?", "/*/.."], ids=["long", "root"])
def test_a_plain_value_that_is_no_usable_pattern_stays_a_value(project, value):
    assert rows(project, f"matrix = {{ f = '{value}' }}") == [{"f": value}]


@pytest.mark.slow
def test_python_and_the_json_schema_take_files_and_tables(project, monkeypatch):
    monkeypatch.chdir(project)
    (project / "rows.csv").write_text("f\ntexts/a.txt\n")
    for matrix in {"f": {"files": "texts/*.txt"}}, "rows.csv":
        keys = {"matrix": matrix, "command": "train", "restart": "never"}

        assert Group("t", **keys).matrix == ({"f": "texts/a.txt"},)
        jsonschema.validate({"groups": {"t": keys}}, json.loads(json.dumps(json_schema())))


@pytest.mark.parametrize(
    "content",
    [
        'lr,note\n1e-3,"é, b"\n0.10,\n'.encode(),
        "\ufefflr;note;\r\n1e-3;é, b;\r\n;;\r\n0.10;;\r\n".encode(),
        "lr\tnote\r\n1e-3\té, b\r\n0.10\t".encode(),
        'sep=;\rlr;note\r"1e-3";"é, b"\r0.10;\r'.encode(),
        ',lr,note\n0,1e-3,"é, b"\n7,0.10,\n'.encode(),
        '\n,,\n,lr , note\n,1e-3, "é, b"\n\n,0.10,\n'.encode(),
    ],
)
def test_a_table_is_read_as_spreadsheets_save_it(project, content):
    (project / "rows.csv").write_bytes(content)

    found = rows(project, "matrix = 'rows.csv'")

    assert found == [{"lr": "1e-3", "note": "é, b"}, {"lr": "0.10", "note": ""}]


def test_a_replacement_character_is_text_like_any_other(project):
    (project / "rows.csv").write_bytes("note\ncaf\ufffd\n".encode())
    assert rows(project, "matrix = 'rows.csv'") == [{"note": "caf\ufffd"}]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "cp1250"])
def test_a_table_in_another_encoding_is_refused(project, encoding):
    (project / "rows.csv").write_text("note\nbř\n", encoding)

    assert '"rows.csv", found a file that is not UTF-8 text; save it as "CSV UTF-8"' in faults(
        project, "matrix = 'rows.csv'"
    )


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("lr\n", "no rows"),
        ("Trials,\nlr,seed\n1,2\n", "remove any title"),
        ("lr,seed\n1,2\nTotal\n", "fewer values in line 3"),
        ("learning rate\n1\n", 'the invalid column name "learning rate" in line 1'),
        (",lr\nsmall,1\n", "index=False"),
        ("a,a\n1,2\n", "twice in line 1"),
        ("a\n1\n1\n", "line 3 repeats line 2"),
        ("a\n1\na\n", "repeats the names"),
        ('a\n"1\n2\n', "check its quotes"),
        ("PK\3\4", "a workbook"),
        ("a\n1\n2\n3\n", "more than 2 rows"),
    ],
)
def test_an_unclear_table_is_refused_with_its_line(project, monkeypatch, content, expected):
    monkeypatch.setattr(table, "ROWS_MAX", 2)
    (project / "rows.csv").write_text(content)

    assert expected in faults(project, "matrix = 'rows.csv'")


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        ("lr;seed\n0,001;1\n", 'line 2 has "0,001"'),
        ("size\nGB\n1\n2\n", "if that line holds units"),
        ("name,size\na,1\nTotal,1\n", "if it has totals"),
        ("id,name,size\n1,a,5\n2,b,7\n,Total (2),\n", "line 4 is a task too"),
        ("name,size\na,5\nb,7\n,12\n", "line 4 is a task too"),
        ("name;size\na;0,5\nb;1\nc;2\nRazem;3,5\n", "line 5 is a task too"),
        ("name,size\na,5\nb,7\nSumme,12\nMittel,6\n", "line 4 is a task too"),
        ("name,dose\n,mg\na,.5\n", "line 2 has text above numbers"),
        ("time,ratio\n[s],1\n10,0.5\n20,0.7\n", "line 2 has text above numbers"),
    ],
)
def test_a_table_that_was_written_for_people_gets_a_notice(project, content, expected):
    (project / "rows.csv").write_text(content)

    assert expected in notices(project, "matrix = 'rows.csv'")


@pytest.mark.parametrize(
    ("cell", "expected"), [('"Hi" she said', '"Hi" she said'), ('"""Hi"" she"', '"Hi" she')]
)
def test_a_table_with_tabs_may_have_plain_quotes_or_those_of_a_spreadsheet(project, cell, expected):
    (project / "r.tsv").write_text(f"id\ttext\n1\t{cell}\n")

    assert rows(project, "matrix = 'r.tsv'") == [{"id": "1", "text": expected}]


def test_a_cell_that_is_too_long_is_refused_with_the_limit(project):
    (project / "r.csv").write_text(f"text\n{'x' * 140_000}\n")

    assert "more than 131072 characters in line 2" in faults(project, "matrix = 'r.csv'")


def test_a_wrong_quote_is_not_blamed_on_a_long_cell_in_a_later_line(project):
    (project / "r.csv").write_text(f'text\n"a"b\n{"x" * 140_000}\n')

    assert "check its quotes" in faults(project, "matrix = 'r.csv'")


@pytest.mark.parametrize(("value", "is_noticed"), [("texts/a.txt", True), ("/a:/usr/bin", False)])
def test_a_variable_that_hides_all_programs_gets_a_notice(project, value, is_noticed):
    found = notices(project, f"matrix = {{ PATH = ['{value}'] }}")

    assert ("give it another name" in found) == is_noticed


@pytest.mark.parametrize(
    "content",
    [
        "name,seed\na,1\nb,2\nc,3\n",
        "model,seed\na,0\na,1\na,2\na,3\n",
        "name,dropout\na,0\nb,0.1\nc,0.2\nd,0.3\n",
        "name,layers\na,1\nb,1\nc,2\nd,4\n",
        "id,note\n1,x\n2,y\n3,\n",
        "depth,lr\nNone,1\n4,2\n",
        "n,pool\n1,sum\n2,sum\n",
        "n,pool\n1,max\n2,sum\n",
    ],
)
def test_ordinary_rows_are_not_taken_for_units_or_totals(project, content):
    (project / "rows.csv").write_text(content)

    assert "is a task too" not in notices(project, "matrix = 'rows.csv'")
