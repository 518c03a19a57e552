"""What the keeper makes of output: lines, masks, log files."""

import os
import time
from itertools import pairwise
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster_reconciler.executors.node.keeper.logs import LogFile
from cluster_reconciler.executors.node.keeper.streams import (
    FileTail,
    LineSplitter,
    SecretMask,
    as_terminal_shows,
)

SECRETS = ["abab", "ababcd", "dxyz"]


def lines_of(*secrets):
    lines, shown = LineSplitter(SecretMask(secrets)), []
    lines.whole.append(lambda text: shown.extend(text.split("\n")))
    return lines, shown


def a_second_passes(lines):
    lines.tick(time.monotonic() + 1)


@pytest.mark.parametrize(
    ("then", "more"), [(b"\n", []), (b"\nnext\n", ["next"]), (b"no\n", ["Password: no"])]
)
def test_an_output_line_without_a_newline_is_shown_after_a_second_and_shown_again_if_it_grows(
    then, more
):
    lines, shown = lines_of()
    begun = time.monotonic()
    lines.feed(b"Password: ")
    lines.tick(begun + 0.9)
    assert shown == []

    a_second_passes(lines)
    a_second_passes(lines)
    assert shown == ["Password: "]

    lines.feed(then)
    lines.flush_last_line()
    assert shown == ["Password: ", *more]


def test_a_partly_printed_secret_is_hidden_when_an_unfinished_output_line_is_shown():
    lines, shown = lines_of("s3cr3t")
    lines.feed(b"key: s3cr")
    a_second_passes(lines)
    lines.feed(b"3t\n")
    assert shown == ["key: ", "key: ***"]


@pytest.mark.parametrize(
    ("other", "as_shown"),
    [(b"10%\r99%", "99%"), (b"10\b\b99", "99"), (b"s3\x1b[31m\x1b[Kcr\x1b[m3t", "***")],
    ids=["carriage return", "backspace", "secret"],
)
def test_output_lines_keep_their_colors_when_a_neighboring_line_is_rewritten_or_masked(
    other, as_shown
):
    lines, shown = lines_of("s3cr3t")

    lines.feed(b"\x1b[32mok\x1b[m\n" + other + b"\n\x1b[31mfailed\x1b[m\r\n")
    lines.feed(b"\x1b[1mbold\n")

    assert shown == ["\x1b[32mok\x1b[m", as_shown, "\x1b[31mfailed\x1b[m", "\x1b[1mbold"]


@pytest.mark.parametrize("again", ["up 1\n", "up\n", "up 2\nand more\n"])
def test_tail_reads_a_rewritten_log_file_from_the_beginning(tmp_path, again):
    file, (lines, shown) = tmp_path / "app.log", lines_of()
    file.write_text("up 1\n")
    os.utime(file, (0, 0))
    tail = FileTail(SimpleNamespace(ticks=[]), str(file), lines)

    file.write_text(again)
    tail.drain()

    os.close(tail._descriptor)
    assert shown == ["up 1", *again.splitlines()]


def test_tail_repeats_no_line_when_reading_during_an_append(tmp_path, monkeypatch):
    # given an append that has set the time of the file, and not yet its size
    file, (lines, shown), seek = tmp_path / "app.log", lines_of(), os.lseek
    file.write_text("old\n")
    os.utime(file, (0, 0))
    tail = FileTail(SimpleNamespace(ticks=[]), str(file), lines, from_end=True)
    os.utime(file)

    def seek_after_the_append(*arguments):
        if file.read_text() == "old\n":
            with file.open("a") as appended:
                appended.write("new\n")
        return seek(*arguments)

    # when it is read meanwhile
    monkeypatch.setattr(os, "lseek", seek_after_the_append)
    tail.drain()

    os.close(tail._descriptor)
    assert shown == ["new"]


@pytest.mark.slow
@given(st.lists(st.sampled_from([*SECRETS, "ab", "ü", "\n"])), st.sets(st.integers(0, 60)))
def test_masked_output_is_the_same_however_the_input_is_split_into_chunks(words, cuts):
    data = " ".join([*words, "end"]).encode()
    lines, shown = lines_of(*SECRETS)

    for begin, end in pairwise(sorted({0, *cuts, len(data)})):
        lines.feed(data[begin:end])
    lines.flush_last_line()

    masked = ["***" if word in SECRETS else word for word in words]
    assert "\n".join(shown) == " ".join([*masked, "end"])


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("at 10\b\b99", "at 99"),
        ("10%\r99%", "99%"),
        ("1 of 9\r2", "2 of 9"),
        ("long\r\x1b[2Kno", "no"),
    ],
)
def test_control_characters_that_overwrite_an_output_line_are_rendered_as_in_a_terminal(
    line, shown
):
    assert as_terminal_shows(line) == shown


@pytest.mark.parametrize(
    "rotate",
    [lambda p: p.rename(f"{p}.old"), lambda p: p.unlink(), lambda p: p.write_text("")],
    ids=["renamed", "removed", "cut"],
)
def test_log_file_continues_under_its_original_name_after_external_rotation(tmp_path, rotate):
    path = tmp_path / "stdout.log"
    log = LogFile(str(path), pytest.fail)
    log.write(b"before\n")
    rotate(path)
    log.write(b"after\n")
    assert path.read_text() == "after\n"


def test_log_file_on_a_full_disk_warns_once_and_records_the_missing_byte_count(tmp_path):
    path, warnings = tmp_path / "stdout.log", []
    path.symlink_to("/dev/full")
    log = LogFile(str(path), warnings.append)

    log.write(b"one\n")
    log.write(b"two\n")
    path.unlink()
    log.write(b"three\n")

    assert warnings == [
        "the log file stdout.log cannot be written: No space left on device; the node keeps running"
    ]
    assert path.read_text() == "\n[keeper] 8 bytes are missing here\nthree\n"
