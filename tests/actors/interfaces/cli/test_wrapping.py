"""In a terminal, sentences wrap at spaces, and what a user copies stays whole."""

from pathlib import Path

import pytest

from cluster_reconciler.actors.interfaces.cli.output import highlight, wrap_sentences
from tests.kits.cli.fake_terminal import terminal
from tests.kits.control.fixtures import user

__all__ = ["terminal", "user"]

ERROR = "ValueError: the learning rate must be positive, but the configuration has a negative one"
SHAPE = f"""[groups.t]\nrestart = "never"\ncommand = "echo '{ERROR}' >&2; exit 1"\n"""


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        (
            "the job has failed, and is not retried",
            ["the job has failed,", "    and is not", "    retried"],
        ),
        ("it has no memory.  It tried twice", ["it has no memory. It", "    tried twice"]),
        (
            f'said "{"word " * 13}end"',
            ['said "word word word', *["    word word word"] * 3, '    word end"'],
        ),
        ("  a note below a table's row", ["  a note below a", "      table's row"]),
        ("cause:  the disk was full", ["cause:  the disk was", "        full"]),
        (
            "\x1b[31mok  \x1b[m  the disk is writable",
            ["\x1b[31mok  \x1b[m  the disk is", "      writable"],
        ),
        (highlight("twenty letters wide."), [highlight("twenty letters wide.")]),
        ("to go on, run `up --rerun t-0`.", ["to go on, run", "    `up --rerun t-0`."]),
        ("see /a/path/that-is/wider/than/a/line", ["see", "    /a/path/that-is/wider/than/a/line"]),
        ('set setup = "pip install ."', ["set setup =", '    "pip install ."']),
        ("run: uv pip install --python p x", ["run:", "    uv pip install --python p x"]),
        ("it's not in 'my data/set one'", ["it's not in", "    'my data/set one'"]),
    ],
)
def test_a_sentence_wraps_between_words_commands_and_paths(text, lines):
    assert wrap_sentences(text, 20).split("\n") == lines


@pytest.mark.parametrize(
    "line", ["t-0  failed  waits for its retry", "     3 | command = 'python train.py'", " " * 30]
)
def test_a_row_of_a_table_and_a_quoted_line_are_not_wrapped(line):
    assert wrap_sentences(line, 20) == line


@pytest.mark.process
def test_reports_wrap_in_a_terminal_but_not_in_a_pipe_and_logs_never_do(user, request):
    # given a job that fails with a long error, which a pipe gets on one line
    Path("cluster.toml").write_text(SHAPE)
    user("up", code=5)
    assert all(f"code 1: {ERROR}\n" in user(verb) for verb in ("status", "status t-0", "events"))

    # when
    request.getfixturevalue("terminal")
    details, _, output = user("status t-0").partition("last output:")
    table = user("up", code=5).partition("NODE")[2].partition("0 of 1")[0]

    # then
    for said in user("status"), user("events"), details, table:
        assert ERROR in " ".join(said.split()) and ERROR not in said
    assert ERROR in output and ERROR in user("logs t-0")
