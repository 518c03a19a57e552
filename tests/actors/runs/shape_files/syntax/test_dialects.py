"""Texts that parsers and editors do not read alike."""

import pytest

from cluster_reconciler.actors.runs.control.run_dir.projects import parse_shape_text
from tests.kits.cli.shape_file_kit import places, read

TOML_1_1 = r"""name = "newer"
[groups.w]
command = "env"
env = {
  FIRST = "\x31",  # a comment with a }
  LETTER = "\x41",
}
"""


def test_a_shape_file_may_use_toml_1_1():
    loading = read(TOML_1_1)
    unchecked = parse_shape_text(TOML_1_1.encode(), ".toml")

    assert (loading.faults, loading.cautions) == ((), ())
    assert unchecked["groups"]["w"]["env"] == {"FIRST": "1", "LETTER": "A"}


def test_a_wrong_key_in_an_inline_table_of_several_lines_is_reported_on_its_line():
    text = f"{TOML_1_1}ready = {{\n  port = 80,\n  timeout = 'soon',\n}}\ncont = 1\n"

    assert places(text) == ["10: groups.w.ready.timeout", "12: groups.w.cont"]


def test_a_list_at_the_start_of_a_line_is_not_taken_for_a_table():
    text = 'x-pairs = [\n  ["a", "b"],\n  [1, 2],\n["c"]]\n[groups.w]\ncont = 1\n'

    assert places(text) == ["6: groups.w.cont"]
    assert len(places('["a", ["b", "c"], 1]', "json")) == 1


@pytest.mark.parametrize("odd", ["\u2028", "\u2029", "\x85"])
@pytest.mark.parametrize("line", ["    # für a{}b c", "    command: echo a{}b", "    role:{}r"])
def test_a_unicode_line_break_in_yaml_is_reported_without_shifting_line_numbers(line, odd):
    text = f"groups:\n  w:\n{line.format(odd)}\n    cont: 1\n"

    named, other = read(text, "yaml").faults

    assert (named.line, named.column, other.line) == (3, line.index("{") + 1, 4)
    assert f"U+{ord(odd):04X}" in named.found
