"""A file that holds no text of a shape is told in one line, and never read without end."""

import os
import re
import socket
from pathlib import Path

import pytest

from cluster_reconciler.actors.runs.shape_files.shape_file import load


@pytest.fixture(autouse=True)
def _here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def faults(file):
    loading = load(file)
    assert loading.loaded is None
    return [str(fault).removeprefix(f"{file}:").lstrip() for fault in loading.faults]


def test_a_missing_shape_file_is_reported():
    assert faults("nope.toml") == ["expected a file, found nothing there"]


def test_a_shape_file_that_is_a_pipe_or_socket_is_refused_without_blocking():
    os.mkfifo("shape.yaml")
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("shape.json")
        found = [*faults("shape.yaml"), *faults("shape.json")]
    assert found == ["expected a file, found a directory, device, socket or pipe"] * 2


@pytest.mark.skipif(os.geteuid() == 0, reason="root may read everything")
def test_a_shape_file_without_read_permission_is_reported():
    Path("shape.toml").touch(0)
    assert faults("shape.toml") == ["expected a readable file, found Permission denied"]


def test_a_shape_file_name_with_a_nul_character_is_reported():
    [fault] = load("a\0b.toml").faults
    assert re.match(r"a\\x00b\.toml: expected a readable file, found .*embedded null", str(fault))


@pytest.mark.parametrize("suffix", ["toml", "yaml", "json"])
@pytest.mark.parametrize(
    ("content", "told"),
    [
        (
            b"\n\nx = '\xff'\n",
            "3:6: expected a text in UTF-8, found the byte 0xff; save the file as UTF-8",
        ),
        (
            "run_id".encode("utf-16"),
            "1:1: expected a text in UTF-8, found the byte 0xff; save the file as UTF-8",
        ),
        (
            "run_id".encode("utf-16-le"),
            "1:2: expected a text in UTF-8, found the byte 0x00; save the file as UTF-8",
        ),
        (
            b" " * (1024 * 1024 + 1),
            "expected a file of at most 1 MiB, found a larger one",
        ),
        (b"", "expected a shape with groups, found an empty file"),
    ],
    ids=["not_utf_8", "utf_16", "utf_16_without_mark", "huge", "empty"],
)
def test_unusable_shape_file_content_gives_the_same_error_in_toml_yaml_and_json(
    suffix, content, told
):
    Path(f"shape.{suffix}").write_bytes(content)
    assert faults(f"shape.{suffix}") == [told]


@pytest.mark.parametrize(
    ("suffix", "text"),
    [
        ("toml", f"a = {'[' * 1000}"),
        ("yaml", "- " * 200_000),
        ("json", "[" * 200_000),
        ("json", "[" * 3000 + "]" * 3000),
    ],
    ids=["toml", "yaml", "json", "well-formed json"],
)
def test_excessive_nesting_in_a_shape_file_is_reported(suffix, text):
    Path(f"shape.{suffix}").write_text(text)
    [fault] = faults(f"shape.{suffix}")
    assert fault.endswith("expected at most 100 levels of nesting, found more")


@pytest.mark.parametrize(("text", "found"), [("[]", "a list"), ("0", "0"), ("false", "false")])
def test_a_top_level_value_that_is_not_a_table_is_not_reported_as_an_empty_file(text, found):
    Path("shape.json").write_text(text)
    [fault] = faults("shape.json")
    assert fault.startswith(f"1:1: expected a table, found {found}")
