"""Texts that parsers and editors do not read alike."""

import sys

import pytest

from cluster_reconciler.actors.shapes.syntax.newer_toml import newer_syntax_warnings
from tests.kits.cli.shape_file_kit import read


@pytest.mark.parametrize(
    ("text", "column", "words"),
    [
        ("x-a = {\n b = 1,\n c = 2\n}", 7, "a line break in { }"),
        ("x-a = { b = 1, }", 14, "a comma before }"),
        (r'x-a = "\e[m"', 8, r"write \u001b"),
        (r'x-a = """\x41"""', 10, r"write \u0041"),
        ("x-a = 2026-01-01T07:30+01:00", 18, "without seconds"),
    ],
)
def test_toml_1_1_syntax_is_reported_with_its_column(text, column, words):
    [(at, warning)] = newer_syntax_warnings(text)
    loading = read(f"{text}\n[groups.w]")

    assert (at + 1, words in warning) == (column, True)
    if sys.version_info >= (3, 15):
        assert [(each.column, each.text) for each in loading.cautions] == [(column, warning)]
    else:
        assert loading.faults


@pytest.mark.parametrize(
    "text",
    [
        "a = { b = [\n1,\n] }",
        'a = { b = """\n,}""" } # {\n',
        r"""a = ['\e', "\\e", "07:30"]""",
        "a = 2026-01-01T07:30:00+01:00",
    ],
)
def test_toml_1_0_syntax_is_not_flagged_as_needing_a_newer_toml_version(text):
    assert list(newer_syntax_warnings(text)) == []


@pytest.mark.parametrize("odd", ["\u2028", "\u2029", "\x85"])
@pytest.mark.parametrize("line", ["    # für a{}b c", "    command: echo a{}b", "    role:{}r"])
def test_a_unicode_line_break_in_yaml_is_reported_without_shifting_line_numbers(line, odd):
    text = f"groups:\n  w:\n{line.format(odd)}\n    cont: 1\n"

    named, other = read(text, "yaml").faults

    assert (named.line, named.column, other.line) == (3, line.index("{") + 1, 4)
    assert f"U+{ord(odd):04X}" in named.found
