"""What a `.env` file means, what is refused, and which of its values are masked."""

import os
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cluster_reconciler.executors.redaction.env_file import BadEnvLine, parse_env_file
from cluster_reconciler.executors.redaction.secret_references import (
    ReferenceUnresolved,
    resolve_env,
)
from cluster_reconciler.executors.redaction.secret_words import node_secrets_to_mask
from cluster_reconciler.messages import BootSpec

OUTER = {"OUTER": "o", "EMPTY": ""}


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("# note\n\n  export\tA = two words  # note\n", "two words"),
        ("A=first\nA=x#y=z", "x#y=z"),
        ("A= # note", ""),
        ("A=#fff", "#fff"),
        ('A={"a": "b\\n"}', '{"a": "b\\n"}'),
        ("A=' # ${OUTER} \\n \\' ' # note", " # ${OUTER} \\n ' "),
        ('A="\\"\\t\\n\\\\ \\d \\${OUTER} #"#note', '"\t\n\\ \\d ${OUTER} #'),
        ('A="one\r\n# two\r\nB=3"\r\n', "one\n# two\nB=3"),
        ('OUTER=mine\nA="${OUTER}/x"', "mine/x"),
        ("A=${OUTER} ${EMPTY:-a} [${EMPTY-b}] ${UNSET-c}", "o a [] c"),
        ("A=pa$$word$1$", "pa$$word$1$"),
        ("A=x$(7^b)$(c&", "x$(7^b)$(c&"),
        ("A=1\nexport A", "1"),
        ("export=1\nA=env:OUTER", "env:OUTER"),
    ],
)
def test_env_file_parses_comments_quotes_escapes_and_variable_expansion(text, value):
    assert parse_env_file(text.encode(), OUTER)["A"] == value


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_env_file_parses_equally_with_a_byte_order_mark_and_each_line_ending(encoding, end):
    assert parse_env_file(f"A=ä{end}B='b'{end}".encode(encoding), {}) == {"A": "ä", "B": "b"}


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (b"A: hunter2", "expected NAME=VALUE"),
        (b"a.b=hunter2", "expected NAME=VALUE"),
        (b"hunter2", "has no value"),
        (b'A="hunter2\nB=1', "missing closing quote"),
        (b'A="hunter2\nB="1"', "text follows"),
        (b"A=`hunter2`", "backtick"),
        (b"A=$(cat hunter2)", "use ${NAME}"),
        (b"A=${hunter2}", "set neither"),
        (b"A=$OUTER/hunter2", "write ${NAME}"),
        (b"A=hunter2\xe4", "not UTF-8"),
        (b"A=hunter2\0", "not UTF-8"),
    ],
)
def test_env_file_errors_give_the_line_number_without_quoting_its_content(line, cause):
    with pytest.raises(BadEnvLine, match=f"^line 3: .*{re.escape(cause)}") as raised:
        parse_env_file(b'FIRST="1\r\n2"\r\n' + line, OUTER)

    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_an_env_file_in_utf_16_is_refused(encoding):
    with pytest.raises(BadEnvLine) as raised:
        parse_env_file("A=hunter2".encode(encoding), {})

    assert str(raised.value) == "line 1: the file is not UTF-8 text; save the file as UTF-8"


def test_env_file_variable_expansion_is_limited_in_size():
    with pytest.raises(BadEnvLine, match="beyond 120 KiB"):
        parse_env_file(b"A=x\n" + b"A=${A}${A}${A}\n" * 100, {})


def test_a_later_env_file_overrides_an_earlier_file_and_the_env_setting_overrides_both(tmp_path):
    (tmp_path / "a").write_text("A=a\nB=a\nC=a")
    (tmp_path / "b").write_text("B=${A}b\nC=b")

    found = resolve_env({"C": "env"}, [f"{tmp_path}/a", f"{tmp_path}/b"])

    assert found == {"A": "a", "B": "ab", "C": "env"}


@pytest.mark.parametrize(
    ("make", "cause"),
    [
        (lambda path: None, "No such file"),
        (os.mkdir, "regular file"),
        (os.mkfifo, "regular file"),
        (lambda path: path.write_text("#" * 70_000), "larger than 65536 bytes"),
    ],
)
def test_a_missing_oversized_or_non_regular_env_file_is_rejected(tmp_path, make, cause):
    make(tmp_path / ".env")

    with pytest.raises(ReferenceUnresolved, match=cause):
        resolve_env({}, [f"{tmp_path}/.env"])


def test_only_env_file_values_that_look_secret_are_masked():
    env = {"HF_TOKEN": "abcdef", "DB": "pg://u:hunter2@h", "MAX_TOKENS": "2048", "MODE": "fast"}

    assert node_secrets_to_mask(BootSpec(env_file=("/e",)), env) == ("abcdef", "hunter2", env["DB"])


def test_a_secret_expanded_into_another_env_file_variable_is_masked(tmp_path, monkeypatch):
    monkeypatch.setenv("HUB_TOKEN", "hunter2")
    monkeypatch.setenv("OTHER_TOKEN", "not passed on")
    monkeypatch.setenv("PLACE", "some/where")
    (tmp_path / ".env").write_text("URL=https://hub/${PLACE}?t=${HUB_TOKEN}")
    boot = BootSpec(env_file=(f"{tmp_path}/.env",))

    assert node_secrets_to_mask(boot, resolve_env({}, boot.env_file)) == ("hunter2",)


PIECES = [*"A=\"'\\${}#: -\n\r\tä\0`(", "export ", "A=", "\nB=", "${A}", "${Z:-", "\ufeff"]


@settings(max_examples=150)
@given(st.binary(max_size=20) | st.lists(st.sampled_from(PIECES)).map("".join).map(str.encode))
def test_fuzzed_env_files_yield_valid_variables_or_an_error_with_a_line_number(content):
    try:
        found = parse_env_file(content, OUTER)
    except BadEnvLine as bad:
        assert 1 <= int(re.match(r"line (\d+): ", str(bad))[1]) <= len(content)
    else:
        assert all(name.isidentifier() and b"\0" not in found[name].encode() for name in found)


@settings(max_examples=50)
@given(st.lists(st.sampled_from(PIECES).filter(lambda piece: piece != "\0")).map("".join))
def test_any_text_round_trips_through_a_double_quoted_env_file_value(value):
    written = re.sub(r'[\\"$]', r"\\\g<0>", value).replace("\r", "\\r")

    assert parse_env_file(f'A="{written}" # note\nB=1'.encode(), {}) == {"A": value, "B": "1"}
