"""Golden sessions of `validate` and `plan`: whole files, and every character that is printed.

`cli_goldens` says how the files in `goldens/` are written, run and renewed.
"""

import json

import pytest

from tests.kits.cli.cli_goldens import files_of, goldens, replayed

FORMATS = {"shape.toml", "shape.yaml", "shape.json"}


@pytest.mark.parametrize("path", goldens(), ids=lambda path: path.stem)
def test_validate_and_plan_output_matches_the_golden_file(path):
    golden = path.read_text(encoding="utf-8")
    assert replayed(golden) == golden


def documents(path):
    """Every JSON document in a golden, with the exit code below it."""
    lines = path.read_text(encoding="utf-8").split("\n")
    for at, line in enumerate(lines):
        if line.startswith("$ ") and "--json" in line:
            yield (
                json.loads(lines[at + 1]),
                next(each for each in lines[at:] if each[:5] == "[exit"),
            )


def test_the_exit_code_field_in_each_golden_json_output_matches_the_commands_exit_code():
    for path in goldens():
        codes = [(f"[exit {document['exit_code']}]", code) for document, code in documents(path)]
        assert codes, f"{path.name} shows no --json"
        assert all(told == code for told, code in codes), path.name


def test_golden_files_cover_over_twenty_errors_in_every_file_format():
    shown = [
        path.stem
        for path in goldens()
        for document, _ in documents(path)
        if {name for name, _, _ in files_of(path.read_text(encoding="utf-8"))} >= FORMATS
        and {each["file"] for each in document["files"] if each["faults"]} >= FORMATS
    ]
    assert len(set(shown)) > 20
