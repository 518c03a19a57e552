"""A syntax error hides no other fault of the file, and is the cause of none that is not there."""

import re

import pytest

from tests.kits.cli.shape_file_kit import places, read, told

TOML = """\
name = "training"
[groups.worker]
count = 3
command = "python -m worker"
env = { GREETING = "hello" }
args = [
  "--port",
  "80",
]
[retry]
jitter = 0.5
"""
YAML = """\
name: training
groups:
  worker:
    count: 3
    command: "python -m worker"
    env: {GREETING: 'hello'}
    args:
      - --port
      - "80"
retry:
  jitter: 0.5
"""
JSON = """\
{
  "name": "training",
  "groups": {
    "worker": {
      "count": 3,
      "command": "python -m worker",
      "env": {"GREETING": "hello"},
      "args": [
        "--port",
        "80"
      ]
    }
  },
  "retry": {
    "jitter": 0.5
  }
}
"""
FILES = {"toml": TOML, "yaml": YAML, "json": JSON}
COMMAND, PORT, JITTER = '"python -m worker"', '"80"', "0.5"


def changed(suffix, *changes):
    """The sound file of this format after these changes."""
    text = FILES[suffix]
    for old, new in changes:
        assert old in text
        text = text.replace(old, new, 1)
    return text


@pytest.mark.parametrize("suffix", FILES)
@pytest.mark.parametrize(
    "broken",
    [
        '"python -m worker',
        "'python -m worker",
        '"say "hello" twice"',
        '"C:\\work"',
        '"python -m worker" twice',
        "%worker",
        "{{ command }}",
    ],
)
def test_syntax_and_value_errors_in_a_shape_file_are_reported_together(suffix, broken):
    text = changed(suffix, (COMMAND, broken), (PORT, '"8\\d"'), (JITTER, "2"))
    command, port, jitter = {"toml": (4, 8, 11), "yaml": (5, 9, 11), "json": (6, 10, 15)}[suffix]
    assert places(text, suffix) == sorted(
        [
            f"{command}: groups.worker.command",
            f"{port}: groups.worker.args[1]",
            f"{jitter}: retry.jitter",
        ]
    )


@pytest.mark.parametrize(
    ("suffix", "old", "new", "place"),
    [
        ("toml", "count = 3", "count: 3", "3: groups.worker.count"),
        ("toml", "count = 3", "count =", "3: groups.worker.count"),
        ("toml", "count = 3", "count = 3,", "3: groups.worker.count"),
        ("toml", "count = 3", "count = 3 // three", "3: groups.worker.count"),
        ("toml", '"80",\n]', '"80"', "6: groups.worker.args"),
        ("toml", "[retry]", "[groups.worker]\ncount = 1\n[retry]", "10: groups.worker"),
        ("yaml", "count: 3", "count:3", "4: groups.worker.count"),
        ("yaml", "count: 3", "count = 3", "4: groups.worker.count"),
        ("yaml", COMMAND, "python: worker", "5: groups.worker.command"),
        ("yaml", COMMAND, "[python", "5: groups.worker.command"),
        ("json", "3,", "3", "6: groups.worker.command"),
        ("json", "3,", "3, // three", "5: groups.worker.count"),
        ("json", "3,", "3, /* three\n */", "5: groups.worker.count"),
        ("json", PORT, '"80",', "10: groups.worker.args[1]"),
        ("json", "3,", "3, 'count': 4,", "5: groups.worker.count"),
        ("yaml", "name: training", "name: 'training", "1: name"),
    ],
)
def test_validation_continues_after_a_recoverable_syntax_error(suffix, old, new, place):
    text = changed(suffix, (old, new), (JITTER, "2"))
    [first, jitter] = sorted(places(text, suffix), key=lambda each: "jitter" in each)
    assert first == place
    assert jitter.endswith(": retry.jitter")


@pytest.mark.parametrize(
    ("suffix", "old", "new", "line"),
    [
        ("toml", "[groups.worker]", "[groups.worker", 2),
        ("toml", COMMAND, '"""python', 4),
        ("toml", '"hello" }', '"hello"', 5),
        ("toml", '"hello" }', '"hello",', 5),
        ("toml", '"hello" }', '"hello", GREETING = "hi" }', 5),
        ("toml", '{ GREETING = "hello" }', '{\n  A = "}",\n  B = "b",', 5),
        ("toml", '{ GREETING = "hello" }', '{\n  A = [1,\n  B = "b",\n}', 6),
        ("toml", '{ GREETING = "hello" }', '{\n  A = hello,\n  B = "b",\n}', 6),
        ("toml", '{ GREETING = "hello" }', '{\n  A = "hello,\n  B = "b",\n}', 6),
        ("toml", '{ GREETING = "hello" }', '{ # }\n  A = "a"\n  B = "b",\n}', 7),
        ("toml", '{ GREETING = "hello" }', '{\n  A = "a",\n  A = "b",\n}', 7),
        ("yaml", "    count", "\tcount", 4),
        ("yaml", "    count", "     count", 5),
        ("yaml", "  worker:", "  @worker:", 3),
        ("json", "},\n", "\n", 8),
        ("json", "      ]\n", "", 11),
        ("json", "  }\n}", "}", 17),
        ("json", "3,", "3,}", 5),
    ],
)
def test_validation_reports_no_further_errors_after_a_syntax_error_that_it_cannot_recover_from(
    suffix, old, new, line
):
    [place] = places(changed(suffix, (old, new), (JITTER, "2")), suffix)
    assert place.startswith(f"{line}: ")


@pytest.mark.parametrize("suffix", FILES)
def test_a_shape_file_full_of_garbage_gives_at_most_twenty_errors(suffix):
    assert 1 <= len(places("x: [}: =\n" * 5000, suffix)) <= 20


@pytest.mark.parametrize("end", ["", "\n", "  \n\n"])
def test_an_unclosed_list_at_the_end_of_the_file_gives_a_single_error(end):
    assert places(f'[groups.worker]\nargs = [\n  "a"{end}', "toml") == ["2: groups.worker.args"]
    assert places(f"groups:\n  worker:\n    args: [a{end}", "yaml") == ["3: groups.worker.args"]


@pytest.mark.parametrize(
    ("suffix", "old", "new", "fault"),
    [
        ("toml", "3\n", "3\u00a0\n", "3:10: groups.worker.count: .*, found a no-break space"),
        ("toml", "[retry]", "[retry]\u00a0", "10:8: .*, found a no-break space"),
        ("json", "  }\n}\n", "  }\n}\u00a0\n", "17:2: .*, found a no-break space"),
        (
            "yaml",
            "3\n",
            "3\u00a0\n",
            "4:13: groups.worker.count: .* the text contains a no-break space",
        ),
        ("yaml", "    env", "     env", "6:6: expected .* indented alike"),
        ("yaml", "--port\n", '"--port"\n ', "9:8: expected .* indented alike"),
        ("yaml", '"python', "'python' \"", "5:23: groups.worker.command: .* the end of the line"),
        (
            "yaml",
            COMMAND,
            "*c",
            "5:14: groups.worker.command: expected an anchor .* for this alias",
        ),
        ("toml", COMMAND, '"""python', "4:11: expected three closing quotes .* begins here"),
        ("toml", COMMAND, "'''python", "4:11: expected three closing quotes .* begins here"),
        ("toml", '"hello" }', '"hello"', "5:7: expected a closing } for the table that begins"),
        ("toml", TOML, JSON, "1:1: expected TOML, found .*; if this is JSON"),
    ],
)
def test_a_shape_file_syntax_error_is_reported_with_its_cause_and_column(suffix, old, new, fault):
    [line] = told(changed(suffix, (old, new)), suffix)
    assert re.match(fault, line)


def test_an_invalid_json_value_and_the_trailing_comma_after_it_are_both_reported():
    text = changed("json", (PORT, "'80',"))
    assert [each.split(":")[:2] for each in told(text, "json")] == [["10", "9"], ["10", "13"]]


@pytest.mark.parametrize(
    ("suffix", "old", "new"),
    [
        ("toml", '"hello"', '{ TOKEN = "hunter2" }'),
        ("toml", 'GREETING = "hello"', 'TOKEN = """a\nhunter2""", A = true'),
        ("toml", 'GREETING = "hello"', "\nTOKEN = hunter2,\n"),
        ("toml", '"hello" }', '"hello", TOKEN = "hunter2"'),
        ("yaml", "env: {GREETING: 'hello'}", "env:\n      DB_PASSWORD:hunter2\n      A: b"),
        ("yaml", "env: {GREETING: 'hello'}", "env:\n      TOKEN:\n        @hunter2"),
    ],
)
def test_a_syntax_error_near_a_secret_does_not_show_the_secret(suffix, old, new):
    [fault] = read(changed(suffix, (old, new)), suffix).faults
    assert "hunter2" not in f"{fault} {fault.source}"
