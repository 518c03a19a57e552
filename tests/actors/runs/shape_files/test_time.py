"""However a file is written, the time to judge it grows linearly with its length."""

import json
import time

import pytest

from cluster_reconciler.executors.redaction.secret_words import with_secrets_masked
from tests.kits.cli.shape_file_kit import TOML, read

COMMAND = f"{TOML}[groups.boot]\nstart_swactor_command = "

WORDS = {
    "dashes": "-",
    "dots": "a.b-",
    "colons": "a:",
    "quotes": '"\\',
    "escaped_quotes": '\\"',
    "equals_after_a_login": " -u" + "=" * 40,
    "schemes": "a://",
    "headers": "authorization: ",
    "options": "--password ",
    "blanks": " " * 40 + ":",
    "single_letters": "a b=c ",
    "capitals": "A_",
    "secrets_twice": "login hunter2 --password hunter2 ",
}

FILES = {
    "command": ("toml", lambda size: f"{COMMAND}'{'-' * 40 * size}'\n"),
    "keys_twice": ("toml", lambda size: TOML + "count = 1\n" * size),
    "tables": ("toml", lambda size: TOML + "".join(f"[a{i}]\n" for i in range(size))),
    "groups": ("toml", lambda size: TOML + "[[groups]]\n" * size),
    "groups_with_one_bracket": ("toml", lambda size: "[groups]\n" * size),
    "broken_headers": ("toml", lambda size: TOML + "[[groups\n" * size),
    "dotted_and_tables": ("toml", lambda size: "".join(f"a{i}.b = 1\n" for i in range(size))),
    "keys_on_one_line": (
        "json",
        lambda size: json.dumps({"run_id": 1, "groups": [{f"a{i}": 1} for i in range(size)]}),
    ),
    "keys_twice_on_one_line": ("json", lambda size: "{" + '"a":1,' * size + '"a":1}'),
    "words": ("json", lambda size: '{"a":[' + "x," * size + "]}"),
    "commas": ("json", lambda size: '{"a":[1' + " ," * 10 * size + "]}"),
    "lists": ("yaml", lambda size: "run_id: 1\n" + "".join(f"x{i}: 1\n" for i in range(size))),
    "broken_values": ("yaml", lambda size: "run_id: 1\n" + "a: @\n" * size),
}


TOO_LONG = 10
"""Times as long for four times as much: a quadratic search takes sixteen."""


def growth(work, size):
    """How many times longer four times as much takes: the best of up to three runs."""

    def took(size):
        start = time.process_time()
        work(size)
        return time.process_time() - start

    ratio = float("inf")
    for _ in range(3):
        # A shared processor changes its speed, so both sizes are measured together.
        small = max(min(took(size) for _ in range(2)), 0.002)
        ratio = min(ratio, took(4 * size) / small)
        if ratio < TOO_LONG:
            break
    return ratio


@pytest.mark.slow
@pytest.mark.parametrize("name", WORDS)
def test_secret_masking_takes_linear_time(name):
    size = min(1000, 10_000 // len(WORDS[name]))

    assert growth(lambda size: with_secrets_masked(WORDS[name] * size), size) < TOO_LONG


@pytest.mark.parametrize("name", FILES)
@pytest.mark.slow
def test_validating_a_shape_file_takes_linear_time(name):
    suffix, text = FILES[name]
    assert growth(lambda size: read(text(size), suffix), 500) < TOO_LONG
