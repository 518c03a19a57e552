"""What the command line answers to words that it cannot understand, and to --help."""

import re

import msgspec
import pytest

from cluster_reconciler.actors.interfaces.cli.arguments import make_parser
from cluster_reconciler.actors.interfaces.cli.main import main
from cluster_reconciler.actors.interfaces.cli.usage import UsageFault

VERBS = list(make_parser().verbs)


@pytest.mark.parametrize(
    ("words", "told", "verb", "nearest"),
    [
        ("", "expected a subcommand: init, up, run, ps", None, None),
        ("pln", "invalid choice: 'pln'", None, "plan"),
        ("help pln", "invalid choice: 'pln'", None, "plan"),
        ("--vresion", "unrecognized arguments: --vresion", None, "--version"),
        ("--completion bahs", "--completion: invalid choice: 'bahs'", None, "bash"),
        ("trace", "the following arguments are required: LOG", "trace", None),
        ("trace a --sumary", "unrecognized arguments: --sumary", "trace", "--summary"),
        ("trace a b", "unrecognized arguments: b", "trace", None),
        ("trace a --attempt x", "--attempt: invalid int value: 'x'", "trace", None),
        ("trace a --operation 3", "--operation: invalid operation value: '3'", "trace", None),
        ("validate a --aginst=b", "unrecognized arguments: --aginst=b", "validate", "--against"),
        ("up a --timeout soon", "--timeout: invalid duration value: 'soon'", "up", None),
        ("up a --timeout=-5", "--timeout: invalid duration value: '-5'", "up", None),
        ("up a --once=3", "ignored explicit argument '3'", "up", None),
        ("up a -q -v", "not allowed with argument -q/--quiet", "up", None),
        ("up \x1b[31m a", "unrecognized arguments: a", "up", None),
        ("up a \x1b[31m", "unrecognized arguments: \\x1b[31m", "up", None),
    ],
)  # fmt: skip
def test_a_usage_error_exits_2_with_a_single_line_and_a_json_error(
    capsys, words, told, verb, nearest
):
    # given the option --json, where it is one of the verb
    assert main([*words.split(), "--json"] if verb else words.split()) == 2
    out, errors = capsys.readouterr()

    meant = f" (did you mean {nearest}?)" if nearest else ""
    helped = f"cluster-reconciler {f'{verb} ' if verb else ''}--help"
    assert (told in errors, errors.count("\n")) == (True, 1)
    assert errors.endswith(f"{meant}; `{helped}` shows the usage\n")
    if verb:
        fault = msgspec.json.decode(out, type=UsageFault)
        assert (fault.verb, fault.nearest, fault.exit_code) == (verb, nearest, 2)


@pytest.mark.parametrize("verb", VERBS)
def test_subcommand_help_has_an_example_and_fits_80_columns(capsys, monkeypatch, verb):
    monkeypatch.setenv("COLUMNS", "80")
    assert main([verb, "--help"]) == 0
    out, errors = capsys.readouterr()
    assert (errors, [line for line in out.splitlines() if len(line) > 80]) == ("", [])
    assert f"\nexample: cluster-reconciler {verb}" in out


def test_top_level_help_lists_each_subcommand_exactly_once(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")

    assert main(["--help"]) == 0

    out = capsys.readouterr().out
    listed = re.findall(r"^ {4}([\w-]+) {2,}\w", out, re.MULTILINE)
    assert sorted(listed) == sorted(VERBS), "add the verb to VERBS_BY_TASK"
    assert "\nlook inside a node:\n    exec " in out
    assert out.index("first steps:") > out.index("--version  ")
    assert [line for line in out.splitlines() if len(line) > 80] == []


@pytest.mark.parametrize(
    ("words", "same_as"),
    [
        ("help", "--help"),
        ("help help", "--help"),
        ("help --no-color up", "up --help"),
        ("help init python train.py", "init --help"),
        ("help run -- true", "run --help"),
        *((f"help {verb}", f"{verb} --help") for verb in VERBS),
    ],
)
def test_help_as_a_word_prints_the_same_as_the_option_and_runs_nothing(capsys, words, same_as):
    main(same_as.split())
    expected = capsys.readouterr()

    assert main(words.split()) == 0

    assert capsys.readouterr() == expected


def test_a_mistyped_subcommand_gets_its_hint_only_once(capsys):
    assert main(["pln"]) == 2

    assert re.findall(r"(?:mean|meant) '?plan", capsys.readouterr().err) == ["mean plan"]


def test_the_help_of_up_leaves_only_the_common_options_outside_a_group(capsys):
    main(["up", "--help"])

    sections = {
        section.partition(":")[0]: re.findall(r"^  (?:-\w.*?, )?(--[\w-]+)", section, re.MULTILINE)
        for section in capsys.readouterr().out.split("\n\n")
    }
    assert sections["options"] == ["--help", "--json", "--no-color", "--yes"]
    assert sections["after an earlier run"] == [
        "--resume",
        "--stale",
        "--rerun",
        "--failed",
        "--run",
    ]


def test_top_level_help_names_the_index_of_the_manual(capsys, repository):
    main(["--help"])

    index = re.search(r"The manual is (\S+)", capsys.readouterr().out)[1]
    assert (repository / index).is_file()


def test_the_no_color_flag_disables_colour_in_the_argument_parser(capsys, monkeypatch):
    # given an argparse that colours, as it does from Python 3.14 on
    monkeypatch.setattr("argparse.ArgumentParser.format_help", lambda parser: f"{parser.color}\n")
    assert [main(["up", "--help", *more]) for more in ([], ["--no-color"])] == [0, 0]
    assert capsys.readouterr().out == "True\nFalse\n"
