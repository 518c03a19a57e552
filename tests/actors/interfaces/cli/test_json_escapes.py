"""JSON on a terminal: control characters are escaped, and a parser reads the same text."""

import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Struct

from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.cli.output import as_json
from tests.kits.cli.shape_file_kit import YAML
from tests.kits.trace.trace_kit import Recording, trace

HOSTILE = "\x9b31m \u202e \u2066 \x7f \U000e0041"
"""A control sequence, two that turn the direction of writing, and an invisible tag."""


class Note(Struct):
    text: str


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_json_output_is_a_single_printable_line_that_decodes_to_the_original_text(text):
    printed = as_json(Note(text))
    assert (json.loads(printed), printed.isprintable()) == ({"text": text}, True)


def test_json_output_does_not_escape_non_ascii_letters():
    assert as_json(Note("größer, 日本, 🚀")) == '{"text":"größer, 日本, 🚀"}'


def test_json_output_escapes_non_ascii_letters_when_stdout_is_not_utf8(monkeypatch):
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(io.BytesIO(), "latin-1"))
    assert as_json(Note("ü")) == '{"text":"\\u00fc"}'


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("validate wrong.yaml", 2),
        ("plan new.yaml --from old.yaml", 0),
        ("plan wrong.yaml", 2),
        ("up wrong.yaml --once", 2),
        ("up wrong.yaml", 2),
    ],
)
def test_validate_plan_and_up_escape_control_characters_in_json(
    arguments, expected, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    hostile = '"\\x9b31m \\u202e \\u2066 \\x7f"'
    new = YAML.replace("process}", f"process, boot: {{env: {{A: {hostile}}}}}}}")
    for name, text in (("old", YAML), ("new", new), ("wrong", f"run_id: {hostile}\n")):
        (tmp_path / f"{name}.yaml").write_text(text)
    assert main([*arguments.split(), "--json"]) == expected
    printed = capsys.readouterr().out
    assert json.loads(printed)
    assert printed.removesuffix("\n").isprintable()


def test_trace_json_escapes_control_characters(tmp_path):
    run = Recording(tmp_path / "run.jsonl")
    first, _ = run.begin()
    run.fail(first, HOSTILE)
    log = run.close()
    stream, summary = trace(log, "--json"), trace(log, "--summary", "--json")
    assert all(line.isprintable() for said in (stream, summary) for line in said.out.splitlines())
    assert HOSTILE in [reason["reason"] for reason in json.loads(summary.out)["reasons"]]
