"""A file is replaced in one step, with the caller's mode and durability."""

import errno
import os
from unittest.mock import Mock

import pytest

from cluster_reconciler.executors.support.synced import write_atomically


@pytest.mark.parametrize("sync", [True, False])
def test_a_replaced_file_gets_the_given_mode_and_is_synced_only_on_request(
    tmp_path, monkeypatch, sync
):
    (file := tmp_path / "file").write_text("old")
    monkeypatch.setattr(os, "fsync", fsync := Mock())

    write_atomically(file, b"new", mode=0o600, sync=sync)

    assert (file.read_text(), file.stat().st_mode & 0o777, fsync.called) == ("new", 0o600, sync)


def test_a_failed_write_keeps_the_old_file_and_leaves_no_draft(tmp_path, monkeypatch):
    (file := tmp_path / "file").write_text("old")
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "full")))

    with pytest.raises(OSError, match="full"):
        write_atomically(file, b"new")

    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"file": "old"}


def test_a_missing_folder_is_created_unless_the_caller_forbids_it(tmp_path):
    with pytest.raises(FileNotFoundError):
        write_atomically(tmp_path / "gone/file", b"new", make_folder=False)

    write_atomically(tmp_path / "made/file", b"new")

    assert [path.name for path in tmp_path.iterdir()] == ["made"]
