"""The documents: their commands and snippets run, and what they name exists in the code."""

import ast
import builtins
import contextlib
import csv
import os
import re
import signal
import subprocess
import sys
import tomllib
from importlib.util import find_spec
from pathlib import Path

import pytest

from cluster_reconciler import actors, load_shape
from cluster_reconciler.actors.runs.shape_files.schema.json_schema import json_schema
from cluster_reconciler.messages import ShapeRefused
from tests.kits.documents import FILE, HERE, anchor_of, blocks, copy_examples, read, script
from tests.project.lifecycle_documents import DRAWN, filled

PAGES = sorted(str(path.relative_to(HERE)) for path in HERE.glob("docs/**/*.md"))
DOCUMENTS = ["README.md", *PAGES]

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
PLACE = re.compile(r"`((?:actors|decider|docs|examples|executors|messages|tests)/[\w/.]*)`")
NAME = re.compile(r"`([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(?:\(\))?`")
MODULE = re.compile(r"python -m (tests(?:\.[a-z_]+)+)(?![\w.])")
PAGE = re.compile(r'(?:"([^"]+)" in )?(docs/[\w/-]+\.md)')
"""How code names a page, or one of its headings."""
SECONDS_MAX = 240
"""Only ends a hang: the longest page needs 11 s of processor time, and shares the processors."""


def headings(document):
    text = re.sub(r"^```.*?^```$", "", read(document), flags=re.MULTILINE | re.DOTALL)
    return re.findall(r"^#+ (.+)$", text, re.MULTILINE)


def snippets(document):
    return [text for text in blocks(document, "python") if not FILE.match(text)]


def program(document):
    """Its snippets, as one program."""
    return [sys.executable, "-c", "\n".join(snippets(document))]


def run_of(document, language, words):
    marks = pytest.mark.smoke if document == "README.md" else ()
    return pytest.param(document, words, id=f"{document} {language}", marks=marks)


RUNS = [
    *(run_of(each, "sh", script) for each in DOCUMENTS if blocks(each, "sh")),
    *(run_of(each, "python", program) for each in DOCUMENTS if snippets(each)),
]


@pytest.mark.process
@pytest.mark.timeout(SECONDS_MAX + 30)
@pytest.mark.parametrize(("document", "words"), RUNS)
def test_documented_commands_and_snippets_run_and_leave_no_machine(document, words, tmp_path):
    work, state = tmp_path / "work", tmp_path / "state"
    work.mkdir()
    copy_examples(work)
    for name in ("docs", "tests", "README.md"):
        (work / name).symlink_to(HERE / name)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = {**os.environ, "XDG_STATE_HOME": str(state), "PATH": path}
    process = subprocess.Popen(
        words(document), cwd=work, env=env, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
    )  # fmt: skip
    try:
        output, _ = process.communicate(timeout=SECONDS_MAX)
        assert process.returncode == 0, output
        assert list(state.glob("cluster-reconciler/run-*/*")) == []
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)  # what it left in the background
        for lock in state.glob("cluster-reconciler/runs/*/lock"):
            down = [sys.executable, "-m", "cluster_reconciler", "down", lock.parent.name]
            subprocess.run(down, env=env, check=False)
        process.communicate()


def write_table_and_row_files(folder, group, table):
    """Save `table` as the group's matrix, and create each file that its rows name."""
    rows = csv.DictReader(table.splitlines())
    files = {row[column]: "" for row in rows for column in group["row_files"]}
    for path, text in (files | {group["matrix"]: table}).items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)


@pytest.mark.scan
@pytest.mark.parametrize("document", [page for page in DOCUMENTS if blocks(page, "toml")])
def test_complete_shape_files_in_the_docs_are_valid(document, tmp_path):
    for text in blocks(document, "toml"):
        groups = tomllib.loads(text).get("groups", {}).values()
        is_an_addition = "address:" in text and len(groups) == 1
        if groups and all("command" in group for group in groups) and not is_an_addition:
            (tmp_path / "cluster.toml").write_text(text)
            for name in ("requirements.txt", "pyproject.toml", "uv.lock"):
                (tmp_path / name).touch()
            (tmp_path / "setup.py").write_text("from setuptools import setup; setup()")
            for group in groups:  # The page's commands make these.
                for source in (group.get("copy", "."), *group.get("inputs", {}).values()):
                    (tmp_path / source).mkdir(parents=True, exist_ok=True)
                (tmp_path / group.get("env_file", ".env")).touch()
                if "row_files" in group:
                    write_table_and_row_files(tmp_path, group, blocks(document, "csv")[0])
            for pattern in re.findall(r'files = "(.+?)"', text):
                (tmp_path / pattern).parent.mkdir(exist_ok=True)
                (tmp_path / pattern.replace("*", "a")).touch()
            assert len(load_shape(tmp_path / "cluster.toml").shape.groups) == len(groups)


@pytest.mark.scan
def test_every_link_leads_to_a_path_or_heading():
    anchors = {
        (HERE / document, anchor_of(heading))
        for document in DOCUMENTS
        for heading in headings(document)
    }
    broken = []
    for document in (*DOCUMENTS, "CHANGELOG.md"):
        for target in LINK.findall(read(document)):
            if target.startswith("https://"):
                continue
            file, _, anchor = target.partition("#")
            to = ((HERE / document).parent / file if file else HERE / document).resolve()
            if not (to.exists() and (not anchor or (to, anchor) in anchors)):
                broken.append(f"{document}: {target}")
    assert broken == []


@pytest.mark.scan
def test_the_index_lists_every_page_once():
    links = LINK.findall(read("docs/README.md"))

    listed = [f"docs/{link}" for link in links if not link.startswith("../")]

    assert sorted(["docs/README.md", *listed]) == PAGES


@pytest.mark.scan
def test_every_path_and_module_named_in_the_docs_exists():
    missing = []
    for document in DOCUMENTS:
        text = read(document)
        missing += [(document, each) for each in PLACE.findall(text) if not (HERE / each).exists()]
        missing += [(document, each) for each in MODULE.findall(text) if not find_spec(each)]
    assert missing == []


@pytest.mark.scan
@pytest.mark.process
def test_every_identifier_in_the_design_document_exists_in_the_code(committed_files):
    text = re.sub(r"<!-- (.+) -->.*<!-- /\1 -->", "", read("docs/design.md"), flags=re.DOTALL)
    named = {*NAME.findall(text)}
    assert len(named) > 25
    named = {name for name in named if not (HERE / name).exists()}
    missing = {part for name in named for part in name.split(".")}
    missing -= {"cluster_reconciler", *dir(builtins)}
    for path in committed_files:
        is_code = path.suffix == ".py" and path.parts[0] != "tests"
        if is_code and not missing.isdisjoint(re.findall(r"\w+", code := read(path))):
            for node in ast.walk(ast.parse(code)):
                missing -= {getattr(node, key, None) for key in ("name", "id", "attr", "arg")}
    assert missing == set()


@pytest.mark.scan
def test_each_invariant_in_the_design_document_names_tests_that_exist():
    section = read("docs/design.md").partition("## What always holds")[2]
    rows = re.findall(r"^\| (\d+) \| .+ \| (.+) \| .+ \|$", section, re.MULTILINE)

    assert [int(number) for number, _ in rows] == list(range(1, 16))
    for number, cell in rows:
        tests = re.findall(r"\[(.+?)\]\(\.\./(.+?)\)", cell)
        assert tests, f"invariant {number} names no test"
        for name, file in tests:
            assert f"\ndef test_{name.replace(' ', '_')}(" in read(file)


@pytest.mark.scan
@pytest.mark.process
def test_doc_pages_and_headings_cited_in_the_code_exist(committed_files):
    elsewhere = re.compile(r"(?:spec|design) §|design rul[e]|case [F]\d")
    wrong, known = [], {page: {"", *headings(page)} for page in PAGES}
    for path in (path for path in committed_files if path.suffix in {".py", ".toml", ".yaml"}):
        if path.is_relative_to("tests/compat"):
            continue  # It cites the pages as their release had them.
        text = " ".join(read(path).split())
        for heading, page in PAGE.findall(text) if "docs/" in text else ():
            if heading not in known.get(page, ()):
                wrong.append(f"{path}: {page} {heading}")
        wrong += [f"{path}: {found}" for found in elsewhere.findall(text)]
    assert wrong == []


@pytest.mark.scan
@pytest.mark.parametrize("page", DRAWN)
@pytest.mark.slow
def test_generated_sections_of_the_docs_are_up_to_date(page):
    text = read(f"docs/{page}")
    assert text == filled(text, page), "run: python -m tests.project.lifecycle_documents --write"
    with pytest.raises(ValueError, match="once each"):
        filled("no markers", page)


@pytest.mark.scan
def test_every_public_exception_is_in_the_python_reference():
    public = [getattr(actors, name) for name in actors.__all__]
    errors = {kind.__name__ for kind in public if issubclass(kind, Exception)}
    errors |= {kind.__name__ for kind in ShapeRefused.__subclasses__()}
    assert len(errors) > 10
    assert errors - {*NAME.findall(read("docs/reference/python.md"))} == set()


@pytest.mark.scan
def test_every_shape_file_setting_is_documented():
    """Finds a table of the schema for which nothing is generated."""
    pages = ["docs/reference/shape-file.md", *(page for page in PAGES if "/machines/" in page)]
    keys = {key for table in json_schema()["$defs"].values() for key in table["properties"]}

    assert len(keys) > 100
    assert keys - {name for page in pages for name in NAME.findall(read(page))} == set()
